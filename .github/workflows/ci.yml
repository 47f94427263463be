name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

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
    # The docker tier needs a binary linked against Debian 12's glibc, and privileges to start its own Docker engine.
    # The packages tier needs them for its containers.
    # The engine's data is under /tmp, which must be a volume because overlayfs cannot be nested.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      # The container runs as root, but the runner's user owns the workspace, so Git refuses it. actions/checkout
      # allows it only for its own commands.
      - name: Let Git use the workspace
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: taiki-e/install-action@ba47c86ac325773530516bb756137ac718732518 # v2.86.5
        with:
          tool: cargo-nextest
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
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
      - name: Install micromamba, which installs Compose, nginx and Redis
        if: matrix.part == 'docker' || matrix.part == 'system'
        uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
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
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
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
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
      - run: cargo install --locked mdbook@0.5.2 mdbook-mermaid@0.17.0 lychee@0.23.0
      - run: docs/site/build --check-layout
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: site
          path: target/site/book

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: EmbarkStudios/cargo-deny-action@91bf2b620e09e18d6eb78b92e7861937469acedb # v2.0.17
        with:
          rust-version: "1.100"
