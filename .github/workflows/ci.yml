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
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      # The checkout belongs to the runner's user, and the steps run as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: cargo install cargo-nextest --locked --version 0.9.143
      - run: .ci/run
  # The README's two commands, as an ordinary user, on the other architecture that we ship.
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: rustup default 1.95
      - run: sudo apt-get update && sudo apt-get install --yes libclang-dev
      - run: scripts/cluster start
      - run: scripts/cluster stop
      - run: scripts/test
  # Every change builds and tests everything that a release would publish.
  clients:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: rustup default 1.95
      - run: sudo apt-get update && sudo apt-get install --yes libclang-dev
      - run: scripts/build/release clients "$RUNNER_TEMP/release"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: release-clients, path: "${{ runner.temp }}/release", retention-days: 7, overwrite: true }
  binaries:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: scripts/build/release binaries "$RUNNER_TEMP/release"
        env:
          # Only a release waits for profile-guided optimization.
          PACKAGE_FLAGS: ${{ github.ref_type == 'tag' && '--optimized' || '' }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: "release-${{ matrix.runner }}", path: "${{ runner.temp }}/release", retention-days: 7, overwrite: true }
