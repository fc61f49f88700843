name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The fault tests create network namespaces and loop devices. An init process reaps the programs that they orphan.
      options: --privileged --init
    env:
      CONCLAVE_CACHE: /var/cache/conclave
      # The hosted cache is too small for incremental data.
      CARGO_INCREMENTAL: 0
      # The checkout belongs to the runner's user.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          # Compatibility tests read earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          # RocksDB, the last release, the test tools, and the checkout with its Rust artifacts.
          path: |
            /var/cache/conclave
            /usr/local/cargo/registry
          key: build-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/*.sh') }}
          restore-keys: build-
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - name: Install Python, Java and Maven, which are too old in Debian 12
        # The kept virtual environments link to this Python, so its path must be the same in every run.
        run: |
          micromamba create --yes --prefix /opt/languages --override-channels --channel conda-forge \
            "python=$(cat .python-version)" openjdk=25
          mkdir /opt/maven
          curl --fail --silent --show-error --location \
            https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz |
            tar -xz -C /opt/maven --strip-components=1
          printf '%s\n' /opt/languages/bin /opt/maven/bin >>"$GITHUB_PATH"
          echo JAVA_HOME=/opt/languages/lib/jvm >>"$GITHUB_ENV"
      - run: .ci/run
