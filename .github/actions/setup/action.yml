name: Set up the build
description: Installs the toolchain and build dependencies, and restores the build caches.

inputs:
  cache:
    description: Name of the Cargo cache. Jobs that compile the same dependencies share a name.
    required: true
  save-cache:
    description: Whether this job updates the Cargo cache when it runs on main.
    default: "true"

runs:
  using: composite
  steps:
    - name: Install Rust
      id: environment
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
        echo "CARGO_TARGET_DIR=$GITHUB_WORKSPACE/target" >>"$GITHUB_ENV"
        . scripts/lib/common.sh
        echo "rocksdb-dir=$rocksdb_static_dir" >>"$GITHUB_OUTPUT"
        echo "rocksdb-key=rocksdb-$rocksdb_version-$ImageOS-$RUNNER_ARCH" >>"$GITHUB_OUTPUT"

    # The scripts install actionlint, mdBook and the Kubernetes control plane with micromamba.
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
        init-shell: none
    - shell: bash
      run: echo "$RUNNER_TEMP/bin" >>"$GITHUB_PATH"

    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        save-if: ${{ inputs.save-cache == 'true' && github.ref == 'refs/heads/main' }}
        cache-on-failure: true

    # RocksDB is saved as soon as it is built, so that a failing test does not discard the library.
    - uses: actions/cache/restore@v4
      id: rocksdb
      with:
        path: ${{ steps.environment.outputs.rocksdb-dir }}
        key: ${{ steps.environment.outputs.rocksdb-key }}-${{ hashFiles('scripts/lib/rocksdb') }}
    - shell: bash
      run: . scripts/lib/common.sh && use_static_rocksdb && scripts/setup
    - uses: actions/cache/save@v4
      if: steps.rocksdb.outputs.cache-hit != 'true'
      with:
        path: ${{ steps.environment.outputs.rocksdb-dir }}
        key: ${{ steps.rocksdb.outputs.cache-primary-key }}
