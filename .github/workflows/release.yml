# A tag like v1.2.3 makes a GitHub release of the files that ci.yml has built and tested. Only then does each registry get
# its files, in an optional job of its own. No job uses a stored secret. CONTRIBUTING.md explains the setup.
#
# This workflow has not run yet.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
concurrency: release-${{ github.ref }}
jobs:
  tag:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: scripts/build/release tag "$GITHUB_REF_NAME"

  dependencies:
    needs: tag
    uses: $/.github/workflows/dependencies.yml

  ci:
    needs: tag
    uses: $/.github/workflows/ci.yml

  upgrade:
    needs: tag
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false, fetch-depth: 0 }
      - run: rustup default 1.95
      - run: sudo apt-get update && sudo apt-get install --yes libclang-dev
      - run: scripts/check/upgrade

  release:
    needs: [dependencies, ci, upgrade]
    runs-on: ubuntu-24.04
    permissions:
      contents: write # to create the release
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: release-*, path: "${{ runner.temp }}/release", merge-multiple: true }
      - run: scripts/build/release publish "$RUNNER_TEMP/release"
        env:
          GH_TOKEN: ${{ github.token }}

  attest:
    needs: release
    # A private repository has attestations only with GitHub Enterprise.
    if: ${{ !github.event.repository.private }}
    runs-on: ubuntu-24.04
    permissions:
      id-token: write # to sign
      attestations: write # to store the signature
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: release-*, path: files, merge-multiple: true }
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with: { subject-path: files/* }

  # Each registry trusts only the environment of its own job, so no job can publish to another one.
  crates:
    needs: release
    if: vars.PUBLISH_CRATES == 'true'
    runs-on: ubuntu-24.04
    environment: crates
    permissions:
      contents: read
      id-token: write # for trusted publishing
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: rustup default 1.95
      - uses: rust-lang/crates-io-auth-action@c6f97d42243bad5fab37ca0427f495c86d5b1a18 # v1.0.5
        id: auth
      - run: scripts/build/release upload-crates
        env:
          CARGO_REGISTRY_TOKEN: ${{ steps.auth.outputs.token }}

  pypi:
    needs: release
    if: vars.PUBLISH_PYPI == 'true'
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: release-clients }
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2

  npm:
    needs: release
    if: vars.PUBLISH_NPM == 'true'
    runs-on: ubuntu-24.04
    environment: npm
    permissions:
      id-token: write # for trusted publishing
    steps:
      # Trusted publishing needs npm 11.5.1 or newer.
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with: { node-version: 24, package-manager-cache: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: release-clients }
      - run: npm publish --tag "$CHANNEL" ./*.tgz
        env:
          CHANNEL: ${{ contains(github.ref_name, '-') && 'next' || 'latest' }}

  image:
    needs: release
    if: vars.PUBLISH_IMAGE == 'true'
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write # for GitHub's container registry
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: release-ubuntu-*, path: "${{ runner.temp }}/release", merge-multiple: true }
      - run: |
          image=$(docker compose config --images | sort -u)
          [[ $image = */* ]] || { echo "the image in compose.yaml names no registry" >&2; exit 1; }
          docker login "${image%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
        env:
          GH_TOKEN: ${{ github.token }}
      - run: scripts/build/release upload-image "$RUNNER_TEMP/release"
