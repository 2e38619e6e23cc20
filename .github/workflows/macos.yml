# The README's two commands on macOS. We ship nothing for macOS, so this is a workflow of its own, which no release waits for.
name: macos
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: macos-${{ github.ref }}
  cancel-in-progress: true
jobs:
  readme:
    runs-on: macos-latest
    timeout-minutes: 90
    # It has never run. Remove this line once it has passed.
    continue-on-error: true
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: rustup default 1.95
      # This bash has version 3.2.
      - run: /bin/bash scripts/cluster start
      - run: /bin/bash scripts/cluster stop
      - run: /bin/bash scripts/test
