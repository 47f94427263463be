#!/bin/sh
# Makes one payment with curl 7.76 or later, and retries it with the same key. See docs/guides/write-a-client.md.
#
# Usage: TOKEN=... KEY=... sh pay.sh
# Make the key once for each order, for example with `openssl rand -hex 16`.
#
# Prints the last response, and exits with curl's code. A failure does not prove that nothing was paid. To try again,
# run the script with the same key, because a new key can pay twice.
#
# Each attempt has 30 seconds. The delays between attempts are fixed, so the script ignores Retry-After.

delays="0 1 2 4 8 16 30" # Use "0" until oncegate enforces this route: in shadow mode, each attempt can pay.

: "${TOKEN:?}" "${KEY:?}"
head=$(mktemp) || exit
trap 'rm -f "$head"' EXIT
is_unknown=false

for delay in $delays; do
    sleep "$delay"

    # -L --max-redirs 0 makes a redirect fail, because it may lead to a login page.
    code=0
    body=$(curl -sS --fail-with-body --max-time 30 -L --max-redirs 0 -D "$head" https://api.example.com/payments \
        -H "Authorization: Bearer $TOKEN" -H "Idempotency-Key: $KEY" \
        -H 'Content-Type: application/json' -d '{"amount": 4200}') || code=$?
    status=$(grep -i '^Idempotency-Status:' "$head" | cut -d: -f2 | tr -d ' \r') || status=
    [ "$code" -eq 0 ] || status=${status:-unknown}

    case $status in
    in-progress | unknown) is_unknown=true ;;
    not-executed) ;;
    # The API may have refused after it charged, and each retry would then charge again.
    released) grep -q '^HTTP/[0-9.]* 503' "$head" || break ;;
    *) is_unknown=false; break ;;
    esac
done

printf '%s\n' "$body"
if $is_unknown; then
    echo "outcome unknown" >&2
    [ "$code" -ne 0 ] || code=22 # Some APIs report a failure with 200. This is curl's code for an HTTP error.
fi
[ "$code" -eq 0 ] || echo "keep the key $KEY for this order" >&2
exit "$code"
