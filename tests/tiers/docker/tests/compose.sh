#!/usr/bin/env bash
# Tests of the Compose files.
# shellcheck disable=SC2034,SC2154

start_all() {
    local name
    compose up --detach >"$folder/compose.log" 2>&1 || { cat "$folder/compose.log" >&2; fail "$title: compose up"; }
    for name in api redis oncegate; do
        service[$name]=$(compose ps -q "$name")
    done
    wait_until 60 "the proxy is ready" is_ready
    wait_until 60 "the API serves" api_serves
}

admin_token() {
    local token
    token=$(docker exec "${service[oncegate]}" oncegate token)
    status_of() { status_at "http://127.0.0.1:9180$1" "${@:2}"; }
    expect "the console" 200 "$(status_of / --location)"
    expect "data without the token" 401 "$(status_of /overview)"
    expect "data with the token" 200 "$(status_of /overview -H "Authorization: Bearer $token")"
    docker exec "${service[oncegate]}" oncegate keys list >/dev/null || fail "$title: keys list"
}

confined() {
    local pid built
    pid=$(pid_of oncegate)
    built=$(curl -sS --max-time 5 http://127.0.0.1:9180/metrics |
        sed -n 's/^oncegate_build_info{.*commit="\([^"]*\)".*/\1/p')
    [[ -n $built ]] || fail "$title: oncegate_build_info has no commit label"
    # The build argument reaches the binary only when the Dockerfile compiles it.
    [[ $program != --full ]] || expect "the commit in oncegate_build_info" "$commit" "$built"
    expect "user and group" "65532 65532" "$(awk '/^[UG]id:/ {printf "%s%s", sep, $3; sep = " "}' "/proc/$pid/status")"
    expect "capabilities" "0000000000000000 0000000000000000" \
        "$(awk '/^Cap(Prm|Bnd):/ {printf "%s%s", sep, $2; sep = " "}' "/proc/$pid/status")"
    expect "no new privileges" 1 "$(awk '/^NoNewPrivs:/ {print $2}' "/proc/$pid/status")"
    expect "root file system" ro "$(awk '$5 == "/" {print substr($6, 1, 2)}' "/proc/$pid/mountinfo")"
    docker exec "${service[oncegate]}" /bin/sh -c true >/dev/null 2>&1 && fail "$title: it has a shell"

    expect "published addresses" "0.0.0.0:8080 127.0.0.1:9180" \
        "$(for id in $(compose ps -q); do docker port "$id"; done | grep -o '[0-9.]*\.[0-9]*:[0-9]*$' | sort | xargs)"
    local address connect
    address=$(field '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' api)
    connect=("$(name_of python)" python3 -c "import socket; socket.create_connection(('$address', 9000), 3)")
    docker run --rm --network oncegate_default "${connect[@]}" || fail "$title: the API is not reachable on its own network"
    ! docker run --rm "${connect[@]}" 2>/dev/null || fail "$title: the API is reachable from another network"
}

paid_once() {
    expect "the payment" "201 executed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "the retry" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "a different payment with the same key" "422 mismatch key-reused" "$(pay order-1 '{"amount": 1000}')"
    expect "another caller's payment" "201 executed pay_2" "$(pay order-1 '{"amount": 2}' ' Bearer bob')"
    expect "no caller" "400 not-executed caller-unknown" "$(pay order-1 '{"amount": 1000}' '')"
    expect "executions" "1 1 0" "$(executions 1) $(executions 2) $(executions 1000)"
}

lost_response() {
    expect "the payment" "502 unknown outcome-unknown" "$(pay lost '{"amount": 3, "drop_response": true}')"
    for _ in 1 2 3; do
        expect "the retry" "409 unknown outcome-unknown" "$(pay lost '{"amount": 3, "drop_response": true}')"
    done
    expect "executions" 1 "$(executions 3)"
}

concurrent_requests() {
    local one pids=()
    for one in {1..20}; do
        pay at-once '{"amount": 4, "seconds": 3}' >"$folder/at-once.$one" &
        pids+=("$!")
    done
    wait "${pids[@]}"
    # A request that arrives after the first one has completed gets a replay instead of a 409.
    sed -i 's/^201 replayed pay_.*/409 in-progress in-progress/' "$folder"/at-once.*
    expect "the responses" "1 201 executed,19 409 in-progress in-progress" \
        "$(cat "$folder"/at-once.* | sed 's/ pay_.*//' | sort | uniq -c | sed 's/^ *//' | paste -sd,)"
    expect "a retry" "201 replayed" "$(pay at-once '{"amount": 4, "seconds": 3}' | sed 's/ pay_.*//')"
    expect "executions" 1 "$(executions 4)"
}

proxy_killed() {
    start_slow_payment proxy-killed 5 20
    kill_9 oncegate
    wait_until 20 "the proxy is ready again" is_ready
    wait_for_response
    expect "the payment" "no response" "$response"
    # The lease has not expired yet. The last test checks the outcome after it expires.
    expect "the retry" "409 in-progress in-progress" "$(retry_slow_payment proxy-killed 5 20)"
    expect "executions" 1 "$(executions 5)"
    proxy_died=$SECONDS
}

