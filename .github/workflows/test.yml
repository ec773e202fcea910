# Runs the phases of `.ci/run` and three of its long scenarios as parallel jobs. It skips the phase `kubeadm`, which
# needs Debian 12. Another job checks that the code compiles with the oldest supported Rust.
name: test

on:
  push:
    branches-ignore: ["dependabot/**"] # Their pull requests are tested.
  pull_request:
  workflow_call: # from release.yml

permissions:
  contents: read

# In a release, `github.workflow` is the name of the caller, so a push does not cancel the tests of a dry run.
concurrency:
  group: test-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.phases }}
    strategy:
      fail-fast: false
      matrix:
        phases: [lint docs default, slow, system, vault hashicorp, vault-setup, apiserver robustness-seeds]
    uses: ./.github/workflows/phases.yml
    with:
      phases: ${{ matrix.phases }}

  oldest-rust:
    name: oldest supported Rust
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check the workspace with the `rust-version` in Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "${version:?}" --profile minimal
          cargo "+$version" check --workspace --all-targets --locked
