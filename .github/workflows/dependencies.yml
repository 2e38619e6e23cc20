# Checks the Rust dependencies against deny.toml. This is not part of .ci/run, because the advisories need the internet.
name: dependencies
on:
  push:
    branches: [main]
  pull_request:
  # New advisories also concern code that has not changed.
  schedule:
    - cron: "17 5 * * 1"
  # For release.yml.
  workflow_call:
permissions:
  contents: read
jobs:
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: rustup default 1.95
      - run: cargo install cargo-deny --locked --version 0.19.0
      - run: cargo deny --locked check