proxy_stopped() {
    start_slow_payment proxy-stopped 6
    docker stop "${service[oncegate]}" >/dev/null
    wait_for_response
    expect "the payment" "201 executed" "${response% pay_*}"
    expect "exit code" 0 "$(field '{{.State.ExitCode}}' oncegate)"
    docker start "${service[oncegate]}" >/dev/null
    wait_until 20 "the proxy is ready again" is_ready
    expect "the retry" "201 replayed ${response##* }" "$(retry_slow_payment proxy-stopped 6)"
    expect "executions" 1 "$(executions 6)"
}

redis_killed() {
    start_slow_payment redis-killed 7
    kill_9 redis
    # The status depends on whether Redis restarts before the API responds. The outcome is stored eventually either way.
    wait_for_response
    [[ $response =~ ^201\ (executed|unrecorded)\ pay_ ]] || fail "$title: the payment: $response"
    replays() { [[ $(retry_slow_payment redis-killed 7) == "201 replayed ${response##* }" ]]; }
    wait_until 40 "the retry is replayed" replays
    expect "an older payment's retry" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "executions" 1 "$(executions 7)"
}

redis_stopped() {
    docker stop "${service[redis]}" >/dev/null
    expect "a payment" "503 not-executed store-unavailable" "$(pay redis-stopped '{"amount": 8}')"
    expect "a retry of an earlier payment" "503 not-executed store-unavailable" "$(pay order-1 '{"amount": 1}')"
    expect "executions" 0 "$(executions 8)"
    docker exec "${service[oncegate]}" oncegate healthcheck >/dev/null || fail "$title: the proxy is not alive"
    is_ready >/dev/null 2>&1 && fail "$title: the proxy is ready without a store"
    docker start "${service[redis]}" >/dev/null
    wait_until 20 "the proxy is ready again" is_ready
    expect "the payment's retry" "201 executed" "$(pay redis-stopped '{"amount": 8}' | sed 's/ pay_.*//')"
    expect "a retry of an earlier payment" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "executions" 1 "$(executions 8)"
}

api_killed() {
    start_slow_payment api-killed 9 20
    kill_9 api
    wait_for_response
    expect "the payment" "502 unknown outcome-unknown" "$response"
    wait_until 20 "the API serves again" api_serves
    expect "the retry" "409 unknown outcome-unknown" "$(retry_slow_payment api-killed 9 20)"
    expect "executions" 1 "$(executions 9)"
}

api_stopped() {
    docker stop "${service[api]}" >/dev/null
    expect "a payment" "502 not-executed upstream-unreachable" "$(pay api-stopped '{"amount": 10}')"
    expect "a retry of an earlier payment" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "executions" 0 "$(executions 10)"
    docker start "${service[api]}" >/dev/null
    wait_until 20 "the API serves again" api_serves
    # After an outage longer than try_duration, payments are refused at once until the next health check.
    is_sent() {
        response=$(pay api-stopped '{"amount": 10}')
        [[ $response != "502 not-executed upstream-unreachable" ]]
    }
    wait_until 20 "oncegate sends payments again" is_sent
    expect "the payment's retry" "201 executed" "${response% pay_*}"
    expect "executions" 1 "$(executions 10)"
}

engine_restarted() {
    lease_expired() { [[ $(retry_slow_payment proxy-killed 5 20) == "409 unknown outcome-unknown" ]]; }
    wait_until $((proxy_died + 40 - SECONDS)) "the interrupted payment becomes unknown" lease_expired
    # Simulates a host reboot.
    kill "$(<"$folder/pid")"
    wait "$engine" || true
    engine "$folder"
    wait_until 60 "the proxy is ready again" is_ready
    expect "a retry" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "the ledger" "1 2 3 4 5 6 7 8 9 10" \
        "$(sed 's/.*"amount": \([0-9]*\).*/\1/' "$folder/data/volumes/oncegate_ledger/_data/payments.jsonl" | sort -n | paste -sd' ')"
    # All records must be in Redis and none in an embedded store.
    expect "records in Redis" 10 \
        "$(docker exec "${service[redis]}" redis-cli --scan | grep -cE '^oncegate:.*:[0-9a-f]{64}$' || true)"
    expect "store kinds in the log" redis "$(docker logs "${service[oncegate]}" 2>&1 | sed -n 's/.*"message":"store".*"kind":"\([a-z]*\)".*/\1/p' | sort -u)"
    expect "files in the state directory" oncegate/oncegate.token "$(docker cp "${service[oncegate]}:/var/lib/oncegate" - | tar -t | grep -v '/$' || true)"
}

readme() {
    compose down >/dev/null 2>&1
    import_rust_image "$folder/shipped"

    env -u DOCKER_BUILDKIT "$folder/clone/tests/tiers/docker/readme" >"$folder/output" 2>&1 ||
        fail "$title: $(tail -n 200 "$folder/output")"
}
