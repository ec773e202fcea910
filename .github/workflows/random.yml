# Runs the two random tests with fresh seeds. The log has the seed of each sequence, so that a failure can be replayed.
name: random

on:
  schedule:
    - cron: "17 3 * * 3" # on Wednesdays
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: random-${{ github.ref }}
  cancel-in-progress: true

jobs:
  random:
    name: ${{ matrix.scenario }}
    strategy:
      fail-fast: false
      matrix:
        scenario: [sequences, robustness]
    uses: ./.github/workflows/phases.yml
    with:
      phases: ${{ matrix.scenario }}
