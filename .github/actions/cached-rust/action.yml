name: Cached Rust
description: Installs the toolchain, and restores downloaded crates and compiled dependencies.

inputs:
  key:
    description: Separates the caches of jobs that build different things.
    required: true

runs:
  using: composite
  steps:
    - id: rust
      shell: bash
      run: |
        rustup toolchain install
        echo "version=$(rustc --version | cut -d ' ' -f 2)-$(rustc --print host-tuple)" >>"$GITHUB_OUTPUT"
        echo "home=${CARGO_HOME:-$HOME/.cargo}" >>"$GITHUB_OUTPUT"
    - uses: actions/cache@v6
      with:
        key: ${{ inputs.key }}-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
        path: |
          ${{ steps.rust.outputs.home }}/registry
          target/debug
          target/sim
          target/dist
          target/*/dist
