name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        parts:
          - readme cargo_test contention
          - new_cases planted_bugs
          - new_seeds
          - mixed_versions long_faults partial_failures client_faults key_rotation
          - fuzz_targets spreadsheets browser java_clients sdk_packages
          - installs
          - packages
          - deployments
          - release_files
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95.0-bookworm
      # The tests create network namespaces, mount file systems and start a Docker engine, which cannot use the container's
      # own file system.
      options: --privileged --init --volume /var/lib/docker
    env:
      CARGO_INCREMENTAL: "0"
      SERIATIM_DOCKER_ROOT: /var/lib/docker
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # mixed_versions builds an earlier release.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - run: scripts/nightly ${{ matrix.parts }}
