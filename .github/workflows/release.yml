# A tag like v1.2.3 makes a release of the files that ci.yml has built and tried. CONTRIBUTING.md says which registries
# also get them.
#
# This workflow has not run yet.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  tag:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: scripts/build/release tag "$GITHUB_REF_NAME"

  dependencies:
    needs: tag
    uses: ./.github/workflows/dependencies.yml

  ci:
    needs: tag
    uses: ./.github/workflows/ci.yml

  publish:
    needs: [dependencies, ci]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      # Outside of the checkout, because Cargo publishes only from a clean one.
      - uses: actions/download-artifact@v4
        with: { pattern: release-*, path: "${{ runner.temp }}/release", merge-multiple: true }
      - run: scripts/build/release publish "$RUNNER_TEMP/release"
        env:
          GH_TOKEN: ${{ github.token }}
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
          PYPI_TOKEN: ${{ secrets.PYPI_TOKEN }}
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
