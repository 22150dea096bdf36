name: Prepare the container
description: Installs the tools that tests use, and restores the cached libraries.

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    # Debian 12 has no actionlint, and its rclone is too old, so both come from conda-forge.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # RocksDB, libz3 and cargo-nextest. The scripts name each library after its version and settings.
    - uses: actions/cache@v4
      with:
        path: ~/.cache/seriatim
        key: libraries-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'scripts/prepare.sh', 'scripts/rocksdb.sh') }}
        restore-keys: libraries-${{ runner.arch }}-
    # The scripts only report a missing tool, and skip its tests. Here it must fail the job.
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        . scripts/prepare.sh
        install_what_tests_use
        "$cache_dir-actionlint/bin/actionlint" --version
        "$cache_dir-rclone/bin/rclone" version
        npx --version
