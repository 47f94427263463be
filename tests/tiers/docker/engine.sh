# shellcheck shell=bash disable=SC2154
# A private Docker engine, with all of its files in $folder.

# in_namespaces [OPTION...] -- COMMAND...: runs COMMAND in new mount and PID namespaces. The options are for unshare.
in_namespaces() {
    # Bash runs a signal's trap during `wait`, but not during a command in the foreground.
    unshare --mount --pid --fork --kill-child --mount-proc "$@" &
    wait "$!"
}

remove_engine() {
    # Killing unshare kills PID 1 of the namespace, which stops every other process in it.
    local pid
    for pid in $(jobs -pr); do
        { kill -KILL "$pid" && wait "$pid"; } 2>/dev/null || true
    done

    # Control groups and data files outlive the namespaces.
    find /sys/fs/cgroup -depth -path "*/${folder##*/}*" -type d -exec rmdir {} + 2>/dev/null || true
    rm -rf -- "$folder"
}

# start_engine [OPTION...]: starts dockerd, and points the `docker` command at it.
start_engine() {
    export DOCKER_HOST=unix://$folder/socket DOCKER_CONFIG=$folder/client DOCKER_BUILDKIT=1
    unset DOCKER_CONTEXT

    # An empty configuration overrides the host's daemon.json.
    echo '{}' >"$folder/dockerd.json"
    dockerd --data-root "$folder/data" --exec-root "$folder/exec" --pidfile "$folder/pid" --host "$DOCKER_HOST" \
        --config-file "$folder/dockerd.json" --cgroup-parent "/${folder##*/}" \
        --exec-opt native.cgroupdriver=cgroupfs "$@" >>"$folder/dockerd.log" 2>&1 &

    local pid=$! deadline=$((SECONDS + 60))
    until docker version >/dev/null 2>&1; do
        if ((SECONDS >= deadline)) || ! kill -0 "$pid" 2>/dev/null; then
            tail -n 20 "$folder/dockerd.log" >&2
            fail "dockerd did not start; it needs full root privileges and a kernel with overlayfs, bridges and cgroups"
        fi
        sleep 0.1
    done
}

stop_engine() {
    local pid
    pid=$(<"$folder/pid")
    kill "$pid"
    wait "$pid" || true
}

# build OPTION...: builds with BuildKit, which skips unused stages. Docker 23 and later need buildx for this.
build() {
    if docker buildx version >/dev/null 2>&1; then
        docker buildx build --load "$@"
        return
    fi

    local client
    hash -r
    for client in $(type -aP docker); do
        if [[ $("$client" version --format '{{.Client.Version}}') == 20.* ]]; then
            "$client" build "$@"
            return
        fi
    done
    fail "please install docker-buildx"
}

# ---- Compose

installed_compose=$repository/target/compose-$compose_version

# Installs Compose, unless the system's plugin is new enough. The private engine's client ignores a user's own plugins.
require_compose() {
    if [[ -x $installed_compose/bin/docker-compose ]] || DOCKER_CONFIG=/nonexistent has_compose; then
        return
    fi

    has micromamba || fail "install Docker's Compose plugin $compose_version or later for all users, or micromamba"
    rm -rf -- "$installed_compose"
    conda_install "$installed_compose" "docker-compose=$compose_version"
}

# Gives the private engine's client the plugin from require_compose.
use_compose() {
    mkdir -p "$DOCKER_CONFIG/cli-plugins"
    has_compose || ln -s "$installed_compose/bin/docker-compose" "$DOCKER_CONFIG/cli-plugins"
    log "using $(docker compose version)"
}
