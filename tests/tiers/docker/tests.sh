# shellcheck shell=bash disable=SC2154
# Lists the tests, and runs them until one fails.

source tests/tiers/docker/tests/image.sh
source tests/tiers/docker/tests/containers.sh
source tests/tiers/docker/tests/compose.sh
source tests/tiers/docker/tests/payments.sh
source tests/tiers/docker/tests/guides.sh
source tests/tiers/docker/tests/proxies.sh

# run_tests PROGRAM
run_tests() {
    trap report_failure EXIT

    unpack_image
    import_rust_stub "$folder/image/oncegate"
    check "the image is small, labelled and unprivileged" image_metadata "$1"
    check "the image has its licences and manual, and no shell" image_files
    check "the binary fits the real base image, and has no failpoints" image_binary

    check "the printed commands reach an API on the host, and pass a drill" api_on_the_host
    check "a container does not start without a store" missing_store
    check "the embedded store survives a killed container" embedded_store
    check "a container explains a key that it cannot read" unreadable_key
    check "a file of routes combines with variables, and is reloaded" routes_file
    check "the printed image for a hosting platform listens on PORT" hosting_platform

    # These follow one project, so each continues where the previous one has ended.
    check "oncegate starts beside a running project" started_beside
    check "the private test shows each mistake" mistakes_shown
    check "the project switches and enforces, and only nginx's restart interrupts it" adopted
    check "nginx's access rules, mirror, paths and WebSocket work as before" survey_unchanged
    check "the site stays up after a failed request, on a network with IPv6" one_request_failed
    check "only the reader and the container can read the secrets" secrets_stay_private
    check "the cron lines are silent until there is a problem" cron_lines
    check "a checkout keeps the keys, and cron reports an undone edit of the proxy" checked_out
    check "the routine tasks start in a new shell" new_shell
    check "the site stays up when an image cannot be pulled" failed_pull
    check "the site stays up when a deploy finds a typo or a refused change" deployed_with_a_typo
    check "the site stays up when a reload finds a wrong port" reloaded_with_a_wrong_port
    check "a deploy of gunicorn leaves no unknown outcome" gunicorn_deployed
    check "an upgrade runs the new image, once doctor passes" upgraded
    check "records survive a new password" password_rotated
    check "records survive a new encryption key" key_rotated
    check "the printed commands stop, start and restart oncegate" stopped_and_started
    check "a reboot during payments leaves no unknown outcome" rebooted
    check "repeated steps overwrite no secret and no edit" steps_repeated
    check "the project removes oncegate" removed
    check "an existing oncegate moves into the project with its records" moved_in
    check "two backups are restored in turn, and overwrite nothing" restored
    quietly enter 'docker compose down --timeout 0'

    check "the steps in compose.postgres.yaml can be repeated" postgres_steps
    check "its PostgreSQL is backed up and restored, and nothing is overwritten" postgres_restored
    check "an embedded store is restored after the loss of its volume" embedded_restored
    check "the trial starts, with a durable Redis on a network of its own" trial_steps

    # These follow another project, with the README's API and routes.
    check "the included folder starts, with a durable Redis on a network of its own" included_folder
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
    check "records and the token survive \`down\`" down_and_up
    check "every record is in Redis" records_in_redis
    check "a neighbour that takes the API's address gets no payment" neighbour
    quietly compose down --timeout 0

    check "the printed commands run each Compose file, and the demo" readme_commands
    trap - EXIT
}

run_proxy_tests() {
    trap report_failure EXIT
    prepare_sites

    check "PHP-FPM: the site adopts oncegate" php_adopted
    check "PHP-FPM: the access rules and the mirror work as before" survey_unchanged
    check "PHP-FPM: the client's address and scheme are intact" php_variables
    check "PHP-FPM: a deploy of either service leaves no unknown outcome" php_deployed
    check "PHP-FPM: a payment that reached PHP is never called not executed" php_failed
    check "PHP-FPM: a payment that did not reach PHP can be retried" php_unreachable
    check "PHP-FPM: nginx does not resend a request to another replica" php_replicas
    check "PHP-FPM: the warning's remedies prevent both duplicates" php_warning
    check "PHP-FPM: nginx's public port as the upstream gives 508" php_loop
    remove_site

    check "Traefik's labels, beside a dashboard on port 8080" traefik_labels
    check "the last check fails if Traefik alternates between oncegate and the API" traefik_alternates
    remove_site

    check "Traefik with a file in its image" traefik_file
    check "Caddy" caddy_in_compose
    check "nginx that removes a prefix" nginx_with_prefix
    check "nginx on the host, and an API on port 8080" nginx_on_the_host
    check "no proxy, and the way back" no_proxy
    check "a network on which another project uses the same names" shared_network
    trap - EXIT
}

# check TITLE COMMAND...
check() {
    local started=$SECONDS
    title=$1
    "${@:2}"
    [[ ! -e $folder/not-documented ]] || fail "$title: $(<"$folder/not-documented")"

    title=setup
    printf 'PASS %4d s  %s\n' $((SECONDS - started)) "$1"
}

report_failure() {
    local id
    for id in $(docker ps --all --quiet); do
        printf '\n==> %s\n' "$(field '{{.Name}} {{json .State}}' "$id")"
        docker logs --tail 40 "$id" 2>&1 | cut -c 1-400
    done

    printf '\nFAIL         %s\n' "$title"
}
