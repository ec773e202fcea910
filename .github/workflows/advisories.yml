# Checks Cargo.lock for crates that have a RustSec advisory or were yanked. The test workflow omits this check, so that
# a new advisory does not block unrelated changes.
name: advisories

on:
  schedule:
    - cron: "23 5 * * *" # daily
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: advisories-${{ github.ref }}
  cancel-in-progress: true

jobs:
  advisories:
    name: advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0 # Keep the version the same in .ci/run.
      - run: cargo deny --locked check advisories
