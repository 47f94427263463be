# shellcheck shell=bash disable=SC2034,SC2154
# The functions that `run` and `readme` share. Both set $folder to a temporary directory.

source tests/shared/checks.sh

guide=$repository/docs/guides/docker.md
operations=$repository/docs/guides/docker-operations.md
proxies_page=$repository/docs/guides/docker-proxies.md
backup_page=$repository/docs/guides/backup.md
containers_page=$repository/docker/README.md
proxy=http://127.0.0.1:8080
admin=http://127.0.0.1:9180

# ---- Assertions

# quietly COMMAND...: COMMAND must succeed. Its output is shown only if it does not.
quietly() { "$@" >"$folder/quiet.log" 2>&1 || fail "$*: $(tail -n 200 "$folder/quiet.log")"; }

# prints TEXT COMMAND...: succeeds if COMMAND does, and TEXT is its output.
prints() {
    local output
    output=$("${@:2}") && [[ $output == "$1" ]]
}

# ---- Requests

# pay KEY BODY [CREDENTIAL]: sends a payment and prints the status, the Idempotency-Status header, and the payment ID
# or problem type. Example: `201 executed pay_1`.
pay() {
    local request=(-H "Idempotency-Key: $1" -H 'Host: api.test' -H "Authorization:${3- Bearer alice}" -d "$2")
    local response detail
    if ! response=$(curl -s --max-time 50 -w '\n%{http_code} %header{idempotency-status}' "${request[@]}" \
        "$proxy/api/payments"); then
        echo "no response"
        return
    fi

    detail=$(sed -nE 's/.*("id": *"|"type": *"urn:oncegate:problem:)([^"]*)".*/\2/p' <<<"$response")
    echo "${response##*$'\n'} $detail"
}

# start_payment KEY BODY: sends a payment in the background.
start_payment() {
    echo "$2" >"$folder/$1.body"
    pay "$1" "$2" >"$folder/$1.response" &
}

# response_to KEY: waits for the payment from start_payment, and prints what `pay` does.
response_to() {
    wait_until 60 "the payment $1 ends" test -s "$folder/$1.response"
    cat "$folder/$1.response"
}

# retry KEY: sends the payment from start_payment again.
retry() { pay "$1" "$(<"$folder/$1.body")"; }

get() { curl -sSf --max-time 5 "$@"; }
status_at() { curl -sS --max-time 10 -o /dev/null -w '%{http_code}' "$@"; }
api_serves() { get "$proxy/api/payments"; }
payment_count() { api_serves | grep -oP '"count": \K[0-9]+'; }

# metric NAME: prints the sum of the metric's samples.
metric() { get "$admin/metrics" | awk -F '[{ ]' -v name="$1" '$1 == name { sum += $NF } END { print sum }'; }

wait_for_proxy() {
    wait_until 120 "the proxy is ready" get "$admin/readyz"
    wait_until 60 "the API serves" api_serves
}

# Sends an API its first payment, and a retry.
expect_one_execution() {
    expect "the payment" "201 executed pay_1" "$(pay first '{"amount": 1}')"
    expect "the retry" "201 replayed pay_1" "$(pay first '{"amount": 1}')"
    expect "executions" 1 "$(payment_count)"
}

# expect_console TOKEN
expect_console() {
    expect "the console" 200 "$(status_at "$admin/" --location)"
    expect "data without the token" 401 "$(status_at "$admin/overview")"
    expect "data with the token" 200 "$(status_at "$admin/overview" -H "Authorization: Bearer $1")"
}

# ---- A visitor

# start_visitor URL: keeps loading the page in the background, until stop_visitor.
start_visitor() {
    visited_page=$1
    : >"$folder/visits"
    while :; do
        status_at "$1" -w '%{http_code}\n' || true
        sleep 0.2
    done >>"$folder/visits" 2>&1 &
    visitor=$!
    wait_for_visit
}

# Fails unless every visit has succeeded.
stop_visitor() {
    wait_for_visit
    kill "$visitor"
    expect "what the visitor got" 200 "$(sort -u "$folder/visits")"
}

