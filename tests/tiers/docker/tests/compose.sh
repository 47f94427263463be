# shellcheck shell=bash disable=SC2154
# Starts each Compose file, and tests what it runs.

# in_project COMMAND...: runs COMMAND in the directory $project.
in_project() (cd -- "$project" && "$@")
compose() { in_project docker compose "$@"; }

# operate TEXT: runs the commands of "Operate with Docker" that contain TEXT.
operate() { quietly in_project run_printed "$operations" "$1"; }

# container SERVICE: prints the ID of the service's container. Only one project exists at a time.
container() { docker ps --all --quiet --filter "label=com.docker.compose.service=$1"; }

oncegate() { docker exec "$(container oncegate)" oncegate "$@"; }
redis_cli() { docker exec "$(container "${redis_service:-oncegate-redis}")" redis-cli "$@"; }
record_keys() { redis_cli --scan | grep -E '^oncegate:.*:[0-9a-f]{64}$'; }

# services_on NETWORK
services_on() { docker ps --filter "network=$1" --format '{{.Label "com.docker.compose.service"}}' | sort | xargs; }

# expect_store_network NETWORK STORE_SERVICE
expect_store_network() {
    expect "the store's network" "oncegate $2" "$(services_on "$1")"
    expect "whether that is internal" true "$(docker network inspect -f '{{.Internal}}' "$1")"
}

# expect_networks EXAMPLE_PROJECT STORE_SERVICE
expect_networks() {
    expect "the default network" api "$(services_on "$1_default")"
    expect "the API's network" "api oncegate" "$(services_on "$1_api")"
    expect_store_network "$1_store" "$2"
}

expect_durable_redis() {
    local setting
    for setting in appendonly=yes appendfsync=always maxmemory-policy=noeviction save=; do
        expect "a setting of Redis" "$setting" "$(redis_cli config get "${setting%=*}" | paste -sd =)"
    done
}

postgres_steps() {
    local project=$folder/clone/docker steps
    steps="$(sed -n 's/^#   //p' docker/compose.postgres.yaml) --detach"
    quietly in_project bash -ec "$steps"
    wait_for_proxy
    expect_networks oncegate-postgres postgres
    expect_one_execution

    quietly in_project bash -ec "$steps"
    expect "passwords and keys" 4 "$(wc -l <"$project/.env")"
    expect "the mode of .env" 600 "$(stat -c %a "$project/.env")"
    quietly in_project git check-ignore .env
}

start_oncegate() {
    quietly compose up --detach --no-deps api oncegate
    wait_for_proxy
}

# run_in_postgres TEXT: runs the backup guide's block that contains TEXT, with its prefix for Compose.
run_in_postgres() {
    local prefix commands
    prefix=$(quoted "$backup_page" 'compose exec')
    commands=$(printed "$backup_page" "$1" | sed -E "s/pg_|createdb|psql/${prefix/SERVICE/postgres} &/g")
    HOME=$folder in_project bash -ec "$commands" </dev/null
}

# backup_with FILE: prints the folder of the backup that has this file.
backup_with() { dirname "$folder"/oncegate-backup-*/"$1"; }

# Continues in the project of postgres_steps.
postgres_restored() {
    local project=$folder/clone/docker
    local -x COMPOSE_FILE=compose.postgres.yaml
    quietly run_in_postgres pg_dump
    expect "a later payment" "201 executed pay_2" "$(pay later '{"amount": 2}')"

    quietly compose stop oncegate
    BACKUP=$(backup_with oncegate.dump) quietly run_in_postgres pg_restore
    start_oncegate
    expect "the retry" "201 replayed pay_1" "$(pay first '{"amount": 1}')"
    expect "restored records" 1 "$(oncegate keys list | grep -c create-payment)"

    local old
    old=$(compose exec -T postgres psql --list </dev/null | grep -o 'replaced_[0-9_]*')
    expect "records in the old database" 2 \
        "$(compose exec -T postgres psql "$old" -At </dev/null \
            -c "SELECT count(*) FROM oncegate.records WHERE namespace = 'oncegate'")"
    expect "executions" 2 "$(payment_count)"
    quietly compose down
}

