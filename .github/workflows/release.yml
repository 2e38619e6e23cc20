# A tag like v1.2.3 makes a release: the programs and the image for x86-64 and arm64, a wheel, an npm archive, and their
# checksums. A tag with a hyphen, like v1.2.3-rc.1, makes a pre-release, which does not become 'latest'. Cargo.toml
# and both packages must have exactly the version of the tag.
#
# The images are attached to the release. If the repository has the variable IMAGE (the image's full name) and the secrets
# REGISTRY_USER and REGISTRY_TOKEN, they are pushed as well.
#
# This workflow has not run yet.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
defaults:
  run:
    # This also turns on pipefail.
    shell: bash
jobs:
  dependencies:
    uses: ./.github/workflows/dependencies.yml

  clients:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - name: Compare the tag with the versions
        run: |
          version=${GITHUB_REF_NAME#v}
          for file in Cargo.toml client/python/pyproject.toml client/typescript/package.json; do
            grep -Fx -e "version = \"$version\"" -e "  \"version\": \"$version\"," "$file" ||
              { echo "error: $file must have the version $version"; exit 1; }
          done
      - run: cp LICENSE-* client/python && cp LICENSE-* client/typescript
      - run: python3 -m pip wheel --no-deps --wheel-dir packages ./client/python
      - run: cd client/typescript && npm pack --pack-destination ../../packages
      - uses: actions/upload-artifact@v4
        with: { name: clients, path: packages }

  programs:
    needs: clients
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
      # The image's build stage makes the packages, so that the programs run on its Debian and on all that is newer.
      # They go outside of the checkout, or the second build would see other sources and compile again.
      - run: docker build --target packages --output "$RUNNER_TEMP/packages" .
      - run: |
          image=stock-bazaar:${GITHUB_REF_NAME#v}-$ARCH
          docker build --provenance=false --tag "$image" .
          docker run --rm "$image" bazaar --version
          docker save "$image" | gzip >"$RUNNER_TEMP/packages/image-$ARCH.tar.gz"
      - uses: actions/upload-artifact@v4
        with: { name: "${{ matrix.arch }}", path: "${{ runner.temp }}/packages" }

  # Nothing is published unless everything was built and checked.
  publish:
    needs: [dependencies, programs]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      IMAGE: ${{ vars.IMAGE }}
      IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
    steps:
      - uses: actions/download-artifact@v4
        with: { path: packages, merge-multiple: true }
      # GitHub would replace the tilde in the name of a release candidate's Debian package, and its checksum would name no file.
      - name: Write the checksums
        working-directory: packages
        run: |
          for file in *; do
            if [[ $file = *"~"* ]]; then mv "$file" "${file//"~"/.}"; fi
          done
          sha256sum -- * >"$RUNNER_TEMP/SHA256SUMS"
          mv "$RUNNER_TEMP/SHA256SUMS" .
      - name: Push the image
        if: env.IMAGE != ''
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login "${IMAGE%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "packages/image-$arch.tar.gz"
            docker tag "stock-bazaar:$version-$arch" "$IMAGE:$version-$arch"
            docker push "$IMAGE:$version-$arch"
          done
          tags=(--tag "$IMAGE:$version")
          if [ "$IS_PRERELEASE" = false ]; then tags+=(--tag "$IMAGE:latest"); fi
          docker buildx imagetools create "${tags[@]}" "$IMAGE:$version-amd64" "$IMAGE:$version-arm64"
      - run: gh release create "$GITHUB_REF_NAME" --generate-notes --prerelease="$IS_PRERELEASE" packages/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
