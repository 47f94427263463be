#!/usr/bin/env bash
# Shell functions sourced by `run` and `readme`. Those set $folder to a temporary directory, and $title to the name of
# the current check.
# shellcheck disable=SC2154

proxy=http://127.0.0.1:8080

say() { printf '%s: %s\n' "$0" "$*" >&2; }
fail() {
    say "$@"
    exit 1
}

# expect DESCRIPTION EXPECTED ACTUAL
expect() { [[ $3 == "$2" ]] || fail "$title: $1: expected \`$2\`, got \`$3\`"; }
# wait_until SECONDS DESCRIPTION COMMAND...: repeats COMMAND until it succeeds.
wait_until() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "$title: $what: timed out"
        sleep 0.1
    done
}

# pay KEY BODY [CREDENTIAL]: sends a payment and prints the status, the Idempotency-Status header, and the payment ID
# or problem type. Example: `201 executed pay_1`.
pay() {
    local head body
    body=$(mktemp "$folder/response.XXXXXX")
    if head=$(curl -sS --max-time 50 -o "$body" -w '%{http_code} %header{idempotency-status}' -H "Idempotency-Key: $1" \
        -H 'Host: api.test' -H "Authorization:${3- Bearer alice}" -d "$2" "$proxy/api/payments" 2>&1); then
        printf '%s %s\n' "$head" "$(sed -n 's/.*"id": *"\([^"]*\)".*/\1/p; s/.*"type": *"urn:oncegate:problem:\([^"]*\)".*/\1/p' "$body")"
    else
        printf 'no response\n'
    fi
}
status_at() { curl -sS --max-time 10 -o /dev/null -w '%{http_code}' "$@"; }
api_serves() { curl -sSf --max-time 5 "$proxy/api/payments"; }

# printed FILE TEXT: prints the command in FILE's `sh` blocks that contains TEXT, on one line.
printed() {
    sed -n '/^```sh$/,/^```$/p' "$1" | sed ':join; /\\$/ { N; s/\\\n//; b join }' | grep -F -- "$2" ||
        fail "$title: $1 has no command with $2"
}
# start_printed FILE TEXT OPTION...: starts that `docker run` command with further options. Its output goes to
# $folder/output, and $client is its process ID.
start_printed() {
    local command
    command=$(printed "$1" "$2")
    : >"$folder/output"
    sh -c "exec docker run \"\$@\" ${command#docker run }" sh "${@:3}" >>"$folder/output" 2>&1 &
    client=$!
}
has_printed() { grep -qF -- "$1" "$folder/output"; }
# Presses Ctrl-C in the command from start_printed, which must then succeed.
interrupt() {
    kill -INT "$client"
    wait "$client" || fail "$title: exit code $?: $(<"$folder/output")"
}
