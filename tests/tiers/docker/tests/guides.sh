# shellcheck shell=bash disable=SC2034,SC2154
# Takes the running project in ../shop through both Docker guides, as a reader who has finished the tutorial.

tutorial=$repository/docs/tutorial.md
public=https://api.example

# ---- The team's project

create_shop() {
    shop=$home/shop
    cp -R tests/tiers/docker/shop "$shop"
    cp -RL /usr/lib/python3/dist-packages/{gunicorn,pkg_resources} "$shop"
    echo REDIS_PASSWORD=theirs >"$shop/.env"
    # The last line has no line break, so a careless addition would be joined to it.
    printf .git >"$shop/.dockerignore"

    mkdir "$home/ledger" "$home/tls"
    quietly openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api.example \
        -keyout "$home/tls/key.pem" -out "$home/tls/certificate.pem"
    printf '%s\n' 'resolve api.example:443:127.0.0.1' "cacert $home/tls/certificate.pem" >"$home/.curlrc"
    export CURL_HOME=$home

    chown -R "$reader:$reader" "$shop" "$home/.curlrc" "$home/tls"
    quietly enter '(cd ~/shop && git init && git add --all && docker compose up --detach)'
}

sql() { docker exec "$(container db)" psql --quiet --tuples-only --no-align --command "$1"; }

# serves VERSION: succeeds if that version of the API answers in public, sees HTTPS, and reaches its db and redis.
serves() { prints "{\"version\": $1, \"scheme\": \"https\"}" get "$public/status"; }

# start_times SERVICE...
start_times() {
    local service
    for service; do field '{{.State.StartedAt}}' "$(container "$service")"; done
}

expect_their_data() {
    expect "when their db and redis started" "$their_start_times" "$(start_times db redis)"
    expect "their row" alice "$(sql 'TABLE customers')"
    expect "the keys in their Redis" cart "$(docker exec "$(container redis)" redis-cli keys '*')"
    quietly enter 'git diff --exit-code .env compose.override.yaml'
}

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

# Retries the guide's payment, and both payments that the tutorial has protected.
expect_replays() {
    follow "$operations" 'Check that it works'
    follow_console "$ ~/oncegate-tutorial/pay alice \$FIRST_KEY A-2
        Idempotency-Status: replayed … pay_3" ''
    follow_console "$ ~/oncegate-tutorial/pay alice $drill_key A-3
        Idempotency-Status: replayed … pay_4" ''
    expect_ledger
}

# ---- Deploy with Docker

tutorial_and_shop() {
    open_terminal
    create_shop
    wait_until 60 "the shop serves" serves 1
    sql "CREATE TABLE customers AS SELECT 'alice'"
    quietly docker exec "$(container redis)" redis-cli set cart full
    their_start_times=$(start_times db redis)

    quietly enter "$(printed "$tutorial" 'mkdir ~/oncegate-tutorial')"
    local step
    for step in 2 3 4 5 6; do
        follow "$tutorial" "# $step."
        wait_for_proxy
    done
    expect "the tutorial's payments" 4 "$(payment_count)"
    drill_key=$(enter 'oncegate keys list --search A-3' | grep -oP 'key="\K[^"]+')
}

# `readme` runs step 1.
adopted() {
    local before
    before=$(start_times api proxy)
    follow "$guide" 'Copy the folder'
    follow "$guide" 'Include the folder'
    follow "$guide" 'Copy your records'
    expect "when the site started, before it is switched" "$before" "$(start_times api proxy)"

    follow "$guide" 'Send traffic through oncegate'
    wait_until 30 "the shop serves" serves 1
    wait_until_ready
    follow "$guide" 'Check that it works'
    paid_orders=(DOCKER-1)
    expect_ledger

    expect_their_data
    expect "their network" "api db proxy redis" "$(services_on shop_default)"
    expect "the API's network" "api oncegate" "$(services_on shop_oncegate-api)"
    expect "the API's ports" "" "$(docker port "$(container api)")"
}

tutorial_records() {
    expect_replays
    # These are A-1 from shadow mode, A-2, A-3 and DOCKER-1.
    expect "records" 4 "$(record_keys | wc -l)"

    expect "the warnings of doctor" "" "$(oncegate doctor 2>&1 | grep -E '^(warn|fail|error)')"
    expect "warnings in the log" "" "$(docker logs "$(container oncegate)" 2>&1 | grep -iE 'warn|"level":"error')"
}

