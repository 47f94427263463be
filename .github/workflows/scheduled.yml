# Checks that are too slow for every change. They are also on the release checklist in RELEASING.md.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

# Ubuntu 24.04 is the oldest release that the scripts and the tests support.
jobs:
  slow:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          - benches/count
          - tests/run --install apps
          - tests/run --install soak && tests/tiers/soak/run
          - tests/run --install docker
          - tests/run --install docker --full
          - tests/run --install docker --proxies
          - tests/run --install packages
          # A flaky test may fail only once in many runs.
          - for round in $(seq 20); do echo "round $round"; tests/run --install default || exit; done
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The apps tier uses Debian 12's Redmine, Rails and Laravel packages.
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
      # See ci.yml.
      - name: Let Git use the workspace
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
        with:
          key: ${{ strategy.job-index }}
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        if: contains(matrix.command, 'apps')
        with:
          node-version: 26
      - name: Install micromamba, which installs Compose, nginx, Traefik and the clients' runtimes
        if: contains(matrix.command, 'docker') || contains(matrix.command, 'apps')
        uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
          generate-run-shell: false
      - run: ${{ matrix.command }}

  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          # The tier builds earlier commits.
          fetch-depth: 0
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      - run: tests/run --install upgrade

  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      - uses: azure/setup-helm@2f5e7bc67f1f9972ab16657bb795f36d8f04de0e # v5.1.0
      - uses: helm/kind-action@ea822c7bf1874f08e5a491df991c228edffc3376 # v1.15.2
        with:
          cluster_name: oncegate
      - run: tests/run --install kubernetes
        env:
          KUBE_CONTEXT: kind-oncegate
          KUBE_LOAD_IMAGE: kind load image-archive --name oncegate

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 70
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup default 1.100
      - run: cargo install cargo-fuzz --locked
      - run: tests/fuzz/run
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        if: failure()
        with:
          name: failing-inputs
          path: tests/fuzz/artifacts

  mutants:
    strategy:
      fail-fast: false
      matrix:
        shard: [0, 1, 2, 3]
    runs-on: ubuntu-24.04
    timeout-minutes: 110
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup default 1.100
      - run: cargo install cargo-mutants --version 27.1.0 --locked
      - run: tests/mutants/run --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        if: failure()
        with:
          name: mutants-${{ matrix.shard }}
          path: target/mutants/mutants.out

  # An advisory can appear without any change to this repository.
  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: EmbarkStudios/cargo-deny-action@bb119f768ea239e765aeaef5769558d4f21213aa # v2.1.5
        with:
          rust-version: "1.100"
          command: check advisories
