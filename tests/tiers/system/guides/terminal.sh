# shellcheck shell=dash
# Prepares the shell of terminal.rs.

mkdir ~/src ~/.servers
ln -s "$REPO" ~/src/oncegate
unset REPO

# Only BusyBox's tools and the programs that a page asks for are on PATH.
host_path=$PATH:/usr/sbin
mkdir ~/bin
"$(command -v busybox)" --install -s ~/bin
ln -s "$(python3 -c 'import sys; print(sys.executable)')" ~/bin/python3
ln -sf "$(command -v dash)" ~/bin/sh
PATH=~/bin
export PYTHONDONTWRITEBYTECODE=1

add_to_path() {
    local program
    program=$(PATH=$host_path command -v "$1")
    ln -sf "$program" ~/bin
    hash -r
}

# start_server NAME: runs ~/.servers/NAME as a new terminal would, in its own process group and without our variables.
start_server() {
    if [ -e ~/.servers/"$1".pid ] && [ -e "/proc/$(server_group "$1")/exe" ]; then
        echo "$1 is still running in its terminal"
        return 1
    fi

    # A background job would otherwise ignore Ctrl-C. With the trap, the shell outlives the server that it stops.
    /usr/bin/env --ignore-environment --default-signal=INT --chdir ~ \
        HOME="$HOME" PATH="$PATH" PYTHONDONTWRITEBYTECODE=1 \
        setsid sh -ec "trap : INT; . ~/.servers/$1" >~/"$1".log 2>&1 &
    echo $! >~/.servers/"$1".pid
}

server_group() { cat ~/.servers/"$1".pid; }

stop_server() {
    kill -INT "-$(server_group "$1")"
    wait "$(server_group "$1")" || true
}

listeners() { PATH=$host_path ss --listening --tcp --numeric --processes; }

listening_groups() {
    local pid
    for pid in $(listeners | sed -n 's/.*pid=\([0-9]*\),.*/\1/p'); do
        sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 3
    done
}

# server_is_ready NAME: whether the server listens on a port, and each oncegate has connected to its store. A reader's
# typing leaves time for that.
server_is_ready() {
    # The test shows this output if the server never gets ready.
    tail ~/"$1".log
    listening_groups | grep -qx "$(server_group "$1")" || return

    local port
    # The guides' admin ports are 9180, 9181, 9280 and so on.
    for port in $(listeners | sed -n 's/.*:\(9[0-9]8[0-9]\) .*"oncegate".*/\1/p'); do
        [ "$(curl -s -o /dev/null -w '%{http_code}' "http://127.0.0.1:$port/readyz")" != 503 ] || return
    done
}
