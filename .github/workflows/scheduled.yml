# Checks that are too slow for every change. They are also on the release checklist in RELEASING.md.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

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
          - tests/run --install docker --full
          - tests/run --install docker --proxies
          # A flaky test may fail only once in many runs.
          - for round in $(seq 20); do echo "round $round"; tests/run --install default || exit; done
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The apps tier uses Debian 12's Redmine, Rails and Laravel packages. See ci.yml for the options, and for Git.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - name: Let Git use the workspace
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
        with:
          key: ${{ strategy.job-index }}
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        if: contains(matrix.command, 'apps')
        with:
          node-version: 26
      - name: Install micromamba, which installs Compose, nginx and Traefik
        if: contains(matrix.command, 'docker')
        uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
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
      - run: rustup update stable
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: tests/run --install upgrade

  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup update stable
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - uses: azure/setup-helm@9bc31f4ebc9c6b171d7bfbaa5d006ae7abdb4310 # v5.0.1
      - uses: helm/kind-action@ef37e7f390d99f746eb8b610417061a60e82a6cc # v1.14.0
        with:
          cluster_name: oncegate
          version: v0.30.0
          node_image: kindest/node:v1.34.0
          kubectl_version: v1.34.0
      - run: tests/run --install kubernetes
        env:
          KUBE_CONTEXT: kind-oncegate
          KUBE_LOAD_IMAGE: kind load image-archive --name oncegate

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 70
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: rustup update stable
      - run: cargo install cargo-fuzz --locked
      - run: tests/fuzz/run
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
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
      - run: rustup update stable
      - run: cargo install cargo-mutants --version 27.1.0 --locked
      - run: tests/mutants/run --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: failure()
        with:
          name: mutants-${{ matrix.shard }}
          path: target/mutants/mutants.out

  # An advisory can appear without any change to this repository.
  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: EmbarkStudios/cargo-deny-action@91bf2b620e09e18d6eb78b92e7861937469acedb # v2.0.17
        with:
          rust-version: "1.100"
          command: check advisories
