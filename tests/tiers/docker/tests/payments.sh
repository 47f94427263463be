# shellcheck shell=bash disable=SC2154
# Sends payments and retries to the services of included_folder, while each of them fails in turn.
#
# Each payment has the next amount, so the amount N makes `pay_N` unless something has executed twice.

# Deploys the API with a ledger on the host, which can be read while the services are down.
add_ledger() {
    cat >"$project/compose.override.yaml" <<END
services:
  api:
    environment: [LEDGER=/ledger/payments.jsonl, VERSION=1]
    volumes: ["$folder/ledger:/ledger"]
END

    quietly compose up --detach
    wait_for_proxy
}

# executions AMOUNT
executions() { grep -c "\"amount\": $1," "$folder/ledger/payments.jsonl" || true; }

# start_slow_payment KEY AMOUNT [SECONDS]: sends a payment whose response the API delays by SECONDS, and returns once
# the payment is in the ledger.
start_slow_payment() {
    start_payment "$1" "{\"amount\": $2, \"seconds\": ${3:-4}}"
    wait_until 10 "the API creates payment $2" prints 1 executions "$2"
}

# crash SERVICE: kills the service's process directly. Unlike `docker kill`, this triggers the restart policy.
crash() {
    local id restarts
    id=$(container "$1")
    restarts=$(field '{{.RestartCount}}' "$id")

    kill -KILL "$(field '{{.State.Pid}}' "$id")"
    wait_until 20 "$1 is started again" \
        prints "$((restarts + 1)) running" field '{{.RestartCount}} {{.State.Status}}' "$id"
}

# stop SERVICE [OPTION...]
stop() { quietly docker stop "${@:2}" "$(container "$1")"; }
start() { quietly docker start "$(container "$1")"; }

wait_until_ready() { wait_until 20 "the proxy is ready again" oncegate healthcheck --ready; }

