# shellcheck shell=bash disable=SC2034,SC2154
# Takes the running project in ../shop through both Docker guides.

public=https://api.example

# ---- The team's project

create_ledger_and_certificate() {
    mkdir "$home/ledger" "$home/tls"
    quietly openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api.example \
        -keyout "$home/tls/key.pem" -out "$home/tls/certificate.pem"
    printf '%s\n' 'resolve api.example:443:127.0.0.1' "cacert $home/tls/certificate.pem" >"$home/.curlrc"
    export CURL_HOME=$home
    chown -R "$reader:$reader" "$home/.curlrc" "$home/tls"
}

create_shop() {
    shop=$home/shop
    cp -R tests/tiers/docker/shop "$shop"
    cp -RL /usr/lib/python3/dist-packages/{gunicorn,pkg_resources} "$shop"
    echo REDIS_PASSWORD=theirs >"$shop/.env"
    echo .env >"$shop/.gitignore"
    printf '%s\n' '[user]' 'name = test' 'email = test@example.com' >"$home/.gitconfig"

    create_ledger_and_certificate
    chown -R "$reader:$reader" "$shop"
    quietly enter '(cd ~/shop && git init && git add --all && git commit -m Start && docker compose up --detach)'
}

sql() { docker exec "$(container db)" psql --quiet --tuples-only --no-align --command "$1"; }

# serves VERSION: succeeds if that version of the API answers in public, sees HTTPS, and reaches its db and redis.
serves() { prints "{\"version\": $1, \"scheme\": \"https\"}" get "$public/status"; }

# start_times SERVICE...
start_times() {
    local service
    for service; do field '{{.State.StartedAt}}' "$(container "$service")" || return; done
}

expect_their_data() {
    expect "when their db and redis started" "$their_start_times" "$(start_times db redis)"
    expect "their row" alice "$(sql 'TABLE customers')"
    expect "the keys in their Redis" cart "$(docker exec "$(container redis)" redis-cli keys '*')"
}

# nginx_worker SERVICE: prints the process ID of the worker that accepts requests.
nginx_worker() { docker top "$(container "$1")" -o pid,args | awk '/worker process *$/ { print $1 }'; }

# has_replaced_worker SERVICE PID
has_replaced_worker() {
    local workers
    workers=$(nginx_worker "$1") && [[ -n $workers ]] && ! grep -x "$2" <<<"$workers"
}

# reload_nginx SERVICE: returns when new requests no longer get the old configuration.
reload_nginx() {
    local worker
    worker=$(nginx_worker "$1")
    [[ -n $worker ]] || fail "$title: nginx has no worker"

    quietly docker exec "$(container "$1")" sh -c 'kill -HUP 1'
    wait_until 20 "nginx reloads" has_replaced_worker "$1" "$worker"
}

# check_out REVISION: does what a deploy script does before it runs Compose.
check_out() { quietly enter "cp .env ~/shop.env; git checkout --force $1; git clean -ffdx; cp ~/shop.env .env"; }

# ---- Payments

# start_order ORDER [MEMBER]: pays in public and in the background, with ORDER as the key. The API must execute it once.
start_order() {
    proxy=$public start_payment "$1" "{\"order_id\": \"$1\"${2:+, $2}}"
    paid_orders+=("$1")
}

# start_slow_order ORDER: returns while the API is working on the payment.
start_slow_order() {
    start_order "$1" '"seconds": 6'
    wait_until 20 "the API pays $1" grep -x "$1" "$home/ledger/orders"
}

retry_order() { proxy=$public retry "$1"; }

expect_ledger() { expect "the ledger" "$(printf '%s\n' "${paid_orders[@]}" | sort)" "$(sort "$home/ledger/orders")"; }

# Expects one more execution of the payment that a guide's `pay` sends.
count_readers_order() { paid_orders+=("$(enter 'echo "$KEY"')"); }

# Retries the test payment of "Operate with Docker".
expect_replays() {
    follow "$operations" 'Check that it works'
    expect_ledger
}

# ---- Deploy with Docker

# Follows steps 1 and 2, as if the release's image had been pulled. `readme` builds the image instead.
create_configuration() {
    quietly enter "$(printed "$guide" IMAGE=)"
    quietly enter 'docker tag oncegate "$IMAGE"'
    follow "$guide" 'Create the configuration'
}

