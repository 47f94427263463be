# shellcheck shell=bash disable=SC2034,SC2154
# Tests of containers that `docker run` starts. Each test removes its own.

api_options=(--env HOST=0.0.0.0 --volume "$repository/docker/legacy_api.py:/srv/legacy_api.py:ro")

# start_api NAME NETWORK
start_api() {
    quietly docker run --detach --name "$1" --network "$2" "${api_options[@]}" "$(name_of python)" \
        python3 /srv/legacy_api.py
}

# Starts `api` and `redis` on the network `backend`.
start_backend() {
    quietly docker network create backend
    start_api api backend
    quietly docker run --detach --name redis --network backend "$(name_of redis)" \
        redis-server --appendonly yes --appendfsync always --protected-mode no
}

remove_backend() {
    quietly docker rm --force api redis
    quietly docker network rm backend
}

# start_embedded VOLUME [OPTION...]: starts `oncegate` with one volume and a read-only root file system.
start_embedded() {
    quietly docker run --detach --name oncegate --network host --read-only --cap-drop ALL \
        --volume "$1:/var/lib/oncegate" --env ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db \
        --env ONCEGATE_UPSTREAM=http://127.0.0.1:9000 "${@:2}" oncegate
    wait_for_proxy
}

# Writes $folder/oncegate.env as printed. Repeating that command must not replace the keys.
generate_keys() {
    local keys
    rm -f -- "$folder/oncegate.env"
    HOME=$folder quietly run_printed "$containers_page" ONCEGATE_HASH_KEY=
    keys=$(<"$folder/oncegate.env")

    HOME=$folder run_printed "$containers_page" ONCEGATE_HASH_KEY= 2>/dev/null || true
    expect "the keys after a second run" "$keys" "$(<"$folder/oncegate.env")"
    expect "the mode of the keys" 600 "$(stat -c %a "$folder/oncegate.env")"
}

# expect_keys CONTAINER
expect_keys() {
    expect "the store's keys in $1" 2 \
        "$(field '{{join .Config.Env "\n"}}' "$1" | grep -cE '^ONCEGATE_(ENCRYPTION|HASH)_KEY=.{44}$')"
}

api_on_the_host() {
    # The API's port is published on the host, but nothing listens behind it yet.
    quietly docker run --detach --name api --publish 9000:9000 "${api_options[@]}" "$(name_of python)" sleep infinity

    quietly docker run --detach --name oncegate --publish 8080:8080 --publish 9180:9180 --add-host api:host-gateway \
        --env ONCEGATE_UPSTREAM=http://api:9000 --env ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db oncegate
    wait_until 60 "the proxy is ready" get "$admin/readyz"
    # The outcome is unknown unless Docker closes the connection before the request is written.
    expect "a payment without a health check" 502 "$(pay unchecked '{"amount": 1}' | cut -d ' ' -f 1)"
    quietly docker kill --signal INT oncegate
    expect "the exit code after Ctrl-C" 0 "$(timeout 60 docker wait oncegate)"
    quietly docker rm oncegate

    # On a busy machine, the API can take longer to start than the default wait.
    echo 'upstream.try_duration = "45s"' | install -D -m 644 /dev/stdin "$folder/wait/oncegate.toml"
    generate_keys
    HOME=$folder start_printed http://host.docker.internal --detach --volume "$folder/wait:/etc/oncegate:ro"
    wait_until 60 "the proxy with a health check is ready" get "$admin/readyz"
    expect_keys oncegate

    start_payment checked '{"amount": 2}'
    wait_until 20 "the payment waits" prints 1 metric oncegate_waiters
    docker exec --detach api python3 /srv/legacy_api.py
    expect "a payment with a health check" "201 executed pay_1" "$(response_to checked)"

    start_printed 'oncegate drill'
    wait_until 60 "the drill listens" has_printed relaying
    expect "the drill's client" '{"id": "pay_2", "amount": 4200, "status": "paid"}' \
        "$(curl --silent --retry 3 --retry-all-errors http://127.0.0.1:8000/api/payments \
            -H 'Authorization: Bearer alice' -H "Idempotency-Key: $(openssl rand -hex 16)" -d '{"amount": 4200}')"
    interrupt
    expect "the drill" "passed: 1 response lost and replayed" "$(tail -n 1 "$folder/output")"
    expect "executions" 2 "$(payment_count)"

    quietly docker rm --force oncegate api
}

missing_store() {
    expect_failure 78 ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db \
        timeout 60 docker run --rm --network none oncegate
}

