# shellcheck shell=bash
# Assertions for the tiers that are shell scripts. Source .ci/lib.sh first.

# The name of the current test, with which each failure begins.
title=setup

# expect DESCRIPTION EXPECTED ACTUAL
expect() {
    local description=$1 expected=$2 actual=$3
    [[ $actual == "$expected" ]] || fail "$title: $description: expected \`$expected\`, got \`$actual\`"
}

# wait_until SECONDS DESCRIPTION COMMAND...: repeats COMMAND until it succeeds.
wait_until() {
    local deadline=$((SECONDS + $1)) description=$2
    shift 2

    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "$title: $description: timed out"
        sleep 0.1
    done
}