# in_volume COMMAND...: runs COMMAND in the embedded store's folder, which it finds as the backup guide does.
in_volume() {
    local inspect project
    inspect=$(quoted "$backup_page" 'volume inspect') || return
    project=$(bash -c "${inspect/VOLUME/oncegate_token}") && in_project "$@"
}

embedded_restored() {
    local project=$folder/clone/docker
    local -x COMPOSE_FILE=compose.yaml:$folder/store.yaml
    echo 'services: {oncegate: {environment: [ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db]}}' \
        >"$folder/store.yaml"
    start_oncegate
    expect_one_execution

    quietly compose stop oncegate
    HOME=$folder quietly in_volume run_printed "$backup_page" 'cp oncegate.db'
    quietly compose rm --force oncegate
    quietly docker volume rm oncegate_token

    quietly in_project bash -c "$(quoted "$backup_page" --no-start)"
    BACKUP=$(backup_with oncegate.db) quietly in_volume run_printed "$backup_page" OLD=replaced
    quietly in_volume bash -c "$(quoted "$backup_page" chown)"

    start_oncegate
    expect "the retry" "201 replayed pay_1" "$(pay first '{"amount": 1}')"
    expect "executions" 1 "$(payment_count)"
    quietly compose down --volumes
}

trial_steps() {
    local project=$folder/clone/docker redis_service=redis
    quietly compose up --detach
    wait_for_proxy

    expect_networks oncegate redis
    expect_durable_redis
    expect_one_execution
    expect "readable responses in Redis" 1 "$(redis_cli get "$(record_keys)" | grep -ca pay_1)"
    quietly compose down
}

included_folder() {
    project=$folder/production
    create_project "$project"
    quietly compose up --detach
    wait_for_proxy

    expect_store_network production_oncegate-store oncegate-redis
    expect_durable_redis
    expect_one_execution
    expect_console "$(oncegate token)"
    quietly oncegate doctor
    expect "records in Redis" 1 "$(record_keys | wc -l)"
    expect "readable responses in Redis" 0 "$(redis_cli get "$(record_keys)" | grep -ca pay_1)"

    local service
    for service in oncegate oncegate-redis; do
        expect "the log limits of $service" "map[max-file:5 max-size:20m]" \
            "$(field '{{.HostConfig.LogConfig.Config}}' "$(container "$service")")"
    done
}

unprivileged() {
    local process
    process=/proc/$(docker top "$(container oncegate)" -o pid,args |
        awk '$2 == "/oncegate" && $3 == "run" { print $1 }')
    [[ $(awk '/^NSpid:/ {print $NF}' "$process/status") != 1 ]] || fail "oncegate is PID 1, which can miss a signal"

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

# connects NETWORK ADDRESS PORT: prints whether a new container on NETWORK can connect, as `True` or `False`.
connects() {
    docker run --rm --network "$1" "$(name_of python)" \
        python3 -c "import socket; socket.setdefaulttimeout(3); print(socket.socket().connect_ex(('$2', $3)) == 0)"
}

isolated() {
    local api redis
    api=$(address_of "$(container api)" production_default)
    expect "whether its own network reaches the API" True "$(connects production_default "$api" 9000)"
    expect "whether another network reaches the API" False "$(connects bridge "$api" 9000)"

    redis=$(address_of "$(container oncegate-redis)" production_oncegate-store)
    expect "whether the API reaches Redis" False "$(connects "container:$(container api)" "$redis" 6379)"
    expect "Redis without the password" "NOAUTH Authentication required." \
        "$(docker run --rm --network production_oncegate-store "$(name_of redis)" redis-cli -h "$redis" ping)"
}

has_logged() { docker logs "$(container oncegate)" 2>&1 | grep -F -- "$1"; }

trusted_proxy() {
    expect "a request without a key" 400 "$(status_at "$proxy/api/payments" -d '{}' -H 'X-Forwarded-For: 203.0.113.7')"
    wait_until 20 "the log names the client" has_logged '"client":"203.0.113.7'
}

down_and_up() {
    local token
    token=$(oncegate token)

    quietly compose down --timeout 2
    quietly compose up --detach
    wait_for_proxy

    expect_console "$token"
    expect "a retry" "201 replayed pay_1" "$(pay first '{"amount": 1}')"
}