embedded_store() {
    local proxy=http://127.0.0.1:8081 listen=(--env ONCEGATE_LISTEN=127.0.0.1:8081)
    start_api api host
    start_embedded embedded "${listen[@]}"

    expect "the payment" "201 executed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "a key without a caller" "400 not-executed caller-unknown" "$(pay order-1 '{"amount": 1}' '')"
    expect_console "$(docker exec oncegate oncegate token)"
    wait_until 20 "the image's own health check passes" prints healthy field '{{.State.Health.Status}}' oncegate

    # This sends SIGKILL.
    quietly docker rm --force oncegate
    start_embedded embedded "${listen[@]}"
    expect "the retry in a new container" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "executions" 1 "$(payment_count)"

    quietly docker stop oncegate
    expect "exit code" 0 "$(field '{{.State.ExitCode}}' oncegate)"
    quietly docker rm --force oncegate api
}

unreadable_key() {
    local config=$folder/unreadable
    echo 'store.hash_key = "${file:hash.key}"' | install -D -m 644 /dev/stdin "$config/oncegate.toml"
    openssl rand -base64 32 | install -m 600 /dev/stdin "$config/hash.key"

    expect_failure 78 'chown 65532' docker run --rm --network none --volume "$config:/etc/oncegate:ro" oncegate
}

# start_instance NAME MOUNT
start_instance() {
    quietly docker run --detach --name "$1" --network backend --read-only --volume "$2:ro" \
        --env ONCEGATE_UPSTREAM=http://api:9000 --env ONCEGATE_STORE=redis://redis:6379/1 oncegate
    on "$1" wait_for_proxy
}

# on NAME COMMAND...: runs COMMAND with that instance as the proxy.
on() {
    local address
    address=$(address_of "$1" backend)
    proxy=http://$address:8080 admin=http://$address:9180 "${@:2}"
}

# Two instances with a file of routes must share the store that ONCEGATE_STORE names. One mounts the file's directory,
# and the other mounts the file.
routes_file() {
    local config=$folder/config/oncegate.toml output
    # ONCEGATE_UPSTREAM must override the file's address.
    sed 's|//api:|//overridden:|' docker/config/oncegate.toml | install -D -m 644 /dev/stdin "$config"
    echo 'mode = "shadow"' >>"$config"

    start_backend
    start_instance directory "$folder/config:/etc/oncegate"
    start_instance file "$config:/etc/oncegate/oncegate.toml"

    sed -i 's/"shadow"/"enforce"/' "$config"
    output=$(docker exec directory oncegate reload 2>/dev/null)
    expect "the change, and the instance that lacks it" "  route create-payment: shadow -> enforce
  $(field '{{.Config.Hostname}}' file) at 0.0.0.0:8080 still runs other routes" "$(tail -n 2 <<<"$output")"
    output=$(docker exec file oncegate reload 2>/dev/null)
    expect "the reload of a replaced file" "/etc/oncegate/oncegate.toml is unchanged" "${output%%;*}"

    quietly docker restart file
    on file wait_for_proxy
    expect "the payment" "201 executed pay_1" "$(on directory pay order-1 '{"amount": 1}')"
    expect "the retry on the other instance" "201 replayed pay_1" "$(on file pay order-1 '{"amount": 1}')"
    expect "the route's rule" "400 not-executed key-missing" "$(on file pay '' '{"amount": 1}')"

    echo 'not TOML' >"$config"
    expect_failure 78 /etc/oncegate/oncegate.toml:1: docker exec directory oncegate reload
    expect "the retry after that" "201 replayed pay_1" "$(on directory pay order-1 '{"amount": 1}')"

    # Without a delay, the container can exit before the command does.
    docker exec directory oncegate drain >/dev/null 2>&1 || true
    expect "the exit code after a drain" 0 "$(timeout 60 docker wait directory)"

    quietly docker rm --force directory file
    remove_backend
}

# start_on_platform STORE
start_on_platform() {
    quietly docker run --detach --name platform --network backend --publish 8080:10000 --publish 9180:9180 \
        --env PORT=10000 --env ONCEGATE_UPSTREAM=http://api:9000 --env "ONCEGATE_STORE=$1" \
        --env-file "$folder/oncegate.env" platform
    wait_until 60 "the public port answers" api_serves
}

hosting_platform() {
    local context=$folder/platform
    printed "$containers_page" '{PORT}' | install -D -m 600 /dev/stdin "$context/oncegate.toml"
    printed "$containers_page" 'FROM oncegate' >"$context/Dockerfile"
    quietly build -t platform "$context"
    generate_keys
    start_backend

    start_on_platform redis://redis:1/2
    expect "the startup check without a store" 503 "$(status_at "$admin/startupz")"
    quietly docker rm --force platform

    start_on_platform redis://redis:6379/2
    wait_until 60 "the startup check passes" get "$admin/startupz"
    expect_one_execution

    quietly docker rm --force platform
    remove_backend
}
