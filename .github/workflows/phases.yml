# Prepares a runner, and runs some phases or long scenarios of `.ci/run` on it.
name: phases

on:
  workflow_call: # from test.yml and random.yml
    inputs:
      phases:
        description: The arguments of `.ci/run full`, separated by spaces
        type: string
        required: true

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100.1" # Keep it the same in release.yml. A new release can add clippy warnings.
  VAULT_KMS_PROXY_LAB_FAKETIME: /usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1
  SELECTED: ${{ inputs.phases }}
  NEEDS_APISERVER: ${{ contains(inputs.phases, 'apiserver') || contains(inputs.phases, 'robustness') }}

jobs:
  run:
    name: run
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # GitHub guarantees only 14 GB, which the Rust and Go builds together can exceed.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android
      # The tests start their own servers, so policy-rc.d prevents apt from starting the services.
      # The runner already has kubectl, pip and OpenSSL.
      - name: Install packages
        run: |
          printf '#!/bin/sh\nexit 101\n' | sudo tee /usr/sbin/policy-rc.d
          sudo chmod +x /usr/sbin/policy-rc.d
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends \
              etcd-server haproxy jq libfaketime nginx prometheus python3-cryptography shellcheck
      # micromamba installs Vault, OpenTofu and the linters. The runner has only Miniconda.
      - name: Install micromamba
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/micromamba" \
              --override-channels --channel conda-forge micromamba=2.9.0
          sudo ln --symbolic "$RUNNER_TEMP/micromamba/bin/micromamba" /usr/local/bin
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
      # The runner's default Go is too old to build kube-apiserver and etcd.
      - if: env.NEEDS_APISERVER == 'true'
        uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with:
          go-version: "1.27"
          cache: false
      - name: Cache kube-apiserver and etcd
        if: env.NEEDS_APISERVER == 'true'
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/vault-kms-proxy
          key: servers-${{ hashFiles('tests/lab/src/install.rs', 'tests/lab/kube-apiserver/*') }}
      - name: Allow user namespaces
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run the phases
        if: inputs.phases != 'system'
        run: xargs .ci/run full <<<"$SELECTED"
      # In a user namespace, root has no privileges over the runner's home directory, which contains the binaries.
      - name: Run the phase that needs root
        if: inputs.phases == 'system'
        run: |
          chmod o+x "$HOME"
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run full system