expect_earlier_replay() { expect "an earlier payment's retry" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"; }

paid_once() {
    expect "the payment" "201 executed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "the retry" "201 replayed pay_1" "$(pay order-1 '{"amount": 1}')"
    expect "a different payment with the same key" "422 mismatch key-reused" "$(pay order-1 '{"amount": 1000}')"
    expect "another caller's payment" "201 executed pay_2" "$(pay order-1 '{"amount": 2}' ' Bearer bob')"
    expect "no caller" "400 not-executed caller-unknown" "$(pay order-1 '{"amount": 1000}' '')"
    expect "executions" "1 1 0" "$(executions 1) $(executions 2) $(executions 1000)"
}

lost_response() {
    local body='{"amount": 3, "drop_response": true}'
    expect "the payment" "502 unknown outcome-unknown" "$(pay lost "$body")"
    for _ in 1 2 3; do
        expect "the retry" "409 unknown outcome-unknown" "$(pay lost "$body")"
    done
    expect "executions" 1 "$(executions 3)"
}

concurrent_requests() {
    local body='{"amount": 4, "seconds": 3}' responses
    responses=$(for _ in {1..20}; do pay at-once "$body" & done)

    expect "executed requests" 1 "$(grep -cx '201 executed pay_4' <<<"$responses")"
    # A request that arrives after the first one has completed gets a replay instead of a 409.
    expect "the others" 19 "$(grep -cxE '409 in-progress in-progress|201 replayed pay_4' <<<"$responses")"
    expect "a retry" "201 replayed pay_4" "$(pay at-once "$body")"
    expect "executions" 1 "$(executions 4)"
}

proxy_killed() {
    start_slow_payment proxy-killed 5 20
    crash oncegate
    wait_until_ready

    expect "the payment" "no response" "$(response_to proxy-killed)"
    expect "the retry" "409 in-progress in-progress" "$(retry proxy-killed)"
    expect "executions" 1 "$(executions 5)"
    lease_deadline=$((SECONDS + 40))
}

# This completes proxy_killed. Other tests run while the lease expires.
lease_expired() {
    wait_until $((lease_deadline - SECONDS)) "the payment becomes unknown" \
        prints "409 unknown outcome-unknown" retry proxy-killed
    expect "executions" 1 "$(executions 5)"
}

proxy_stopped() {
    start_slow_payment proxy-stopped 6
    stop oncegate
    expect "the payment" "201 executed pay_6" "$(response_to proxy-stopped)"
    expect "exit code" 0 "$(field '{{.State.ExitCode}}' "$(container oncegate)")"

    start oncegate
    wait_until_ready
    expect "the retry" "201 replayed pay_6" "$(retry proxy-stopped)"
    expect "executions" 1 "$(executions 6)"
}

redis_killed() {
    start_slow_payment redis-killed 7
    crash oncegate-redis
    # The status depends on whether Redis restarts before the API responds. The outcome is stored eventually either way.
    expect "the payment" "201 executed pay_7" "$(response_to redis-killed | sed s/unrecorded/executed/)"

    wait_until 40 "the retry is replayed" prints "201 replayed pay_7" retry redis-killed
    expect_earlier_replay
    expect "executions" 1 "$(executions 7)"
}

redis_stopped() {
    stop oncegate-redis -t 0
    expect "a payment" "503 not-executed store-unavailable" "$(pay redis-stopped '{"amount": 8}')"
    expect "an earlier payment's retry" "503 not-executed store-unavailable" "$(pay order-1 '{"amount": 1}')"
    expect "executions" 0 "$(executions 8)"
    quietly oncegate healthcheck
    ! oncegate healthcheck --ready >/dev/null 2>&1 || fail "the proxy is ready without a store"

    start oncegate-redis
    wait_until_ready
    expect "the payment's retry" "201 executed pay_8" "$(pay redis-stopped '{"amount": 8}')"
    expect_earlier_replay
    expect "executions" 1 "$(executions 8)"
}

api_killed() {
    start_slow_payment api-killed 9 20
    crash api
    expect "the payment" "502 unknown outcome-unknown" "$(response_to api-killed)"

    wait_until 20 "the API serves again" api_serves
    expect "the retry" "409 unknown outcome-unknown" "$(retry api-killed)"
    expect "executions" 1 "$(executions 9)"
}

api_stopped() {
    stop api
    expect "a payment" "502 not-executed upstream-unreachable" "$(pay api-stopped '{"amount": 10}')"
    expect_earlier_replay
    expect "executions" 0 "$(executions 10)"

    start api
    # After an outage longer than try_duration, payments are refused at once until the next health check.
    wait_until 20 "the health check passes" prints 0 metric oncegate_upstream_down
    expect "the payment's retry" "201 executed pay_10" "$(pay api-stopped '{"amount": 10}')"
    expect "executions" 1 "$(executions 10)"
}

# The example API does not stop cleanly: SIGTERM ends its running requests.
api_deployed() {
    local old_api
    old_api=$(container api)
    sed -i s/VERSION=1/VERSION=2/ "$project/compose.override.yaml"

    start_slow_payment api-deployed 11 8
    operate 'compose up'
    expect_change "the API's container" "$old_api" "$(container api)"
    expect "the payment" "201 executed pay_11" "$(response_to api-deployed)"

    wait_for_proxy
    expect "the retry" "201 replayed pay_11" "$(retry api-deployed)"
    expect "executions" 1 "$(executions 11)"
}

records_in_redis() {
    expect_earlier_replay
    expect "the ledger" "$(seq 11)" "$(grep -oP '"amount": \K[0-9]+' "$folder/ledger/payments.jsonl")"

    # All records, with the one from before the ledger, must be in Redis and none in an embedded store.
    expect "records in Redis" 12 "$(record_keys | wc -l)"
    expect "store kinds in the log" redis "$(has_logged '"message":"store"' | grep -oP '"kind":"\K[a-z]+' | sort -u)"
    expect "files in the state directory" oncegate/oncegate.token \
        "$(docker cp "$(container oncegate):/var/lib/oncegate" - | tar -t | grep -v '/$')"
}

# accepted_connections CONTAINER: prints the kernel's counter PassiveOpens.
accepted_connections() { awk '/^Tcp: [0-9]/ {print $7}' "/proc/$(field '{{.State.Pid}}' "$1")/net/snmp"; }

# has_accepted_more_than COUNT CONTAINER
has_accepted_more_than() { (($(accepted_connections "$2") > $1)); }

# Another service joins the network while payments wait for the API. It has the same port, and passes the health check.
neighbour() {
    local network=production_default address neighbour connections number responses
    address=$(address_of "$(container api)" "$network")

    start_api neighbour bridge
    neighbour=http://$(address_of neighbour bridge):9000
    wait_until 60 "the neighbour serves" get "$neighbour/health"
    connections=$(accepted_connections neighbour)

    # On a busy machine, these steps can take longer than the default wait.
    sed -i '/^\[upstream\]/a try_duration = "45s"' "$project/oncegate/config/oncegate.toml"
    operate 'oncegate reload'

    stop api
    wait_until 20 "the health check fails" prints 1 metric oncegate_upstream_down
    for number in {1..10}; do
        start_payment "waiting-$number" '{"amount": 12}'
    done
    wait_until 20 "the payments wait" prints 10 metric oncegate_waiters

    docker network connect "$network" neighbour
    expect "the neighbour's address" "$address" "$(address_of neighbour "$network")"
    wait_until 20 "oncegate connects to the neighbour" has_accepted_more_than "$connections" neighbour

    start api
    responses=$(for number in {1..10}; do response_to "waiting-$number"; done | sort)
    expect "the neighbour's payments" 0 "$(proxy=$neighbour payment_count)"
    expect "the responses" "$(printf '201 executed pay_%d\n' {12..21})" "$responses"
    expect "the retries" "${responses//executed/replayed}" \
        "$(for number in {1..10}; do retry "waiting-$number"; done | sort)"
    expect "executions" 10 "$(executions 12)"

    quietly docker rm --force neighbour
}
