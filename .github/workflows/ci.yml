name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

# Ubuntu 24.04 is the oldest release that the scripts and the tests support.
jobs:
  # Together, these jobs run the same as `.ci/run` without arguments.
  parts:
    runs-on: ubuntu-24.04
    outputs:
      list: ${{ steps.parts.outputs.list }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - id: parts
        run: echo "list=$(.ci/run --list | jq -cnR '[inputs]')" >> "$GITHUB_OUTPUT"

  ci:
    name: ${{ matrix.part }}
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.list) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The system tier needs privileges for its mounts and namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      # The container runs as root, but the runner's user owns the workspace, so Git refuses it. actions/checkout
      # allows it only for its own commands.
      - name: Let Git use the workspace
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: taiki-e/install-action@81b89d44df846439960c6ad4e5581e1a72ab5ba7 # v2.91.16
        with:
          tool: cargo-nextest
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
        with:
          key: ${{ matrix.part }}
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
      - name: Install actionlint
        if: matrix.part == 'static'
        env:
          VERSION: 1.7.12
          SHA256: 8aca8db96f1b94770f1b0d72b6dddcb1ebb8123cb3712530b08cc387b349a3d8
        run: |
          archive=/tmp/actionlint.tar.gz
          curl -fsSL -o "$archive" \
            "https://github.com/rhysd/actionlint/releases/download/v$VERSION/actionlint_${VERSION}_linux_amd64.tar.gz"
          echo "$SHA256  $archive" | sha256sum --check
          tar -xzf "$archive" -C /usr/local/bin actionlint
      - name: Install micromamba, which installs Redis
        if: matrix.part == 'system'
        uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
          generate-run-shell: false
      - run: .ci/run ${{ matrix.part }}

  # The docker tier pulls no image, so only this job uses the real base images.
  readme-docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: tests/tiers/docker/readme

  # The other tests need Linux.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      - run: cargo run --locked -- demo
      - name: Quick start
        run: |
          python3 docker/legacy_api.py &
          trap 'kill $!' EXIT
          export PATH="$PWD/target/debug:$PATH"
          python3 tests/tiers/system/quick_start.py
      - run: cargo test --locked --package oncegate-core

  site:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
      - run: cargo install --locked mdbook@0.5.4 mdbook-mermaid@0.17.1 lychee@0.25.1
      - run: docs/site/build --check-layout
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: site
          path: target/site/book

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: EmbarkStudios/cargo-deny-action@bb119f768ea239e765aeaef5769558d4f21213aa # v2.1.5
        with:
          rust-version: "1.100"
