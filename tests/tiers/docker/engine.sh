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

has_compose_plugin() { docker compose version >/dev/null 2>&1; }

# Makes `docker compose` run Compose v1, which is all that Debian 12 has. It rejects the top-level key `name`, so that
# becomes a comment in the clone's files.
use_compose_v1() {
    sed -i 's/^name: /# &/' "$folder"/clone/docker/compose*.yaml

    docker() {
        if [[ $1 == compose ]]; then
            docker-compose --project-name "${COMPOSE_PROJECT_NAME:-$(project_name "${@:2}")}" "${@:2}"
        else
            command docker "$@"
        fi
    }
    export -f docker project_name
}

# project_name ARGUMENT...: prints the last `name` in the files that Compose reads when it gets these arguments.
project_name() {
    local files=
    if [[ $1 == -f ]]; then
        files=$2
    elif [[ -e .env ]]; then
        files=$(sed -n 's/^COMPOSE_FILE=//p' .env | tr : ' ')
    fi

    xargs sed -n 's/^# name: //p' <<<"${files:-compose.yaml}" | tail -n 1
}
