name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [clusters, simulations, integrations]
    # The tests unpack Debian's packages, and make network namespaces as root.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 20
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: apt-get update && apt-get install --yes --no-install-recommends iproute2 python3-venv valgrind
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: ./.github/actions/cached-rust
        with:
          key: test-${{ matrix.part }}
      - run: cargo install --locked --root target/tools/nextest cargo-nextest@0.9.143
      - run: echo "$PWD/target/tools/nextest/bin" >>"$GITHUB_PATH"
      - run: .ci/run ${{ matrix.part }}
