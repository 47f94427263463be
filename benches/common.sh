#!/usr/bin/env bash
# Shell functions sourced by the benchmark scripts and docker/release.

log() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
fail() {
    log "$@"
    exit 1
}
has() { command -v "$1" >/dev/null 2>&1; }

# Usage: install_missing PROGRAM=PACKAGE...
# Installs the packages of missing programs.
install_missing() {
    local pair packages=()
    for pair in "$@"; do
        has "${pair%%=*}" || [[ -x /usr/sbin/${pair%%=*} ]] || packages+=("${pair#*=}")
    done
    ((${#packages[@]} == 0)) || apt_install "${packages[@]}"
}

# Installs packages with apt-get (Debian 12, Ubuntu 24.04 or later), as root or with sudo. If the calling script has set
# `install=false`, names them and exits instead.
# RUNLEVEL=1 keeps their services from starting, because the benchmarks start their own servers.
apt_install() {
    local packages=("$@") as_root=()
    ${install:-true} || fail "these system packages are missing: ${packages[*]}. Install them, or pass --install"
    has apt-get || fail "please install: ${packages[*]}"
    if ((EUID != 0)); then
        has sudo || fail "please install as root: ${packages[*]}"
        as_root=(sudo)
    fi
    log "installing ${packages[*]}"
    "${as_root[@]}" apt-get update -qq
    "${as_root[@]}" env RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null
}

# Prints Cargo's target directory.
target_directory() {
    cargo metadata --format-version 1 --no-deps --locked | sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'
}

# Makes a plain release build, without PGO, as `docker build` does, and prints its path.
# Usage: build_oncegate TARGET_DIRECTORY
build_oncegate() {
    cargo build --release --locked --features otlp --bin oncegate --target-dir "$1" >&2 || return
    printf '%s\n' "$1/release/oncegate"
}

# Adds the server binaries to PATH and raises the open file limit.
prepare_for_load() {
    export PATH="$PATH:/usr/sbin"
    ulimit -Sn "$(ulimit -Hn)" 2>/dev/null || true
}

has cargo || export PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin"
has cargo || fail "cargo is not installed: get the Rust toolchain from https://rustup.rs"
