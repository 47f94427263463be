# shellcheck shell=bash disable=SC2154
# The terminal of a reader who follows the documentation. The reader may use Docker and sudo, but is not root.

# The reader's user and group ID, which belongs to no account.
reader=60999

# Starts the reader's shell in $home, the reader's home directory. The clone is in ~/src/oncegate.
open_terminal() {
    home=$folder/home
    chmod a+x "$folder"
    chmod -R a+rX "$folder/clone"
    chgrp "$reader" "$folder/socket"

    # This mount exists only in the tier's namespace, so no user of the host can run the substitute for sudo.
    mkdir "$home"
    mount -t tmpfs -o mode=700 home "$home"
    install -D "$folder/image/oncegate" "$home/bin/oncegate"
    cp -RL "$DOCKER_CONFIG" "$home/.docker"
    mkdir "$home/src"
    ln -s "$folder/clone" "$home/src/oncegate"
    chown -R "$reader:$reader" "$home"
    install -m 4755 /usr/bin/env "$home/bin/sudo"

    start_shell
}

# Gives the reader a new shell, which has no variable or function of the previous one.
start_shell() {
    exec {keyboard}> >(as_reader PATH="$home/bin:/usr/local/bin:/usr/bin:/bin" bash)
    quietly enter "trap 'status=\$?' ERR"
}

# as_reader [NAME=VALUE...] COMMAND...: runs COMMAND in an environment as bare as cron's.
as_reader() {
    setpriv --reuid "$reader" --regid "$reader" --clear-groups \
        env --ignore-environment --chdir "$home" HOME="$home" PATH=/usr/bin:/bin DOCKER_HOST="$DOCKER_HOST" "$@"
}

# enter COMMANDS: runs the commands in the reader's shell, and prints their output. Fails if any of them fails.
enter() {
    rm -f "$home/status"
    printf 'status=0; eval %q </dev/null >~/output 2>&1; echo $status >~/status\n' "$1" >&"$keyboard"
    wait_until 300 "$1" test -s "$home/status"

    tr -d '\r' <"$home/output"
    return "$(<"$home/status")"
}

# follow PAGE HEADING: carries out the code blocks under the heading that contains HEADING.
follow() {
    local blocks block language label text
    mapfile -d '' blocks < <(blocks_under "$1" "$2")
    ((${#blocks[@]} > 0)) || fail "$1 has no code under $2"

    for block in "${blocks[@]}"; do
        read -r language label <<<"$block"
        text=${block#*$'\n'}
        case $language in
        sh) quietly enter "$text" ;;
        console) follow_console "$text" "$label" ;;
        diff) edit "${label:-oncegate.toml}" "$text" ;;
        yaml) append "$label" "${text//\/home\/deploy/$home}" ;;
        *) fail "$1: cannot follow a block of $language" ;;
        esac
    done
}

# blocks_under PAGE HEADING: prints the language and the lines of each block, followed by a null byte.
blocks_under() {
    awk -v heading="$2" '
        !is_code && /^#/ { is_wanted = index($0, heading) }
        sub(/^```/, "") { is_code = !is_code; if (is_wanted && !is_code) printf "\f" }
        is_wanted && is_code
    ' "$1" | tr '\f' '\0'
}

# follow_console TEXT LABEL: runs each command of a `console` block, and compares its output.
follow_console() {
    local examples example
    mapfile -d '' examples < <(sed '1!s/^\$ /\x0&/' <<<"$1" | sed -z 's/\\\n//g; s/|\n/|/g')

    for example in "${examples[@]}"; do
        if [[ $2 == eventually ]]; then
            wait_until 30 "$example" shows "$example"
        else
            shows "$example" || fail "$title: expected $example, got: $(<"$home/output")"
        fi
    done
}

# shows EXAMPLE: succeeds if the `$ command` on the first line prints the other lines in order. `…` is any text.
shows() {
    local command=${1%%$'\n'*} shown=${1#*$'\n'} output part
    output=$(enter "${command#\$ }") || return
    [[ $output != *'NOT applied until a restart'* ]] || return

    while read -r part; do
        [[ $output == *"$part"* ]] || return
        output=${output#*"$part"}
    done <<<"${shown//…/$'\n'}"
}

# append FILE TEXT: adds lines to a file, whose name is as the reader would type it.
append() { quietly enter "printf '%s\n' ${2@Q} >>$1"; }

# edit FILE DIFF: applies a `diff` block to such a file. A line of `@@` separates hunks.
edit() {
    local file text hunks hunk old new
    file=$(enter "realpath $1")
    text=$(<"$file")
    mapfile -d '' hunks < <(sed -z 's/\n@@\n/\x0/g' <<<"$2")

    for hunk in "${hunks[@]}"; do
        old=$(sed -n 's/^[ -]//p' <<<"$hunk")
        new=$(sed -n 's/^[ +]//p' <<<"$hunk")
        [[ $text == *"$old"* && $text != *"$old"*"$old"* ]] || fail "$title: $1 must contain this once: $old"
        text=${text/"$old"/"$new"}
    done
    echo "$text" >"$file"
}

# replace FILE OLD NEW
replace() { edit "$1" "-$2"$'\n+'"${3//$'\n'/$'\n+'}"; }
