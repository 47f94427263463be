#!/usr/bin/env bash
# The private Docker engine.
# shellcheck disable=SC2034,SC2154

# engine FOLDER OPTION...: starts dockerd with its data in FOLDER/data.
engine() {
    local folder=$1 end=$((SECONDS + 60))
    shift
    export DOCKER_HOST=unix://$folder/socket DOCKER_CONFIG=$folder/client DOCKER_BUILDKIT=1
    unset DOCKER_CONTEXT
    # An empty configuration overrides the host's daemon.json.
    echo '{}' >"$folder/dockerd.json"
    dockerd --data-root "$folder/data" --exec-root "$folder/exec" --pidfile "$folder/pid" --host "$DOCKER_HOST" \
        --config-file "$folder/dockerd.json" --cgroup-parent "/$(basename "$folder")" \
        --exec-opt native.cgroupdriver=cgroupfs "$@" >>"$folder/dockerd.log" 2>&1 &
    engine=$!
    until docker version >/dev/null 2>&1; do
        kill -0 "$engine" 2>/dev/null && ((SECONDS < end)) || {
            tail -n 20 "$folder/dockerd.log" >&2
            fail "dockerd did not start; it needs full root privileges and a kernel with overlayfs, bridges and cgroups"
        }
        sleep 0.1
    done
}

# build OPTION...: builds with BuildKit, which skips unused stages. Docker 23 and later need buildx for this.
build() {
    local client
    docker buildx version >/dev/null 2>&1 && { docker buildx build --load "$@"; return; }
    for client in $(hash -r; type -aP docker); do
        [[ $("$client" version --format '{{.Client.Version}}') == 20.* ]] && { "$client" build "$@"; return; }
    done
    fail "please install docker-buildx"
}
