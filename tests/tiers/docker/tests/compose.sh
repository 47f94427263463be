# shellcheck shell=bash disable=SC2154
# Carries out the printed steps for each Compose file, and tests what they start.

production=oncegate-production

in_docker_directory() (cd -- "$folder/clone/docker" && "$@")
compose() { in_docker_directory docker compose "$@"; }

# follow_step TEXT: runs the guide's commands that contain TEXT.
follow_step() { quietly in_docker_directory run_printed "$guide" "$1"; }

# container SERVICE: prints the ID of the service's container. Only one project exists at a time.
container() { docker ps --all --quiet --filter "label=com.docker.compose.service=$1"; }

oncegate() { docker exec "$(container oncegate)" oncegate "$@"; }
redis_cli() { docker exec "$(container redis)" redis-cli "$@"; }
record_keys() { redis_cli --scan | grep -E '^oncegate:.*:[0-9a-f]{64}$'; }

# services_on NETWORK
services_on() { docker ps --filter "network=$1" --format '{{.Label "com.docker.compose.service"}}' | sort | xargs; }

# expect_networks PROJECT STORE_SERVICE
expect_networks() {
    expect "the default network" api "$(services_on "$1_default")"
    expect "the API's network" "api oncegate" "$(services_on "$1_api")"
    expect "the store's network" "oncegate $2" "$(services_on "$1_store")"
    expect "whether that is internal" true "$(docker network inspect -f '{{.Internal}}' "$1_store")"
}

expect_durable_redis() {
    local setting
    for setting in appendonly=yes appendfsync=always maxmemory-policy=noeviction save=; do
        expect "a setting of Redis" "$setting" "$(redis_cli config get "${setting%=*}" | paste -sd =)"
    done
}

postgres_steps() {
    local steps
    steps="$(sed -n 's/^#   //p' docker/compose.postgres.yaml) --detach"
    quietly in_docker_directory bash -ec "$steps"
    wait_for_proxy
    expect_networks oncegate-postgres postgres
    expect_one_execution

    quietly in_docker_directory bash -ec "$steps"
    expect "passwords" 2 "$(wc -l <"$folder/clone/docker/.env")"
    quietly compose -f compose.postgres.yaml down
}

trial_steps() {
    follow_step 'compose up'
    wait_for_proxy

    expect_networks oncegate redis
    expect_durable_redis
    expect_one_execution
    expect "readable responses in Redis" 1 "$(redis_cli get "$(record_keys)" | grep -ca pay_1)"
}

production_steps() {
    follow_step COMPOSE_FILE
    printed "$guide" trusted_proxies >>"$folder/clone/docker/config/oncegate.toml"
    follow_step 'compose.yaml down'
    wait_for_proxy

    expect_networks "$production" redis
    expect_durable_redis
    expect_one_execution
    expect_console "$(oncegate token)"
    quietly oncegate doctor

    expect "readable responses in Redis" 0 "$(redis_cli get "$(record_keys)" | grep -ca pay_1)"
    expect "the mode of .env" 600 "$(stat -c %a "$folder/clone/docker/.env")"
    quietly in_docker_directory git check-ignore .env

    local service
    for service in api oncegate redis; do
        expect "the log limits of $service" "map[max-file:5 max-size:20m]" \
            "$(field '{{.HostConfig.LogConfig.Config}}' "$(container "$service")")"
    done
}

unprivileged() {
    local process
    process=/proc/$(field '{{.State.Pid}}' "$(container oncegate)")

    expect "user and group" "65532 65532" "$(awk '/^[UG]id:/ {print $3}' "$process/status" | xargs)"
    expect "capabilities" "0000000000000000 0000000000000000" \
        "$(awk '/^Cap(Prm|Bnd):/ {print $2}' "$process/status" | xargs)"
    expect "no new privileges" 1 "$(awk '/^NoNewPrivs:/ {print $2}' "$process/status")"
    expect "root file system" ro "$(awk '$5 == "/" {print substr($6, 1, 2)}' "$process/mountinfo")"
    ! docker exec "$(container oncegate)" /bin/sh -c true >/dev/null 2>&1 || fail "the container has a shell"
}

# build_info PROGRAM
build_info() {
    local label
    label=$(get "$admin/metrics" | sed -n 's/^oncegate_build_info{.*commit="\([^"]*\)".*/\1/p')
    [[ -n $label ]] || fail "oncegate_build_info has no commit label"

    # The build argument reaches the binary only when the Dockerfile compiles it.
    [[ $1 != --full ]] || expect "the commit in oncegate_build_info" "$commit" "$label"
}

# connects NETWORK ADDRESS PORT: succeeds if a new container on NETWORK can connect.
connects() {
    docker run --rm --network "$1" "$(name_of python)" \
        python3 -c "import socket; socket.create_connection(('$2', $3), 3)" 2>/dev/null
}

isolated() {
    local api redis
    api=$(address_of "$(container api)" "${production}_default")
    connects "${production}_default" "$api" 9000 || fail "the API is not reachable on its own network"
    ! connects bridge "$api" 9000 || fail "the API is reachable from another network"

    redis=$(address_of "$(container redis)" "${production}_store")
    ! connects "container:$(container api)" "$redis" 6379 || fail "the API can reach Redis"
    expect "Redis without the password" "NOAUTH Authentication required." \
        "$(docker run --rm --network "${production}_store" "$(name_of redis)" redis-cli -h "$redis" ping)"
}

has_logged() { docker logs "$(container oncegate)" 2>&1 | grep -F -- "$1"; }

trusted_proxy() {
    expect "a request without a key" 400 "$(status_at "$proxy/api/payments" -d '{}' -H 'X-Forwarded-For: 203.0.113.7')"
    wait_until 20 "the log names the client" has_logged '"client":"203.0.113.7'
}

steps_repeated() {
    local secrets token
    secrets=$(<"$folder/clone/docker/.env")
    token=$(oncegate token)

    quietly compose down
    follow_step COMPOSE_FILE
    follow_step 'compose.yaml down'
    wait_for_proxy

    expect "the secrets" "$secrets" "$(<"$folder/clone/docker/.env")"
    expect_console "$token"
    expect "a retry" "201 replayed pay_1" "$(pay first '{"amount": 1}')"
}
