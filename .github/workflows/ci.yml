name: ci
on:
  push:
    branches: [main]
  pull_request:
  # For release.yml.
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true
jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The scripts install Debian packages. Tests create network namespaces and mounts, and the run fails without the
    # privileges. They also kill daemons, which an init process must reap.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      # The checkout belongs to the runner's user, and the steps run as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: cargo install cargo-nextest --locked --version 0.9.143
      - run: .ci/run
  # The README's two commands, as an ordinary user, on the other platforms.
  platforms:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes libclang-dev
      # On macOS, /bin/bash has version 3.2.
      - run: /bin/bash scripts/cluster start
      - run: /bin/bash scripts/cluster stop
      - run: /bin/bash scripts/test
  # Every change builds and tries all that a release would publish.
  clients:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - run: sudo apt-get update && sudo apt-get install --yes libclang-dev
      - run: scripts/build/release clients "$RUNNER_TEMP/release"
      - uses: actions/upload-artifact@v4
        with: { name: release-clients, path: "${{ runner.temp }}/release", retention-days: 7, overwrite: true }
  programs:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: scripts/build/release programs "$RUNNER_TEMP/release"
      - uses: actions/upload-artifact@v4
        with: { name: "release-${{ matrix.runner }}", path: "${{ runner.temp }}/release", retention-days: 7, overwrite: true }
