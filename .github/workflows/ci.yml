name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    container:
      image: rust:1.95.0-bookworm
      # The fault tests create network namespaces and mount file systems.
      options: --privileged --init
    env:
      # Incremental state would fill the runner's disk.
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      # Debian 12 has no actionlint, and its rclone is too old, so both come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # .ci/run only reports a missing tool, and skips its tests. Here it must fail the job.
      - name: Install the tools that tests use
        shell: bash
        run: |
          . scripts/prepare.sh
          # shellcheck disable=SC2119 # its arguments are optional
          install_what_tests_use
          "$cache_dir-actionlint/bin/actionlint" --version
          "$cache_dir-rclone/bin/rclone" version
          npx --version
      - run: .ci/run
