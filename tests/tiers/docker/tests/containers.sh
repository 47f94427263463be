#!/usr/bin/env bash
# Tests of containers that `docker run` starts.
# shellcheck disable=SC2034,SC2154

guide() {
    local page=docs/guides/docker.md
    # The API's port is published on the host, but nothing listens behind it yet.
    docker run --detach --name host-api --publish 9000:9000 --env HOST=0.0.0.0 \
        --volume "$PWD/docker/legacy_api.py:/srv/legacy_api.py:ro" "$(name_of python)" sleep infinity >/dev/null

    start_printed "$page" http://api:9000 --rm --add-host api:host-gateway
    wait_until 60 "the proxy is ready" curl -sSf http://127.0.0.1:9180/readyz
    # The outcome is unknown unless Docker closes the connection before the request is written.
    expect "a payment without a health check" 502 "$(pay unchecked '{"amount": 1}' | cut -d ' ' -f 1)"
    interrupt

    # On a busy machine, the API can take longer to start than the default wait.
    echo 'upstream.try_duration = "45s"' | install -D -m 644 /dev/stdin "$folder/wait/oncegate.toml"
    start_printed "$page" http://host.docker.internal --detach --volume "$folder/wait:/etc/oncegate:ro"
    wait_until 60 "the proxy with a health check is ready" curl -sSf http://127.0.0.1:9180/readyz
    pay checked '{"amount": 2}' >"$folder/response" &
    paying=$!
    is_waiting() { curl -sSf http://127.0.0.1:9180/metrics | grep -x 'oncegate_waiters{.*} 1'; }
    wait_until 20 "the payment waits" is_waiting
    docker exec --detach host-api python3 /srv/legacy_api.py
    wait_for_response
    expect "a payment with a health check" "201 executed pay_1" "$response"

    start_printed "$page" 'oncegate drill'
    wait_until 60 "the drill listens" has_printed relaying
    expect "the drill's client" '{"id": "pay_2", "amount": 4200}' "$(printed "$page" 'curl --retry' | sh 2>/dev/null)"
    interrupt
    expect "the drill" "$(grep -o 'passed: [a-z0-9 ]*' "$page")" "$(tail -n 1 "$folder/output")"
    expect "executions" '"count": 2' "$(api_serves | grep -o '"count": [0-9]*')"
    docker rm --force oncegate host-api >/dev/null
}

embedded() {
    local api=embedded-api name
    # Runs the image as documented in the Dockerfile: a read-only root file system and one volume.
    start() {
        docker run --detach --name "$1" --network host --read-only --cap-drop ALL --volume embedded:/var/lib/oncegate \
            --env ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db \
            --env ONCEGATE_LISTEN=127.0.0.1:8081 --env ONCEGATE_UPSTREAM=http://127.0.0.1:9000 "${@:2}" oncegate >/dev/null
        service[$1]=$1
        serves() { curl -sSf --max-time 5 "$proxy/api/payments"; }
        wait_until 20 "$1 serves" serves
    }
    local proxy=http://127.0.0.1:8081
    docker run --detach --name "$api" --network host --volume "$PWD/docker/legacy_api.py:/srv/legacy_api.py:ro" \
        "$(name_of python)" python3 /srv/legacy_api.py >/dev/null
    local output code=0
    output=$(timeout 60 docker run --rm --network none oncegate 2>&1) || code=$?
    expect "the exit code without a store" 78 "$code"
    [[ $output == *ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db* ]] || fail "$title: without a store: $output"
    start embedded-first
    expect "the payment" "201 executed pay_1" "$(pay order-1 '{"amount": 1}')"
    wait_until 20 "the image's own health check passes" is_healthy embedded-first
    expect "a key without a caller" "400 not-executed caller-unknown" "$(pay order-1 '{"amount": 1}' '')"
    expect "data with the generated token" 200 "$(curl -sS -o /dev/null -w '%{http_code}' http://127.0.0.1:9180/overview \
        -H "Authorization: Bearer $(docker exec embedded-first oncegate token)")"
    kill -9 "$(pid_of embedded-first)"
    docker wait embedded-first >/dev/null
    # The unedited file from `oncegate init` works too.
    docker run --rm --network none oncegate init | install -D -m 644 /dev/stdin "$folder/starter/oncegate.toml"
    start embedded-second --volume "$folder/starter:/etc/oncegate:ro"
    expect "the retry in a new container" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "executions" '"count": 1' "$(curl -sS "$proxy/api/payments" | grep -o '"count": [0-9]*')"
    docker stop embedded-second >/dev/null
    expect "exit code" 0 "$(field '{{.State.ExitCode}}' embedded-second)"
    docker rm --force "$api" >/dev/null
}

# Two instances with a file of routes must share the store that ONCEGATE_STORE names. One mounts the file's directory,
# and the other mounts the file.
routes_file() {
    local config=$folder/config name mount output
    install -D -m 644 docker/config/oncegate.toml "$config/oncegate.toml"
    echo 'mode = "shadow"' >>"$config/oncegate.toml"
    for name in directory file; do
        [[ $name == directory ]] && mount=$config:/etc/oncegate || mount=$config/oncegate.toml:/etc/oncegate/oncegate.toml
        docker run --detach --name "$name" --network oncegate_default --read-only --volume "$mount:ro" \
            --env ONCEGATE_UPSTREAM=http://routes-api:9000 --env ONCEGATE_STORE=redis://redis:6379/1 oncegate >/dev/null
        service[$name]=$name
    done
    docker run --detach --name routes-api --network oncegate_default --env HOST=0.0.0.0 \
        --volume "$PWD/docker/legacy_api.py:/srv/legacy_api.py:ro" "$(name_of python)" python3 /srv/legacy_api.py >/dev/null
    # on NAME COMMAND...: runs COMMAND with that instance as the proxy.
    on() { proxy=http://$(field '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$1"):8080 "${@:2}"; }
    has_started() { curl -sSf --max-time 5 "${proxy%:*}:9180/startupz" && api_serves; }
    wait_until 60 "the first instance starts" on directory has_started
    wait_until 60 "the second instance starts" on file has_started

    sed -i 's/"shadow"/"enforce"/' "$config/oncegate.toml"
    output=$(docker exec directory oncegate reload 2>/dev/null)
    expect "the change" "  route create-payment: shadow -> enforce" "${output##*$'\n'}"
    output=$(docker exec file oncegate reload 2>/dev/null)
    expect "the reload of a replaced file" "/etc/oncegate/oncegate.toml is unchanged" "${output%%;*}"
    docker restart file >/dev/null
    wait_until 60 "the second instance restarts" on file has_started
    expect "the payment" "201 executed pay_1" "$(on directory pay order-1 '{"amount": 1}')"
    expect "the retry on the other instance" "201 replayed pay_1" "$(on file pay order-1 '{"amount": 1}')"
    expect "the route's rule" "400 not-executed key-missing" "$(on file pay '' '{"amount": 1}')"

    echo 'not TOML' >"$config/oncegate.toml"
    output=$(docker exec directory oncegate reload 2>&1) && fail "$title: an invalid file is reloaded"
    [[ $output == *"/etc/oncegate/oncegate.toml:1:"* ]] || fail "$title: the reload's errors: $output"
    expect "the retry after that" "201 replayed pay_1" "$(on directory pay order-1 '{"amount": 1}')"
    # Without a delay, the container can exit before the command does.
    docker exec directory oncegate drain >/dev/null 2>&1 || true
    expect "the exit code after a drain" 0 "$(timeout 60 docker wait directory)"
    docker rm --force directory file routes-api >/dev/null
}

hosting_platform() {
    local context=$folder/platform proxy=http://127.0.0.1:10000 startup=http://127.0.0.1:10001/startupz
    block() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{//!p}" docs/guides/docker.md; }
    block 'toml fragment' | install -D -m 600 /dev/stdin "$context/oncegate.toml"
    block dockerfile >"$context/Dockerfile"
    build --quiet -t platform "$context" >/dev/null

    docker run --detach --name platform-api --network oncegate_default --env HOST=0.0.0.0 \
        --volume "$PWD/docker/legacy_api.py:/srv/legacy_api.py:ro" "$(name_of python)" python3 /srv/legacy_api.py >/dev/null
    # deploy STORE
    deploy() {
        docker run --detach --name platform --network oncegate_default --publish 10000:10000 --publish 10001:9180 \
            --env PORT=10000 --env ONCEGATE_UPSTREAM=http://platform-api:9000 --env "ONCEGATE_STORE=$1" platform >/dev/null
        wait_until 60 "the public port answers" api_serves
    }

    deploy redis://redis:1/2
    expect "the startup check without a store" 503 "$(status_at "$startup")"
    docker rm --force platform >/dev/null

    deploy redis://redis:6379/2
    wait_until 60 "the startup check passes" curl -sSf "$startup"
    expect "the payment" "201 executed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "the retry" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "executions" '"count": 1' "$(api_serves | grep -o '"count": [0-9]*')"
    docker rm --force platform platform-api >/dev/null
}