# change_nginx_address FILE: adds the printed `upstream` block, and applies the printed diff to every `proxy_pass`.
change_nginx_address() {
    local old new
    { read -r old && read -r new; } < <(printed "$proxies_page" +proxy_pass | sed 's/^.//; s/;$//')

    replace "$1" 'http {' "http { $(printed "$proxies_page" 'upstream oncegate')"
    quietly enter "sed -i 's|$old|$new|' $1"
}

nginx_headers() { printed "$proxies_page" proxy_connect_timeout; }

point_nginx_at_oncegate() {
    change_nginx_address nginx.conf
    replace nginx.conf 'X-User "";' "X-User \"\"; $(nginx_headers | grep -vE 'Host|Proto')"
    replace nginx.conf 'Connection upgrade;' "Connection upgrade; $(nginx_headers)"
}

# run_for_proxy SERVICE TEXT: runs the line of "Test and apply the edit" that contains TEXT.
run_for_proxy() { enter "$(printed "$proxies_page" "$2" | grep -F -- "$2" | sed "s/ proxy/ $1/")"; }

# apply_edit SERVICE [TEXT]: tests the proxy's file with the line that contains TEXT, and replaces the container. The
# visitor pauses only for that replacement.
apply_edit() {
    [[ -z ${2:-} ]] || quietly run_for_proxy "$1" "$2"

    stop_visitor
    quietly run_for_proxy "$1" --force-recreate
    wait_until 10 "the site serves again" get "$visited_page"
    start_visitor "$visited_page"
}

started_beside() {
    open_terminal
    included=$home/shop-oncegate
    config=$included/config/oncegate.toml

    create_shop
    wait_until 60 "the shop serves" serves 1
    sql "CREATE TABLE customers AS SELECT 'alice'"
    quietly docker exec "$(container redis)" redis-cli set cart full
    their_start_times=$(start_times db redis)
    api_start_time=$(start_times api)
    survey_before 'alice /socket 101 hello' 'alice /v1/health GET /health None'

    start_visitor "$public/status"
    create_configuration
    edit "$config" $'-api:9000\n+api:8000'
    append "$shop/.env" COMPOSE_FILE=compose.yaml:compose.override.yaml:compose.production.yaml
    follow "$guide" 'Start oncegate'
}

# Unlike the guide's `up --wait`, this does not wait ten seconds for Docker's health check.
restart_oncegate() {
    quietly enter 'docker compose restart oncegate'
    wait_until_ready
}

# correct DIFF: applies an edit of the configuration, and clears the report.
correct() {
    edit "$config" "$1"
    restart_oncegate
}

# expect_finding TEXT: the private payment must succeed, and the report must show TEXT instead of the guide's line.
expect_finding() {
    expect_failure 1 "$1" follow "$guide" 'Test privately'
    count_readers_order
    expect_ledger
}

# The shop names its user at /account, in the field user_id.
mistakes_shown() {
    expect_failure 1 'check upstream.url' follow "$guide" 'Test privately'

    correct $'-api:8000\n+api:9000'
    expect_finding 'gets a 404 for `GET /me`'

    correct $'-GET /me\n+GET /account'
    expect_finding 'correct `forward_auth.identity`'

    correct $'-json:/id\n+json:/user_id\n@@\n-"/api/payments"\n+"/payments"'
    expect_finding 'no request has matched `create-payment`'

    correct $'-"/payments"\n+"/api/payments"'
    expect "a payment with an API key" 201 "$(status_at http://127.0.0.1:9181/api/payments -H 'X-API-Key: live' \
        -H 'Idempotency-Key: api-key' -d '{"order_id": "api-key"}')"
    paid_orders+=(api-key)
    follow_console "$ docker compose exec oncegate oncegate report
        would have refused 1 of 1" ''
    restart_oncegate
}

expect_clean_doctor() {
    local output
    output=$(oncegate doctor 2>&1) || fail "$title: doctor failed: $output"
    expect "the lines of doctor" ok "$(sed 's/^ok.*/ok/' <<<"$output" | sort -u)"
}

adopted() {
    expect_clean_doctor
    follow "$guide" 'Test privately'
    count_readers_order

    # A valid configuration must not pass if it lacks the edit.
    expect_failure 1 'test is successful' run_for_proxy proxy 'nginx -T'

    point_nginx_at_oncegate
    replace nginx.conf 'mirror /audit;' 'mirror /audit; proxy_pass http://api:9000;'
    expect_failure 1 duplicate run_for_proxy proxy 'nginx -T'
    replace nginx.conf ' proxy_pass http://api:9000;' ''

    apply_edit proxy 'nginx -T'
    quietly enter 'git add --all && git commit -m "Use oncegate"'
    follow "$guide" 'Enforce'
    follow "$guide" 'Check that it works'
    count_readers_order
    expect_ledger
    expect_clean_doctor

    stop_visitor
    quietly serves 1
    expect "when the API started" "$api_start_time" "$(start_times api)"
    expect_their_data
}

