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
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - run: cargo install cargo-deny --locked --version 0.19.0
      - run: cargo deny --locked check
