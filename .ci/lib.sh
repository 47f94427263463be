# shellcheck shell=bash
# The functions that the project's Bash scripts share. Source this file before changing the directory.

repository=$(realpath -- "$(dirname -- "${BASH_SOURCE[0]}")/..")
script_name=$(realpath --relative-base="$repository" -- "$0")

# Whether require_packages installs what is missing. A script sets this for its --install option.
install=false

# Servers such as nginx are in /usr/sbin, which is usually only on root's PATH.
export PATH=$PATH:/usr/sbin:${CARGO_HOME:-${HOME:-}/.cargo}/bin

# ---- Messages

log() { printf '%s: %s\n' "$script_name" "$*" >&2; }

fail() {
    log "$@"
    exit 1
}

# handle_help ARGUMENT...: if the first argument asks for help, prints the script's opening comment and exits.
handle_help() {
    [[ ${1:-} == --help || ${1:-} == -h ]] || return 0

    cd -- "$repository" && sed -n '1d; /^#/!q; s/^# \?//p' -- "$script_name"
    exit
}

# ---- The machine

has() { command -v "$1" >/dev/null 2>&1; }

as_root() {
    if ((EUID == 0)); then
        "$@"
    else
        sudo "$@"
    fi
}

# Load tests and benchmarks open thousands of sockets.
raise_file_limit() { ulimit -Sn "$(ulimit -Hn)" 2>/dev/null || true; }

# Makes a signal run the EXIT trap with a failure, so that an interrupted run is never reported as a success.
fail_on_signals() {
    trap 'exit 130' INT
    trap 'exit 143' TERM HUP
}

require_cargo() { has cargo || fail "cargo is not installed; get the Rust toolchain from https://rustup.rs"; }

# Prints the absolute path of Cargo's target directory.
target_dir() {
    require_cargo
    cargo metadata --manifest-path "$repository/Cargo.toml" --format-version 1 --no-deps --locked |
        sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'
}

# ---- System packages
#
# Each `need` function prints the names of missing Debian packages, for require_packages:
#
#   require_packages "$(need nginx; need h2load nghttp2-client; need_python)"

# need PROGRAM [PACKAGE...]: if PROGRAM is missing, prints its packages. The default is the program's name.
need() {
    local program=$1 packages=("${@:2}")
    has "$program" || printf '%s\n' "${packages[@]:-$program}"
}

need_browser() {
    has chromium-browser || has google-chrome || need chromium chromium fonts-dejavu-core
}

need_python() { python_with_venv >/dev/null || printf '%s\n' python3 python3-venv; }

need_postgres() {
    [[ -z ${ONCEGATE_TEST_POSTGRES_BIN:-} ]] || return 0
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || echo postgresql
}

# require_packages NAMES: installs the packages if $install is true, and otherwise names them and exits. White space
# separates the names, and there may be none.
require_packages() {
    local packages
    mapfile -t packages < <(xargs --no-run-if-empty --max-args 1 <<<"$*" | sort -u)
    ((${#packages[@]} > 0)) || return 0

    $install || fail "these system packages are missing: ${packages[*]}. Install them, or pass --install"
    apt_install "${packages[@]}" >&2
}

# The body is a subshell, so that its trap does not replace the script's.
apt_install() (
    has apt-get || fail "apt-get is not available; install these packages manually: $*"
    ((EUID == 0)) || has sudo || fail "sudo is not available; install these packages as root: $*"

    # A temporary policy keeps the packages from starting their services. nginx and Caddy would both bind port 80.
    policy=/usr/sbin/policy-rc.d
    if [[ ! -e $policy && ! -L $policy ]]; then
        trap 'as_root rm -f "$policy"' EXIT
        printf '#!/bin/sh\nexit 101\n' | as_root tee "$policy" >/dev/null
        as_root chmod +x "$policy"
    fi

    log "installing $*"
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
)

# ---- Python and npm packages
#
# Each installation ends by copying its list of packages, so it is repeated after a change or an interruption.

# Prints a Python that can create virtual environments, or fails. Debian packages that ability separately.
python_with_venv() {
    local python
    for python in python3 /usr/bin/python3; do
        if "$python" -c 'import ensurepip, venv' 2>/dev/null; then
            echo "$python"
            return
        fi
    done
    return 1
}

# require_venv DIR REQUIREMENTS: makes DIR a virtual environment with exactly the packages in the file REQUIREMENTS.
require_venv() {
    local dir=$1 requirements=$2
    if cmp -s "$requirements" "$dir/requirements.txt"; then
        return
    fi

    require_packages "$(need_python)"
    log "installing the packages in $requirements"
    "$(python_with_venv)" -m venv --clear "$dir"
    "$dir/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --requirement "$requirements"
    cp "$requirements" "$dir/requirements.txt"
}

# --install leaves Node.js to the user, because the distributions' packages are too old.
require_node() {
    local major=26 version hint="get it from https://nodejs.org/en/download"
    has node || fail "Node.js $major or later is not installed; $hint"

    version=$(node --version)
    [[ $version =~ ^v([0-9]+) ]] && ((BASH_REMATCH[1] >= major)) ||
        fail "Node.js $major or later is needed, but $(command -v node) is $version; $hint"

    has npm || fail "npm is not installed; it comes with Node.js from https://nodejs.org/en/download"
}

# require_node_packages DIR PROJECT: installs the packages of PROJECT/package-lock.json in DIR/node_modules.
require_node_packages() {
    local dir=$1 project=$2
    local lock=$project/package-lock.json

    require_node
    if cmp -s "$lock" "$dir/installed-lock.json"; then
        return
    fi

    log "installing the packages in $lock"
    mkdir -p "$dir"
    cp "$project/package.json" "$lock" "$dir"
    (cd "$dir" && npm ci --ignore-scripts --no-audit --no-fund --loglevel error)
    cp "$lock" "$dir/installed-lock.json"
}

# ---- conda-forge

# conda_install DIR PACKAGE=VERSION...: installs the packages in DIR with micromamba, without their dependencies.
conda_install() {
    local dir=$1
    shift

    log "installing $* from conda-forge"
    micromamba create --quiet --yes --no-deps --prefix "$dir" --channel conda-forge "$@"
    # Bash may remember another program of the same name.
    hash -r
}
