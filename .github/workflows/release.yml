# Builds and tests the release artifacts. A version tag also creates a draft release. See
# "Releasing" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    # A binary that is linked with the runner's glibc would not start on Debian 12.
    container: rust:1.95-bookworm
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag and extract the release notes
        if: github.ref_type == 'tag'
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -qxF "version = \"$version\"" Cargo.toml || { echo "Cargo.toml does not have version $version"; exit 1; }
          mkdir dist
          awk -v version="$version" '/^## / { gsub(/\[|\]/, ""); found = $2 == version; next } found' CHANGELOG.md >dist/notes.md
          test -s dist/notes.md || { echo "CHANGELOG.md has no section for $version"; exit 1; }
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/release/package --output dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  test:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        image: ["debian:12", "debian:13", "ubuntu:24.04"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - run: scripts/ci/test-package --image ${{ matrix.image }} dist

  draft:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag
          --title "Atoll ${GITHUB_REF_NAME#v}" --notes-file notes.md atoll* SHA256SUMS
