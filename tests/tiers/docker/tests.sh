#!/usr/bin/env bash
# Runs the tests in order.
# shellcheck disable=SC2034,SC2154

passed=()
title=
declare -A service=()
# check TITLE FUNCTION
check() {
    title=$1
    local started=$SECONDS
    "$2"
    passed+=("$(printf 'PASS %4d s  %s' $((SECONDS - started)) "$title")")
    title=
}
print_summary() {
    local code=$? id
    if ((code)); then
        for id in $(docker ps --all --quiet); do
            printf '\n==> %s\n' "$(docker inspect -f '{{.Name}} {{json .State}}' "$id")"
            docker logs --tail 40 "$id" 2>&1 | cut -c 1-400
        done
    fi
    printf '\n'
    ((!${#passed[@]})) || printf '%s\n' "${passed[@]}"
    ((!code)) || printf 'FAIL         %s\n' "${title:-setup}"
    printf '%d passed, %d failed\n' "${#passed[@]}" "$((code != 0))"
}
trap print_summary EXIT

# Debian 12 has only Compose v1, which is a separate command and rejects the top-level `name` key.
if ! docker compose version >/dev/null 2>&1; then
    sed -i '/^name: /d' "$folder"/clone/docker/compose*.yaml
    docker() {
        if [[ $1 == compose ]]; then docker-compose "${@:2}"; else command docker "$@"; fi
    }
    export -f docker
fi

# The example runs with the guide's settings for production, and with a ledger that outlives the API's container.
awk '/^```/ { is_printed = $0 == "```yaml" && ++blocks == 2; next } is_printed' docs/guides/docker.md >"$folder/production.yaml"
cat >"$folder/ledger.yaml" <<'END'
services:
  api:
    environment: [LEDGER=/ledger/payments.jsonl]
    volumes: ["ledger:/ledger"]
volumes:
  ledger:
END
compose() {
    docker compose --file "$folder/clone/docker/compose.yaml" --file "$folder/production.yaml" \
        --file "$folder/ledger.yaml" --project-name oncegate "$@"
}

# executions AMOUNT: counts the payments with this amount; each test uses a different amount. Reads the ledger file
# directly, so it works while the services are down.
executions() { grep -c "\"amount\": $1}" "$folder/data/volumes/oncegate_ledger/_data/payments.jsonl" || true; }
is_executed() { [[ $(executions "$1") == 1 ]]; }
field() { docker inspect -f "$1" "${service[$2]}"; }
pid_of() { field '{{.State.Pid}}' "$1"; }
is_healthy() { [[ $(field '{{.State.Health.Status}}' "$1") == healthy ]]; }
is_running() { [[ $(field '{{.State.Running}}' "$1") == true ]]; }
is_ready() { docker exec "${service[oncegate]}" oncegate healthcheck --ready; }
# Kills a service's process directly. Unlike `docker kill`, this triggers the restart policy.
kill_9() {
    local restarts
    restarts=$(field '{{.RestartCount}}' "$1")
    kill -9 "$(pid_of "$1")"
    restarted() { (($(field '{{.RestartCount}}' "$1") > $2)) && is_running "$1"; }
    wait_until 20 "$1 is started again" restarted "$1" "$restarts"
}

# start_slow_payment KEY AMOUNT [SECONDS]: sends a payment whose response the API delays by SECONDS, and returns once
# the payment is in the ledger.
start_slow_payment() {
    pay "$1" "{\"amount\": $2, \"seconds\": ${3:-4}}" >"$folder/response" &
    paying=$!
    wait_until 10 "the API creates payment $2" is_executed "$2"
}
# retry_slow_payment KEY AMOUNT [SECONDS]: sends the same request again.
retry_slow_payment() { pay "$1" "{\"amount\": $2, \"seconds\": ${3:-4}}"; }
# Waits for the request from start_slow_payment to finish and sets $response.
wait_for_response() {
    wait "$paying"
    response=$(<"$folder/response")
}

check "image contents and size" image
check "the guide's commands reach an API on the host, and pass a drill" guide
check "the embedded store survives a killed container" embedded
check "all Compose services start" start_all
check "the proxy is unprivileged and cannot be bypassed" confined
check "the generated admin token works" admin_token
check "retries are replayed" paid_once
check "a lost response is recorded as unknown" lost_response
check "20 concurrent requests execute once" concurrent_requests
check "proxy killed during a payment: one execution" proxy_killed
check "proxy stopped during a payment: drained, one execution" proxy_stopped
check "Redis killed during a payment: one execution" redis_killed
check "Redis stopped: no execution until it restarts" redis_stopped
check "API killed during a payment: one execution, unknown outcome" api_killed
check "API stopped: no execution until it restarts" api_stopped
check "a file of routes combines with variables, and is reloaded" routes_file
check "the guide's image for a hosting platform listens on PORT" hosting_platform
check "records survive an engine restart" engine_restarted
check "the README's commands run both Compose examples, and the guide's run the demo" readme