visit_count() { wc -l <"$folder/visits"; }
has_more_visits_than() { (($(visit_count) > $1)); }
wait_for_visit() { wait_until 20 "the visitor loads the page" has_more_visits_than "$(visit_count)"; }

# ---- The documentation's commands

# not_documented MESSAGE: fails the current test. Bash ignores the status of a command substitution in an argument, so
# the message also goes to a file, which `check` reads.
not_documented() {
    echo "$1" >>"$folder/not-documented"
    fail "$1"
}

# printed PAGE TEXT: prints the first code block of a Markdown file that contains TEXT.
printed() {
    awk -v text="$2" '
        !/^ *```/ { block = block $0 "\n"; next }
        is_code && index(block, text) { printf "%s", block; is_found = 1; exit }
        { is_code = !is_code; block = "" }
        END { exit !is_found }
    ' "$1" || not_documented "$1 has no code block with $2"
}

# quoted PAGE TEXT: prints the first code span of a Markdown file that contains TEXT.
quoted() {
    grep -oP '`[^`]+`' "$1" | tr -d '`' | grep -F -- "$2" | sed -n 1p || not_documented "$1 has no code span with $2"
}

# run_printed PAGE TEXT [OPTIONS]: runs that block, with further options for its last command.
run_printed() {
    local commands
    commands=$(printed "$1" "$2") || return
    bash -ec "$commands ${3:-}" </dev/null
}

# start_printed TEXT [OPTION...]: starts the printed `docker run` command that contains TEXT, with further options. Its
# output goes to $folder/output, and $client is its process ID.
start_printed() {
    local command
    command=$(printed "$containers_page" "$1")

    : >"$folder/output"
    sh -c "exec docker run \"\$@\" ${command#docker run }" sh "${@:2}" >>"$folder/output" 2>&1 &
    client=$!
}

has_printed() { grep -qF -- "$1" "$folder/output"; }

# Presses Ctrl-C in the command from start_printed, which must then succeed.
interrupt() {
    kill -INT "$client"
    wait "$client" || fail "exit code $?: $(<"$folder/output")"
}

# ---- Compose

# The oldest version that the guide allows.
compose_version=2.29.7

has_compose() {
    local version
    version=$(docker compose version --short 2>/dev/null) || return
    printf '%s\n' "$compose_version" "${version#v}" | sort -CV
}

# create_project DIR: writes a project with the folder from `init --compose`, and the README's API, route and port.
create_project() {
    local config=$1/oncegate/config/oncegate.toml
    install -D -m 644 -t "$1" docker/legacy_api.py
    quietly docker run --rm --user "$(id -u):65532" --volume "$1:/out" oncegate init --compose /out/oncegate

    sed -i '/^\[defaults\]/,/^\[store\]/c [store]' "$config"
    sed -n '/^\[\[route\]\]/,$p' docker/config/oncegate.toml >>"$config"
    sed -i 's/:9181:9181/:8080:9181/; s|registry.example/oncegate:[^ ]*|oncegate|; s/# pull_policy/pull_policy/' \
        "$1/oncegate/services.yaml"

    cat >"$1/compose.yaml" <<END
include: [oncegate/services.yaml]
services:
  api:
    image: $(name_of python)
    command: python3 /srv/legacy_api.py
    init: true
    environment: [HOST=0.0.0.0]
    volumes: ["./legacy_api.py:/srv/legacy_api.py:ro"]
    restart: unless-stopped
END
}

# name_of IMAGE: prints the image's name and tag in the Compose files.
name_of() { sed -n "s/^ *image: \($1:.*\)/\1/p" docker/compose*.yaml | head -n 1; }

# ---- Containers

# field TEMPLATE CONTAINER
field() { docker container inspect -f "$1" "$2"; }

# address_of CONTAINER NETWORK
address_of() { field "{{(index .NetworkSettings.Networks \"$2\").IPAddress}}" "$1"; }

# Prints the host's addresses that the containers on standard input publish, on one line.
published_addresses() { xargs --max-args 1 docker port | sed 's/.* //' | sort | xargs; }
