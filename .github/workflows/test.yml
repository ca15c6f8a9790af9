name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      job:
        description: A job of ./scripts/job to run instead of .ci/run.
        type: string
        default: ""
      rust:
        description: A version of Rust to use instead of the latest.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      JOB: ${{ inputs.job }}
    # The tests unpack Debian's packages, and make network namespaces as root.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The upgrade test builds release 0.5 from its commit.
          fetch-depth: 0
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: apt-get update && apt-get install --yes --no-install-recommends buildah iproute2 python3-venv valgrind
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - env:
          RUST: ${{ inputs.rust || 'stable' }}
        run: |
          rustup toolchain install "$RUST" --profile minimal --component clippy,rustfmt
          echo "RUSTUP_TOOLCHAIN=$RUST" >>"$GITHUB_ENV"
      - uses: ./.github/actions/cached-rust
        with:
          key: ${{ inputs.job || 'test' }}
      - if: inputs.job == 'features'
        run: rustup target add wasm32-unknown-unknown
      - if: "!inputs.job"
        run: .ci/run
      - if: inputs.job
        run: ./scripts/job "$JOB"
      - if: inputs.job
        name: Report the line for .ci/passed.tsv
        run: grep "^${JOB}[[:space:]]" .ci/passed.tsv >>"$GITHUB_STEP_SUMMARY"
