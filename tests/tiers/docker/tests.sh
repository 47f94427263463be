# shellcheck shell=bash
# Lists the tests, and runs them until one fails.

source tests/tiers/docker/tests/image.sh
source tests/tiers/docker/tests/containers.sh
source tests/tiers/docker/tests/compose.sh
source tests/tiers/docker/tests/payments.sh

# run_tests PROGRAM
run_tests() {
    trap report_failure EXIT

    unpack_image
    check "the image is small, labelled and unprivileged" image_metadata "$1"
    check "the image has its licences and manual, and no shell" image_files
    check "the binary fits the real base image, and has no failpoints" image_binary

    check "the guide's commands reach an API on the host, and pass a drill" api_on_the_host
    check "a container does not start without a store" missing_store
    check "the embedded store survives a killed container" embedded_store
    check "a container can read the keys of the encryption guide" key_files
    check "a file of routes combines with variables, and is reloaded" routes_file
    check "the guide's image for a hosting platform listens on PORT" hosting_platform

    # These follow one installation, so each continues where the previous one has ended.
    check "the steps in compose.postgres.yaml can be repeated" postgres_steps
    check "the trial starts, with a durable Redis on a network of its own" trial_steps
    check "the steps for production work after the trial" production_steps
    check "the proxy is unprivileged" unprivileged
    check "the metrics name the commit" build_info "$1"
    check "only oncegate can use Redis, and no other network reaches the API" isolated
    check "a proxy on the host is trusted" trusted_proxy

    add_ledger
    check "retries are replayed" paid_once
    check "a lost response is recorded as unknown" lost_response
    check "20 concurrent requests execute once" concurrent_requests
    check "proxy killed during a payment: one execution" proxy_killed
    check "proxy stopped during a payment: drained, one execution" proxy_stopped
    check "Redis killed during a payment: one execution" redis_killed
    check "Redis stopped: no execution until it restarts" redis_stopped
    check "API killed during a payment: one execution, unknown outcome" api_killed
    check "API stopped: no execution until it restarts" api_stopped
    check "the killed proxy's payment becomes unknown" lease_expired
    check "API deployed as printed during a payment: one execution, known outcome" api_deployed
    check "records survive an engine restart" engine_restarted
    check "records, secrets and the token survive \`down\` and a repetition of the steps" steps_repeated
    check "a neighbour that takes the API's address gets no payment" neighbour
    quietly compose down

    check "the README's and the guide's commands run each Compose file, and the demo" readme_commands
    trap - EXIT
}

# check TITLE COMMAND...
check() {
    local started=$SECONDS
    running_test=$1
    "${@:2}"

    running_test=
    printf 'PASS %4d s  %s\n' $((SECONDS - started)) "$1"
}

report_failure() {
    local id
    for id in $(docker ps --all --quiet); do
        printf '\n==> %s\n' "$(field '{{.Name}} {{json .State}}' "$id")"
        docker logs --tail 40 "$id" 2>&1 | cut -c 1-400
    done

    printf '\nFAIL         %s\n' "${running_test:-setup}"
}
