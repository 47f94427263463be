name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # tests/docker needs a binary linked against Debian 12's glibc, and privileges to start its own Docker engine.
    # The engine's data is under /tmp, which must be a volume because overlayfs cannot be nested.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run

  site:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo install --locked mdbook mdbook-mermaid lychee
      - run: docs/site/build
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: target/site/book

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
