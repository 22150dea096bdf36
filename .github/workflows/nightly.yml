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
      image: rust:1.100.1-bookworm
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

  # The runner has no cgroup v1 for `real-kubelet`, so the guides run on kind.
  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The test upgrades an earlier release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Six kubelets need more watches than the default.
      - run: sudo sysctl fs.inotify.max_user_instances=1024 fs.inotify.max_user_watches=1048576
      - uses: helm/kind-action@v1
        with:
          cluster_name: seriatim
          config: deploy/kubernetes/kind.yaml
      - run: |
          rustup default 1.100.1
          sudo apt-get update -qq && sudo apt-get install -y -qq --no-install-recommends prometheus python3-venv
          sudo --preserve-env env PATH="$PATH" HOME="$HOME" deploy/kubernetes/test
        env:
          CARGO_INCREMENTAL: "0"
          SERIATIM_TEST_CONTEXT: kind-seriatim
