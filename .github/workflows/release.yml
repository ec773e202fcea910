# Pushing a tag such as v0.5.0 publishes a GitHub release and a container image. Starting the workflow by hand is a dry
# run, which publishes nothing. `.ci/release` builds and verifies the files. See docs/development/building.md.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

env:
  RUSTUP_TOOLCHAIN: "1.100.1" # Keep it the same in phases.yml.

jobs:
  test:
    name: test
    uses: ./.github/workflows/test.yml

  # This job restores no cache and runs no test, because the tests download programs from third parties.
  build:
    name: build (${{ matrix.arch }})
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # Any job can replace an artifact with another one of the same name, but the replacement gets a new ID.
    outputs:
      x86_64: ${{ matrix.arch == 'x86_64' && steps.upload.outputs.artifact-id || '' }}
      aarch64: ${{ matrix.arch == 'aarch64' && steps.upload.outputs.artifact-id || '' }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: .ci/release notes "$TAG" >>"$GITHUB_STEP_SUMMARY"
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with:
          go-version: "1.27" # for syft
          cache: false
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends jq python3-venv rpm skopeo umoci
      - run: .ci/release build
      - id: upload
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release-${{ matrix.arch }}
          path: target/package/
          if-no-files-found: error

  smoke-test:
    name: smoke test (${{ matrix.arch }})
    needs: build
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          artifact-ids: ${{ needs.build.outputs.x86_64 }},${{ needs.build.outputs.aarch64 }}
          path: target/package
          merge-multiple: true
      - name: Rehearse the push
        run: .ci/release push "oci:$RUNNER_TEMP/registry"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/run full release-archive
      - name: Run the image with containerd
        run: |
          sudo ctr images import --base-name localhost/release target/package/*-"$(uname -m)".oci.tar
          image=$(sudo ctr images list --quiet | grep '^localhost/release:')
          sudo ctr run --rm "$image" release /usr/bin/vault-kms-proxy --version

  publish:
    name: publish
    if: github.event_name == 'push'
    needs: [test, build, smoke-test]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      contents: write # the release
      packages: write # the image
      id-token: write # the attestations
      attestations: write # the attestations
    outputs:
      image: ${{ steps.push.outputs.name }}:${{ steps.push.outputs.tag }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # The action only warns about a missing artifact. `.ci/release push` then fails.
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          artifact-ids: ${{ needs.build.outputs.x86_64 }},${{ needs.build.outputs.aarch64 }}
          path: target/package
          merge-multiple: true
      - id: push
        name: Push the image
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          name=ghcr.io/${GITHUB_REPOSITORY,,}
          # Both skopeo and the attestation read Docker's credentials.
          docker login "${name%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          digest=$(.ci/release push "docker://$name")
          printf '%s\n' "name=$name" "tag=${GITHUB_REF_NAME#v}" "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-path: target/package/*
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          IMAGE: ${{ steps.push.outputs.name }}:${{ steps.push.outputs.tag }}@${{ steps.push.outputs.digest }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          .ci/release notes "$GITHUB_REF_NAME" >notes.md
          printf '\n%s\n' "The container image is \`$IMAGE\`." >>notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease="$IS_PRERELEASE" \
              --title "$GITHUB_REF_NAME" --notes-file notes.md target/package/*

  # No job depends on this one, so it cannot block the release.
  kind:
    name: kind
    needs: publish
    uses: ./.github/workflows/kind.yml
    permissions:
      contents: read
      packages: read # the image, which is private until the owner makes it public
    with:
      image: ${{ needs.publish.outputs.image }}