# If a name has several addresses, nginx avoids one for ten seconds after a failure. oncegate listens only on IPv4.
one_request_failed() {
    local address
    address=$(field '{{.NetworkSettings.Networks.shop_default.GlobalIPv6Address}}' "$(container oncegate)")
    [[ $address == *:* ]] || fail "$title: oncegate has no IPv6 address"

    expect "a response whose header is too large for nginx" 502 "$(status_at "$public/health?large-header")"
    expect "the next response" 200 "$(status_at "$public/health")"
}

secrets_stay_private() {
    expect_no_output "secrets that every user can read" find "$included"/{.env,config/*.key} -perm -o=r
    expect "the keys' owners" "$reader:65532" "$(stat -c %u:%g "$included"/config/*.key | sort -u)"
}

# run_cron_line WORD: runs the guide's cron line whose command begins with WORD.
run_cron_line() { as_reader sh -c "$(printed "$guide" "* $1" | cut -d ' ' -f 6-)" </dev/null 2>&1; }

run_cron_lines() { run_cron_line report && run_cron_line curl; }

cron_reports() { [[ $(run_cron_line report) == *"$1"* ]]; }

cron_lines() {
    expect_no_output "the output without a problem" run_cron_lines

    stop oncegate-redis -t 0
    wait_until 30 "cron reports the store" cron_reports store
    start oncegate-redis
    wait_until_ready
}

checked_out() {
    check_out HEAD~
    reload_nginx proxy
    wait_until 30 "cron reports the proxy" prints 'Payments do not reach oncegate' run_cron_line curl
    expect_failure 1 '201 Created' follow_console "$(printed "$guide" replayed)" ''
    count_readers_order

    check_out -
    reload_nginx proxy
    restart_oncegate
    wait_until 30 "cron is silent" prints '' run_cron_lines
    follow_console "$ pay $public/api/payments
        Idempotency-Status: replayed" ''
}

# ---- Operate with Docker

new_shell() {
    start_shell
    quietly enter 'cd ~/shop'
    follow "$operations" 'Make a test payment'
    count_readers_order
    expect_replays
}

failed_pull() {
    local before
    before=$(start_times api oncegate proxy)
    edit compose.yaml $'-build: .\n+image: localhost:1/missing'

    expect_failure 1 localhost:1 follow "$operations" 'Deploy your API'
    expect "when the site started" "$before" "$(start_times api oncegate proxy)"
    start_order after-failed-pull
    expect "a payment" "201 executed after-failed-pull" "$(response_to after-failed-pull)"

    edit compose.yaml $'-image: localhost:1/missing\n+build: .'
    expect_ledger
}

# expect_refused_deploy TEXT: the deploy commands of both guides must fail, and print TEXT.
expect_refused_deploy() {
    local page
    for page in "$guide" "$operations"; do
        expect_failure 1 "$1" enter "($(printed "$page" '-T oncegate doctor'))"
    done
}

deployed_with_a_typo() {
    local before
    before=$(start_times api oncegate proxy)
    replace app.py 'VERSION = 1' 'VERSION = 0'

    replace "$config" key.required key.requierd
    expect_refused_deploy requierd
    replace "$config" key.requierd key.required

    # This file is valid, so `check` accepts it, but oncegate would not start with it.
    edit "$config" $'-json:/user_id\n+json:/other'
    expect_refused_deploy 'fail  store configuration'
    edit "$config" $'-json:/other\n+json:/user_id'

    expect "when the site started" "$before" "$(start_times api oncegate proxy)"
    quietly serves 1
    replace app.py 'VERSION = 0' 'VERSION = 1'

    # An API that cannot be reached must not block the deploy that repairs it.
    replace "$config" api:9000 api:8000
    quietly enter "($(printed "$guide" '-T oncegate doctor'))"
    replace "$config" api:8000 api:9000
}

reloaded_with_a_wrong_port() {
    replace "$config" api:9000 api:8000
    expect_failure 1 upstream.url follow "$operations" 'Change the routes'
    quietly serves 1
    replace "$config" api:8000 api:9000
}

# Payments overlap throughout the deploy, so some are running whenever a service stops.
gunicorn_deployed() {
    local deploy orders=() order
    edit app.py $'-VERSION = 1\n+VERSION = 2'

    follow "$operations" 'Deploy your API' &
    deploy=$!
    while kill -0 "$deploy" 2>/dev/null; do
        orders+=("deploy-${#orders[@]}")
        start_order "${orders[-1]}" '"seconds": 4'
        sleep 1
    done
    wait "$deploy"
    wait_until 30 "the new version serves" serves 2
    wait_until_ready

    # A payment that found the port closed executes now.
    for order in "${orders[@]}"; do quietly response_to "$order"; done
    expect "successful retries" "${#orders[@]}" \
        "$(for order in "${orders[@]}"; do retry_order "$order" & done | grep -cE '^201 (executed|replayed) ')"
    expect_replays
}

upgraded() {
    local old_image before
    old_image=$(field '{{.Image}}' "$(container oncegate)")
    before=$(start_times oncegate)
    quietly build -t registry.example/oncegate:0.2.0 "$folder/clone"

    # Only doctor finds this mistake, with which the new container would not start.
    edit "$config" $'-json:/user_id\n+json:/other'
    expect_failure 1 'fail  store configuration' follow "$operations" 'Upgrade oncegate'
    expect "when oncegate started, after doctor has failed" "$before" "$(start_times oncegate)"

    edit "$config" $'-json:/other\n+json:/user_id'
    quietly enter "$(printed "$operations" '--no-deps oncegate doctor')"
    expect_change "oncegate's image" "$old_image" "$(field '{{.Image}}' "$(container oncegate)")"
    expect_replays
    follow "$operations" 'Change the routes'
}

password_rotated() {
    local old_password
    old_password=$(cut -d = -f 2 "$included/.env")

    start_slow_order new-password
    follow "$operations" "Rotate Redis's password"
    expect_replays
    expect "the running payment's retry" "201 replayed new-password" "$(retry_order new-password)"
    expect "the old password" WRONGPASS "$(redis_cli auth "$old_password" | cut -d ' ' -f 1)"
}

key_rotated() {
    local restart
    restart=$(printed "$operations" 'restart oncegate')
    follow "$operations" 'Rotate the encryption key'
    expect_replays
    start_order new-key
    expect "a payment" "201 executed new-key" "$(response_to new-key)"

    # Without the old key, only that payment can be decrypted.
    edit "$config" $'-, "${file:oncegate.key}"]\n+,]'
    quietly enter "$restart"
    wait_until 30 "the new payment is replayed" prints "201 replayed new-key" retry_order new-key
    expect "an earlier payment" "409 unknown outcome-unknown" "$(retry_order new-password)"

    edit "$config" $'-,]\n+, "${file:oncegate.key}"]'
    expect_failure 1 'NOT applied until a restart' follow_console "$(printed "$operations" replayed)" ''
    quietly enter "$restart"
    expect_replays
}

stopped_and_started() {
    local page=$repository/docs/guides/start-and-stop.md address
    address=$(address_of "$(container oncegate)" shop_default)
    start_slow_order stopped
    quietly enter "$(printed "$page" 'compose stop' | head -n 1)"
    expect "the running payment" "201 executed stopped" "$(response_to stopped)"
    cron_reports 'not running' || fail "cron does not report that oncegate has stopped"
    quietly enter "$(printed "$page" 'compose run')"

    # Another container takes oncegate's address, so nginx must look up the new one.
    quietly docker run --detach --name other --network shop_default "$(name_of python)" sleep 300
    quietly enter "$(printed "$page" 'compose stop')"
    expect_change "oncegate's address" "$address" "$(address_of "$(container oncegate)" shop_default)"
    expect_replays
    quietly docker rm --force other
}

# A reboot stops the engine, which signals all containers at once.
rebooted() {
    local order
    for order in reboot-{1..5}; do start_order "$order" '"seconds": 1'; done
    wait_until 20 "the API pays" prints 5 grep -c reboot "$home/ledger/orders"

    stop_engine
    start_engine
    chgrp "$reader" "$folder/socket"
    wait_until 60 "the shop serves" serves 2
    their_start_times=$(start_times db redis)

    expect_replays
    for order in reboot-{1..5}; do
        expect "a retry" "201 replayed $order" "$(retry_order "$order")"
    done
}

steps_repeated() {
    cp -R "$included" "$folder/before"
    expect_failure 1 'not empty' create_configuration
    expect_failure 1 new.key enter "$(printed "$operations" 'set -C')"

    quietly diff -r "$folder/before" "$included"
    secrets_stay_private
}

removed() {
    local id
    start_visitor "$public/status"
    start_order lost '"drop_response": true'
    expect "a payment" "502 unknown outcome-unknown" "$(response_to lost)"

    start_slow_order last
    quietly enter 'git checkout HEAD~ nginx.conf'
    reload_nginx proxy
    expect "the running payment" "201 executed last" "$(response_to last)"

    expect_failure 1 '"lost"' follow "$operations" 'Resolve the unknown outcomes'
    id=$(grep -oE '^[0-9a-f]{8,}' "$home/output")
    quietly oncegate keys resolve "$id" --executed --status 201 --body '{"id": "lost"}' --reason 'It is in the ledger'
    follow "$operations" 'Resolve the unknown outcomes'

    quietly enter 'sed -i /COMPOSE_FILE/d .env'
    follow "$operations" 'Remove the containers'
    stop_visitor
    expect_no_output "oncegate's container" container oncegate
    expect_no_output "the container of its Redis" container oncegate-redis

    start_order unprotected
    expect "a payment without oncegate" "201  unprotected" "$(response_to unprotected)"
    expect_ledger
    expect_their_data

    # This fails unless the volume has remained.
    quietly docker volume rm shop_oncegate-redis
    rm -r "$included"
}

# ---- Records that exist already

# Makes a payment through an oncegate that runs on the host, with the embedded store.
pay_through_old_oncegate() {
    quietly enter 'oncegate init ~/old-oncegate && cd ~/old-oncegate'
    quietly enter "sed -i 's|:9000|:8000|; s|\"shadow|\"enforce|; s|/me|/account|; s|:/id|:/user_id|' oncegate.toml"
    quietly enter 'ONCEGATE_LISTEN=127.0.0.1:8081 oncegate run >log 2>&1 &'
    wait_until 30 "the old oncegate is ready" get "$admin/readyz"

    public=http://127.0.0.1:8081 start_order before-move
    expect "the payment" "201 executed before-move" "$(response_to before-move)"
}

moved_in() {
    local copy move
    copy=$(printed "$guide" 'OLD=')
    move=$(printed "$guide" 'oncegate migrate')
    pay_through_old_oncegate

    create_configuration
    expect_failure 2 'No such file' enter "${copy/old-oncegate/misspelt}"
    quietly enter "$copy"
    edit "$config" $'-127.0.0.1:8000\n+api:9000'
    expect_failure 1 'not empty' enter "$copy"
    secrets_stay_private

    # This time the override file has the line, and no variable is set.
    quietly enter 'cat ~/shop/compose.production.yaml >>~/shop/compose.override.yaml'
    quietly enter "$(printed "$guide" '--no-deps oncegate doctor')"
    expect_failure 73 'in use' enter "$move"
    expect_no_output "oncegate's container after a failed move" container oncegate

    quietly enter 'kill $!; wait $!'
    quietly enter "$move"
    wait_until_ready
    point_nginx_at_oncegate
    reload_nginx proxy
    wait_until 30 "cron is silent" prints '' run_cron_lines
    expect "the retry" "201 replayed before-move" "$(retry_order before-move)"
    expect_ledger
}

restored() {
    local backup restore volume
    backup=$(printed "$operations" 'BACKUP=')
    restore=$(printed "$operations" appendonly.aof)
    expect_failure 1 '' enter "BACKUP=~/misspelt; $restore"

    quietly enter "$backup"
    expect_no_output "cron after the backup" run_cron_lines
    start_order after-backup
    expect "a payment" "201 executed after-backup" "$(response_to after-backup)"

    quietly enter "$restore"
    wait_until 30 "a retry is replayed" prints "201 replayed before-move" retry_order before-move
    crash oncegate-redis
    wait_until 30 "it is replayed after a restart" prints "201 replayed before-move" retry_order before-move
    expect "restored records" 1 "$(oncegate keys list | grep -c create-payment)"

    start_order after-restore
    expect "a payment" "201 executed after-restore" "$(response_to after-restore)"
    quietly enter "$backup"
    quietly enter "$restore"
    wait_until 30 "the second backup has it" prints "201 replayed after-restore" retry_order after-restore
    expect_ledger

    volume=$(docker volume inspect -f '{{.Mountpoint}}' shop_oncegate-redis)
    expect "old stores" 2 "$(find "$volume"/replaced-* -name '*.manifest' | wc -l)"
}
