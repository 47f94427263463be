# shellcheck shell=bash
# The tests of the packages tier. `run` starts this as root, in a private mount namespace.
set -euo pipefail

source .ci/lib.sh
source tests/shared/checks.sh
source tests/tiers/packages/container.sh

artifacts=$1
system=$2
config=$root/etc/oncegate/oncegate.toml

# ---- The service and its API

start_api() {
    inside systemd-run --quiet /usr/bin/python3 /packages/legacy_api.py
    wait_until 60 "the API starts" inside curl -sSf http://127.0.0.1:9000/api/payments
}

# Prints how many payments the API has executed.
executions() { inside curl -sS http://127.0.0.1:9000/api/payments | grep -oP '"count": \K[0-9]+'; }

property() { inside systemctl show --value --property "$1" oncegate; }

# pay KEY [USER CURL_OPTION...]: prints the status and the Idempotency-Status of a payment.
pay() {
    local key=$1 user=${2:-root} options=("${@:3}")

    inside setpriv --reuid "$user" --regid "$(inside id -g "$user")" --init-groups \
        curl -si --max-time 30 -H "Idempotency-Key: $key" -H 'Authorization: Bearer alice' -d '{"amount": 1}' \
        "${options[@]}" http://127.0.0.1:8080/api/payments | tr -d '\r' |
        sed -n 's/^HTTP[^ ]* \([0-9]*\).*/\1/p; s/^idempotency-status: //Ip' | xargs
}

accepts_no_key() { [[ $(pay '') == 201* ]]; }

# admin_status PATH [CURL_OPTION...]
admin_status() { inside curl -sS -o /dev/null -w '%{http_code}' "http://127.0.0.1:9180$1" "${@:2}"; }

# listen_on ADDRESS
listen_on() {
    echo "ONCEGATE_LISTEN=$1" >>"$root/etc/oncegate/environment"
    inside systemctl daemon-reload
    inside systemctl restart oncegate
}

# ---- The guide

# guide_blocks HEADING LANGUAGE: prints the code blocks that are directly below a matching heading.
guide_blocks() {
    awk -v heading="^#+ $1" -v fence='```'"$2" '
        /^```/ { in_block = ($0 == fence); next }
        /^##/ { in_section = ($0 ~ heading) }
        in_section && in_block { print; found = 1 }
        END { exit !found }' docs/guides/systemd.md
}

# as_reader COMMANDS: runs them in the tutorial's directory. The container may have no sudo, and they run as root.
as_reader() {
    mkdir -p "$root/tutorial"
    inside env -C /tutorial FIRST_KEY=first sh -ec 'sudo() { "$@"; }; '"$1"
}

# ---- The package managers
#
# $format names one of these functions. Each takes `install`, `upgrade`, `remove` or `purge`.

deb() {
    local file
    file=/packages/$(basename "$artifacts"/*.deb)
    case $1 in
    install | upgrade) inside dpkg --install "$file" ;;
    remove) inside dpkg --remove oncegate ;;
    purge) inside dpkg --purge oncegate ;;
    esac >/dev/null
}

# A Debian system's RPM database is empty, so dependencies cannot be checked.
rpm() {
    local file
    file=/packages/$(basename "$artifacts"/*.rpm)
    case $1 in
    install) inside rpm --install --nodeps "$file" ;;
    upgrade) inside rpm --reinstall --nodeps "$file" ;;
    remove) inside rpm --erase oncegate ;;
    purge) ;;
    esac
}

# ---- The tests
#
# The tests of a package share one container, and each continues where the previous one ended.

archive() {
    tar -C "$folder" -xzf "$artifacts"/oncegate-*.tar.gz --strip-components 1
    cmp "$folder/oncegate" "$artifacts/oncegate"

    local file
    for file in LICENSE-{APACHE,MIT,THIRD-PARTY} SECURITY.md docs/installation.md \
        packaging/oncegate.service config/prometheus/alerts.yaml docker/legacy_api.py \
        src/store/backend/postgres/schema.sql; do
        cmp "$folder/$file" "$file"
    done

    "$folder/oncegate" man | cmp - "$folder/share/man/man1/oncegate.1"
    "$folder/oncegate" completions zsh | cmp - "$folder/share/zsh/site-functions/_oncegate"
}

installs() {
    boot "$system" "$artifacts"/oncegate[-_]*.{deb,rpm} docker/legacy_api.py
    start_api

    "$format" install
    cmp "$root/usr/bin/oncegate" "$artifacts/oncegate"
    inside oncegate man | cmp - <(zcat "$root/usr/share/man/man1/oncegate.1.gz")
    inside oncegate completions bash | cmp - "$root/usr/share/bash-completion/completions/oncegate"
    expect "the mode of the file for secrets" 600 "$(stat -c %a "$root/etc/oncegate/environment")"

    local output
    output=$(inside systemd-analyze verify --man=no oncegate.service 2>&1) || fail "$title: $output"
    expect "warnings about the unit" "" "$(grep oncegate <<<"$output" || true)"

    output=$(inside oncegate demo 2>&1) || fail "$title: $output"
}

carries_the_licences() {
    local installed file
    case $format in
    deb) installed=$(cat "$root/usr/share/doc/oncegate/copyright") ;;
    rpm) installed=$(cat "$root"/usr/share/licenses/oncegate/*) ;;
    esac

    for file in LICENSE-{APACHE,MIT,THIRD-PARTY}; do
        [[ $installed == *"$(<"$file")"* ]] || fail "$title: the text of $file is not installed"
    done
}

waits_for_configuration() {
    expect "the service" "inactive disabled" "$(property ActiveState) $(property UnitFileState)"

    inside systemctl start oncegate 2>/dev/null && fail "$title: it starts without upstream.url"
    expect "the service" "failed 78" "$(property ActiveState) $(property ExecMainStatus)"
}

serves() {
    sed -i 's/^#url/url/' "$config"
    inside systemctl --quiet enable --now oncegate
    expect "a payment" "201 executed" "$(pay order-1)"
    expect "its retry" "201 replayed" "$(pay order-1)"
    expect "the user" oncegate "$(inside stat -c %U "/proc/$(property MainPID)")"

    inside oncegate keys list >/dev/null 2>&1 || fail "$title: root cannot use the admin API"

    # --wait and --pipe need D-Bus.
    local doctor
    doctor=$(guide_blocks 'Change the configuration' sh)
    as_reader "${doctor/--wait --pipe/-p Type=oneshot}" || fail "$title: doctor fails as the service's user"
}

reloads() {
    local pid
    pid=$(property MainPID)
    printf '[[route]]\nname = "pay"\npath = "/api/payments"\nkey.required = true\n' >>"$config"
    inside systemctl reload oncegate
    expect "a payment without a key" "400 not-executed" "$(pay '')"

    echo 'misspelled = true' >>"$config"
    inside systemctl reload oncegate 2>/dev/null && fail "$title: an invalid file is not reported"
    expect "a retry" "201 replayed" "$(pay order-1)"

    # Without a token, only a signal reaches the service.
    sed -i '/^misspelled/d; /^key.required/d' "$config"
    printf '[admin]\ntoken_file = ""\n' >>"$config"
    inside systemctl reload oncegate
    wait_until 60 "the signal reloads the file" accepts_no_key
    expect "the process" "$pid" "$(property MainPID)"
}

listens() {
    local socket=/run/oncegate/oncegate.sock override=$root/etc/systemd/system/oncegate.service.d/override.conf
    # Some systems let every user bind any port.
    nsenter --target "$init" --net -- sh -c 'echo 1024 >/proc/sys/net/ipv4/ip_unprivileged_port_start'
    listen_on 127.0.0.1:443
    expect "a retry on port 443" "201 replayed" "$(pay order-1 root --connect-to ::127.0.0.1:443)"

    listen_on "unix:$socket"
    expect "a user outside the socket's group" "" "$(pay order-1 www-data --unix-socket "$socket" || true)"

    mkdir "${override%/*}"
    guide_blocks 'Listen on a Unix socket' ini >"$override"
    listen_on "unix:$socket"
    expect "a retry on the socket" "201 replayed" "$(pay order-1 www-data --unix-socket "$socket")"
    expect "another user" "" "$(pay order-1 nobody --unix-socket "$socket" || true)"

    rm -r -- "${override%/*}"
    listen_on 127.0.0.1:8080
}

upgrades() {
    local pid edited
    pid=$(property MainPID) edited=$(<"$config")

    "$format" upgrade
    expect "the configuration" "$edited" "$(<"$config")"
    expect "the service" "active enabled" "$(property ActiveState) $(property UnitFileState)"
    [[ $(property MainPID) != "$pid" ]] || fail "$title: the service was not restarted"
    expect "a retry" "201 replayed" "$(pay order-1)"
}

keeps_the_store() {
    local pid
    pid=$(property MainPID)
    "$format" remove
    [[ ! -e $root/usr/bin/oncegate ]] || fail "$title: the binary is still installed"
    inside test ! -e "/proc/$pid" || fail "$title: the service still runs"
    expect "links to the unit" "" "$(find "$root/etc/systemd" -name oncegate.service)"

    "$format" purge
    [[ ! -e $config ]] || fail "$title: the configuration is still installed"

    "$format" install
    sed -i 's/^#url/url/' "$config"
    inside systemctl start oncegate
    expect "a retry after a new installation" "201 replayed" "$(pay order-1)"
    expect "executions: one with the key, and one without" 2 "$(executions)"

    inside systemctl stop oncegate
    expect "the result of a stop" success "$(property Result)"
}

runs_the_starter_file() {
    local token
    rm -r -- "$config" "$root/var/lib/oncegate"
    inside oncegate init --out /etc/oncegate/oncegate.toml 2>/dev/null
    inside systemctl start oncegate
    expect "a payment" "201 executed" "$(pay starter)"

    token=$(inside oncegate token)
    inside systemctl restart oncegate
    expect "its retry after a restart" "201 replayed" "$(pay starter)"
    expect "executions, with the two earlier ones" 3 "$(executions)"

    expect "the console" 200 "$(admin_status /ui/)"
    expect "its data without the token" 401 "$(admin_status /overview)"
    expect "its data with the token" 200 "$(admin_status /overview -H "Authorization: Bearer $token")"
    expect "the token, from the file's directory" "$token" "$(inside env -C /etc/oncegate oncegate token)"
    expect "the files in /etc/oncegate" "environment oncegate.toml" \
        "$(find "$root/etc/oncegate" -type f ! -name '*.rpmsave' -printf '%f\n' | sort | xargs)"
}

accepts_a_change_of_record_ids() {
    sed -i 's/^scope = .*/scope = ["header:Authorization"]/' "$config"
    inside systemctl restart oncegate 2>/dev/null && fail "$title: a change of scope is not refused"

    guide_blocks 'Accept a change' ini |
        install -D -m 644 /dev/stdin "$root/etc/systemd/system/oncegate.service.d/accept.conf"
    inside systemctl daemon-reload
    inside systemctl restart oncegate

    inside systemctl --quiet revert oncegate
    inside systemctl restart oncegate
    expect "a payment after the change" "201 executed" "$(pay changed)"
}

takes_over_from_the_tutorial() {
    inside systemctl --quiet disable --now oncegate
    rm -r -- "$root/var/lib/oncegate"

    # The benchmarks' file is the one that the tutorial ends with.
    cp benches/payment/oncegate.toml "$root/tutorial/"
    as_reader "$(sed -n '/^cat > pay /,/^chmod/p' docs/tutorial.md)"

    # shellcheck disable=SC2016 # The container's shell expands these variables.
    local tutorial='
        for key in oncegate.key oncegate-hash.key; do (umask 077; head -c 32 /dev/urandom | base64 >$key); done
        oncegate run >oncegate.log 2>&1 & GATE_PID=$!
        timeout 60 sh -c "until oncegate healthcheck --ready; do sleep 0.1; done"
        ./pay alice "$FIRST_KEY" A-2
    '
    local steps output
    steps=$(guide_blocks '[0-9]' sh)
    output=$(as_reader "$tutorial$steps" 2>&1) || fail "$title: $output"

    local transcript line
    transcript=$(guide_blocks '[0-9]' console)
    while read -r line; do
        case $line in
        '$ '*) output=$(as_reader "${line#'$ '}" </dev/null | tr -d '\r') ;;
        ?*) grep -qxF -- "$line" <<<"$output" || fail "$title: expected \`$line\` in: $output" ;;
        esac
    done <<<"$transcript"
    expect "executions, with the four earlier ones" 5 "$(executions)"
}

# ---- Running them

# check TITLE FUNCTION
check() {
    title=$1
    "$2"
    printf 'PASS  %s\n' "$title"
}

finish() {
    local code=$?
    if ((code != 0)); then
        print_container_logs >&2 || true
        printf 'FAIL  %s\n' "$title"
    fi

    halt
    rm -rf --one-file-system -- "$folder"
}

trap finish EXIT
fail_on_signals

check "the archive is complete" archive
for format in deb rpm; do
    check ".$format: installs, and runs the demo" installs
    check ".$format: carries the licences, and the notices of linked code" carries_the_licences
    check ".$format: does not start before it is configured" waits_for_configuration
    check ".$format: serves under $(inside systemctl --version | sed -n '1s/ (.*//; 1p')" serves
    check ".$format: reloads, and reports an invalid file" reloads
    check ".$format: listens on port 443, and on a Unix socket for one group" listens
    check ".$format: an upgrade restarts the service and keeps the configuration" upgrades
    check ".$format: removal and purging keep the store" keeps_the_store
    check ".$format: the unedited file from \`oncegate init\` survives a restart, with a console" runs_the_starter_file
    check ".$format: a change of scope is refused until it is accepted" accepts_a_change_of_record_ids
    check ".$format: the guide's steps keep the tutorial's records" takes_over_from_the_tutorial
    halt
done
