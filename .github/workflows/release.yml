# Pushing a vVERSION tag publishes a release. A manual run builds and tests every artifact without publishing.
# CONTRIBUTING.md has the checklist.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  # The compiler that tests and builds a release. Other workflows follow stable.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  check:
    runs-on: ubuntu-24.04
    # A called workflow does not inherit `env`.
    outputs:
      rust: ${{ env.RUSTUP_TOOLCHAIN }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - if: github.event_name == 'push'
        run: ./scripts/internal/publish check

  test:
    needs: check
    name: ${{ matrix.job || 'gate' }}
    strategy:
      matrix:
        job: ["", slow-clusters, clients, packages, docs, upgrade]
    uses: ./.github/workflows/test.yml
    with:
      job: ${{ matrix.job }}
      rust: ${{ needs.check.outputs.rust }}

  # Each part is built on a machine that can run it.
  build:
    needs: check
    name: ${{ matrix.target || matrix.part }} on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, part: packages }
          - { runner: ubuntu-24.04, part: image }
          - { runner: ubuntu-24.04-arm, part: image }
          - { runner: ubuntu-24.04, part: programs, target: x86_64-unknown-linux-musl }
          - { runner: ubuntu-24.04-arm, part: programs, target: aarch64-unknown-linux-musl }
          - { runner: macos-15-intel, part: programs, target: x86_64-apple-darwin }
          - { runner: macos-15, part: programs, target: aarch64-apple-darwin }
    env:
      PART: ${{ matrix.part }}
      RUST_TARGET: ${{ matrix.target }}
      IMAGE_BASE: docker.io/library/rust:${{ needs.check.outputs.rust }}-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - if: endsWith(matrix.target, '-musl')
        run: sudo apt-get update && sudo apt-get install --yes musl-tools
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # Only dry runs use the cache. Published artifacts are built from scratch.
      - if: github.event_name != 'push'
        uses: ./.github/actions/cached-rust
        with:
          key: ${{ matrix.part }}
      - if: matrix.target
        run: rustup target add "$RUST_TARGET"
      - run: ./scripts/release "--$PART${RUST_TARGET:+=$RUST_TARGET}" target/files
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.part }}-${{ matrix.runner }}
          path: target/files
          if-no-files-found: error

  # Only the jobs from here on have write permissions, and they compile no Tidegate code.
  publish:
    if: github.event_name == 'push'
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      artifact-metadata: write
      attestations: write
      contents: write
      id-token: write
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - uses: actions/download-artifact@v8
        with:
          path: target/files
      - run: ./scripts/internal/publish collect target/files
      - uses: actions/attest@v4
        with:
          subject-checksums: target/files/SHA256SUMS
      - name: Log in to the registry
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - id: image
        run: ./scripts/internal/publish image target/files >>"$GITHUB_OUTPUT"
      - uses: actions/attest@v4
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
      - env:
          GH_TOKEN: ${{ github.token }}
        run: ./scripts/internal/publish release target/files

  # A registry never replaces a version, so these jobs run last, and each skips what is already there.
  # They need no secrets, because the registries trust this workflow in the `release` environment.
  npm:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Trusted publishing needs npm 11.5.1 or later.
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: actions/download-artifact@v8
        with:
          name: packages-ubuntu-24.04
          path: target/files
      - run: ./scripts/internal/publish npm target/files

  pypi:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages-ubuntu-24.04
          path: files
      - name: Select the wheel and its source distribution
        run: |
          wheel="$(echo files/*.whl)"
          mkdir dist
          mv "$wheel" "${wheel%-py3-none-any.whl}.tar.gz" dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true

  crates:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - id: auth
        uses: rust-lang/crates-io-auth-action@v1
      - env:
          CARGO_REGISTRY_TOKEN: ${{ steps.auth.outputs.token }}
        run: ./scripts/internal/publish crates
