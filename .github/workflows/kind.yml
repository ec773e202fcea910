# Runs the trial in config/examples/kind: on main with the image that it builds, and after a release with the published
# image.
name: kind

on:
  push:
    branches: [main]
  workflow_call: # from release.yml
    inputs:
      image:
        description: The image of vault-kms-proxy, with a tag or a digest
        type: string
        required: true
  workflow_dispatch:
    inputs:
      image:
        description: The image of vault-kms-proxy, with a tag or a digest. By default, the trial builds one.
        type: string

permissions:
  contents: read

jobs:
  kind:
    name: kind
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: read # a new package is private until its owner makes it public
    env:
      IMAGE: ${{ inputs.image }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Install kind
        run: GOBIN=$RUNNER_TEMP/bin go install sigs.k8s.io/kind@v0.33.0
      - name: Pull the image
        if: inputs.image
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker pull "$IMAGE"
          docker logout ghcr.io
      - name: Run the example
        run: PATH=$RUNNER_TEMP/bin:$PATH config/examples/kind/try.sh
