# Builds the files of a tagged release, and attaches them to a draft. `scripts/nightly release_files` tests the script.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  SERIATIM_TAG: ${{ github.ref_name }}

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        include:
          # The files run on the C library of this image, and on newer versions.
          - {part: packages, container: "rust:1.100.1-bookworm"}
          - {part: wheel, container: "rust:1.100.1-bookworm"}
          # This part uses the runner's Docker engine.
          - {part: image, container: ""}
    runs-on: ubuntu-24.04
    container: ${{ matrix.container }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: scripts/build-release target/dist ${{ matrix.part }}
        env:
          # In a container, the checkout belongs to another user, and git would not report the commit.
          GIT_CONFIG_COUNT: "1"
          GIT_CONFIG_KEY_0: safe.directory
          GIT_CONFIG_VALUE_0: "*"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.part }}
          path: target/dist
          if-no-files-found: error

  checksums:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: target/dist
          merge-multiple: true
      - run: scripts/build-release target/dist checksums
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
          if-no-files-found: error

  # The only job with write access. It runs no action, and none of the repository's code.
  publish:
    needs: checksums
    runs-on: ubuntu-24.04
    permissions:
      actions: read
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - run: |
          gh run download "$GITHUB_RUN_ID" --name release --dir dist
          gh release create "$SERIATIM_TAG" --draft --verify-tag --title "$SERIATIM_TAG" --notes "" dist/*
