# shellcheck shell=dash
# Prepares the shell of terminal.rs.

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

listeners() { PATH=$host_path ss --listening --tcp --numeric --processes; }

# Whether each background job has ended or listens on a port, and each oncegate among them has connected to its store.
# A reader's typing leaves time for that.
jobs_are_ready() {
    local pid
    jobs -p >~/jobs
    while read -r pid; do
        [ -e "/proc/$pid/exe" ] || continue
        listeners | grep "pid=$pid," || return
    done <~/jobs

    local port
    # The guides' admin ports are 9180, 9181, 9280 and so on.
    for port in $(listeners | sed -n 's/.*:\(9[0-9]8[0-9]\) .*"oncegate".*/\1/p'); do
        [ "$(curl -s -o /dev/null -w '%{http_code}' "http://127.0.0.1:$port/readyz")" != 503 ] || return
    done
}
