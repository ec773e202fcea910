# Runs each fuzz target for ten minutes. If a target fails, its input is in the artifact `failing-inputs`.
# In a public repository, anyone can read that artifact and the log.
name: fuzz

on:
  schedule:
    - cron: "41 2 * * 1" # on Mondays
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: fuzz-${{ github.ref }}
  cancel-in-progress: true

jobs:
  fuzz:
    name: fuzz
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: .ci/fuzz 600
      - if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: failing-inputs
          path: fuzz/artifacts/
