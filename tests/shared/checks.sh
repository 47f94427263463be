# shellcheck shell=bash
# Assertions for the tiers that are shell scripts. Source .ci/lib.sh first.

# The name of the current test, with which each failure begins.
title=setup

# expect DESCRIPTION EXPECTED ACTUAL
expect() {
    local description=$1 expected=$2 actual=$3
    # A command that has failed usually prints nothing, so two empty values prove nothing.
    [[ -n $expected ]] || fail "$title: $description: the expected value is empty; use expect_no_output"
    [[ $actual == "$expected" ]] || fail "$title: $description: expected \`$expected\`, got \`$actual\`"
}

# expect_change DESCRIPTION BEFORE AFTER
expect_change() { [[ -n $2 && -n $3 && $2 != "$3" ]] || fail "$title: $1: expected a change from \`$2\`, got \`$3\`"; }

# expect_no_output DESCRIPTION COMMAND...: COMMAND must succeed, and print nothing.
expect_no_output() {
    local output
    output=$("${@:2}") || fail "$title: $1: \`${*:2}\` failed: $output"
    [[ -z $output ]] || fail "$title: $1: expected nothing, got \`$output\`"
}

# expect_failure CODE TEXT COMMAND...: COMMAND must exit with CODE, and print TEXT.
expect_failure() {
    local code=0 output
    output=$("${@:3}" 2>&1) || code=$?
    [[ $code == "$1" && $output == *"$2"* ]] || fail "${*:3}: expected exit code $1 and \`$2\`, got $code: $output"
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
