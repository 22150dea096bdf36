name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  advisories:
    uses: ./.github/workflows/advisories.yml

  check:
    strategy:
      fail-fast: false
      matrix:
        parts:
          - lints
          - tests plain_cargo
          - long_tests
          - compatibility new_seeds
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    container:
      image: rust:1.100.1-bookworm
      # The fault tests create network namespaces and mount file systems.
      options: --privileged --init
    env:
      # Incremental state would fill the runner's disk.
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run ${{ matrix.parts }}