secrets_stay_private() {
    expect "oncegate's files in the API's image" "" \
        "$(docker cp "$(container api):/app" - | tar -t | grep oncegate)"
    expect "the files that Git would add" \
        "$(echo oncegate/{.gitignore,config/{.gitkeep,oncegate.toml},services.yaml})" \
        "$(enter 'git ls-files --others --exclude-standard' | xargs)"
    expect "secrets that every user can read" "" "$(find "$shop"/oncegate/{.env,config/*.key} -perm -o=r)"
}

proxy_names_the_api() {
    edit nginx.conf $'-oncegate:8080\n+api:9000'
    quietly enter 'docker compose restart proxy'
    wait_until 30 "the shop serves" serves 1

    expect_failure 1 '201 Created' follow_console "$(printed "$guide" '$ pay_in_public')" ''
    paid_orders+=(DOCKER-1)

    edit nginx.conf $'-api:9000\n+oncegate:8080'
    quietly enter 'docker compose restart proxy'
    expect_replays
}

run_cron_line() { as_reader sh -c "$(printed "$guide" '* * *' | cut -d ' ' -f 6-)" </dev/null 2>&1; }

cron_reports() { [[ $(run_cron_line) == *"$1"* ]]; }

cron_line() {
    expect "the output without a problem" "" "$(run_cron_line)"

    stop oncegate-redis
    wait_until 30 "the line reports the store" cron_reports store
    start oncegate-redis
    wait_until_ready
}

# ---- Operate with Docker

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

# Payments overlap throughout the deploy, so some are running whenever a service stops.
gunicorn_deployed() {
    local deploy orders=() order
    edit app.py $'-VERSION = 1\n+VERSION = 2'

    follow "$operations" 'Deploy your API' &
    deploy=$!
    while kill -0 "$deploy" 2>/dev/null; do
        orders+=("deploy-${#orders[@]}")
        start_order "${orders[-1]}" '"seconds": 3'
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
    local old_image before config=oncegate/config/oncegate.toml
    old_image=$(field '{{.Image}}' "$(container oncegate)")
    before=$(start_times oncegate)

    # Only doctor finds this mistake, with which the new container would not start.
    edit "$config" $'-json:/id\n+json:/other'
    expect_failure 1 'fail  store configuration' follow "$operations" 'Upgrade oncegate'
    expect "when oncegate started, after doctor has failed" "$before" "$(start_times oncegate)"

    edit "$config" $'-json:/other\n+json:/id'
    quietly enter "$(printed "$operations" 'oncegate doctor')"
    [[ $(field '{{.Image}}' "$(container oncegate)") != "$old_image" ]] || fail "the old image still runs"
    expect_replays
    follow "$operations" 'Change the routes'
}

password_rotated() {
    local old_password
    old_password=$(cut -d = -f 2 "$shop/oncegate/.env")

    start_slow_order new-password
    follow "$operations" "Rotate Redis's password"
    expect_replays
    expect "the running payment's retry" "201 replayed new-password" "$(retry_order new-password)"
    expect "the old password" WRONGPASS "$(redis_cli auth "$old_password" | cut -d ' ' -f 1)"
}

key_rotated() {
    local config=oncegate/config/oncegate.toml restart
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
    quietly enter "$restart"
    expect_replays
}

steps_repeated() {
    cp -R "$shop/oncegate" "$folder/before"
    # Some versions of `cp -n` fail when they skip a file.
    enter "$(printed "$guide" 'cp -Rn')" >/dev/null || true
    expect_failure 1 new.key enter "$(printed "$operations" 'set -C')"

    quietly diff -r "$folder/before" "$shop/oncegate"
    secrets_stay_private
}

removed() {
    local id
    start_order lost '"drop_response": true'
    expect "a payment" "502 unknown outcome-unknown" "$(response_to lost)"
    expect_failure 1 '"lost"' follow "$operations" 'Resolve the unknown outcomes'

    id=$(grep -oE '^[0-9a-f]{8,}' "$home/output")
    quietly oncegate keys resolve "$id" --executed --status 201 --body '{"id": "lost"}' --reason 'It is in the ledger'
    follow "$operations" 'Resolve the unknown outcomes'

    start_slow_order last
    quietly enter "$(printed "$operations" 'stop oncegate')"
    expect "the running payment" "201 executed last" "$(response_to last)"
    cron_reports 'not running' || fail "the cron line does not report that oncegate has stopped"

    quietly enter 'git checkout compose.yaml nginx.conf'
    quietly enter "$(printed "$operations" remove-orphans)"
    wait_until 30 "the shop serves" serves 2
    expect "oncegate's containers" "" "$(container oncegate && container oncegate-redis)"
    quietly docker volume inspect shop_oncegate-redis

    start_order unprotected
    expect "a payment without oncegate" "201  unprotected" "$(response_to unprotected)"
    expect_ledger
    expect_their_data
    quietly enter 'docker compose down'
}
