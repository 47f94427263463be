# shellcheck shell=bash disable=SC2154
# Sends the same requests before and after a recipe for nginx, to show that the site's own rules still apply.
# The API logs each request that has the header X-Survey.

# ask USER PATH [CURL_OPTION...]: prints the response's status and body on one line.
ask() {
    local status
    : >"$folder/body"

    # nginx reads a connection's next request only after the mirror of the previous one has ended.
    status=$(curl -s --max-time 10 --path-as-is -o "$folder/body" -w '%{http_code}' "$public$2" "${@:3}" \
        -H "X-Survey: $1 $2" -H "Authorization: Bearer $1" -H 'X-User: forged' \
        --next --config "$home/.curlrc" -o /dev/null "$public/health")
    echo "$1 $2 $status $(tr -cd '[:print:]' <"$folder/body")"
}

# survey FILE: writes the responses, and then what the API has received.
survey() {
    local user path
    for user in stranger alice; do
        for path in {,/v1}/{health,admin/users,private/report}{,%0a,'?a=%2F&b'} \
            {,/v1}/{admin,private}/..%2Fhealth {,/v1}/{x/..%2F,x/../,/,%0a/../}{admin/users,private/report} \
            /v1/private%0a/report /v1/x%0a/v1/private/report; do
            ask "$user" "$path"
        done
    done >"$1"

    {
        ask alice /socket -H 'Connection: upgrade' -H 'Upgrade: websocket'
        ask alice /api/payments -H "Idempotency-Key: $(openssl rand -hex 16)" -d '{"order_id": "survey"}'
        sort "$home/ledger/survey"
    } >>"$1"
    paid_orders+=(survey)
    rm "$home/ledger/survey"
}

# survey_before TEXT...: the result must also have each TEXT, which shows that a rule of the site is in effect.
survey_before() {
    local text
    survey "$folder/survey-before"

    for text in 'stranger /admin/users 401' 'alice /admin/users 200' 'alice /private/report 403' \
        'alice /api/payments POST /audit' "$@"; do
        grep -qF "$text" "$folder/survey-before" || fail "$title: $text is not in $(<"$folder/survey-before")"
    done
}

survey_unchanged() {
    survey "$folder/survey-after"
    quietly diff "$folder"/survey-{before,after}
    expect_ledger
}
