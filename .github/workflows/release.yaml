name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {machine: amd64, runner: ubuntu-24.04}
          - {machine: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: PORTABLE=1 scripts/release.sh
      - run: scripts/portable.sh try target/dist/*.tar.gz
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.machine }}
          path: target/dist
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          path: target/dist
      # It verifies the checksum of Helm, which gets the token.
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/publish.sh "$GITHUB_REF_NAME" target/dist
        env:
          GH_TOKEN: ${{ github.token }}
