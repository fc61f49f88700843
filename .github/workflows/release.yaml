name: Release

on:
  push:
    tags: ["v*"]
  # A run that is started by hand is a trial: it publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yaml

  build:
    strategy:
      matrix:
        include:
          - {machine: amd64, runner: ubuntu-24.04}
          - {machine: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: PORTABLE=1 scripts/release.sh
      - run: scripts/portable.sh try target/dist/*.tar.gz
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.machine }}
          path: target/dist
          if-no-files-found: error

  publish:
    # GitHub makes a new package private. After the first release, make the images and charts public in their settings.
    if: github.event_name == 'push'
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: target/dist
      # It verifies the checksum of Helm, which gets the token.
      - uses: mamba-org/setup-micromamba@v3
      - run: scripts/publish.sh "$GITHUB_REF_NAME" target/dist
        env:
          GH_TOKEN: ${{ github.token }}
