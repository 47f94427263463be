# shellcheck shell=bash
# The tests of the packages tier. `run` starts this as root, in a private mount namespace.
set -euo pipefail

source .ci/lib.sh
source tests/shared/checks.sh
source tests/tiers/packages/container.sh

artifacts=$1
system=$2
config=$root/etc/oncegate/oncegate.toml
overrides=$root/etc/systemd/system/oncegate.service.d

# ---- The service and its API

start_api() {
    inside systemd-run --quiet --unit api /usr/bin/python3 /packages/legacy_api.py
    wait_until 60 "the API starts" inside curl -sSf http://127.0.0.1:9000/api/payments
}

# Prints how many payments the API has executed.
executions() { inside curl -sS http://127.0.0.1:9000/api/payments | grep -oP '"count": \K[0-9]+'; }

property() { inside systemctl show --value --property "$1" oncegate; }

# pay KEY [USER CURL_OPTION...]: prints the status and the Idempotency-Status of a payment, which may set $body.
pay() {
    local key=$1 user=${2:-root} options=("${@:3}") body=${body:-'{"amount": 1}'}

    inside setpriv --reuid "$user" --regid "$(inside id -g "$user")" --init-groups \
        curl -si --max-time 30 -H "Idempotency-Key: $key" -H 'Authorization: Bearer alice' -d "$body" \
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

# guide_blocks HEADING LANGUAGE [GUIDE]: prints the code blocks that are directly below a matching heading.
guide_blocks() {
    awk -v heading="^#+ $1" -v fence='```'"$2" '
        /^```/ { in_block = ($0 == fence); next }
        /^##/ { in_section = ($0 ~ heading) }
        in_section && in_block { print; found = 1 }
        END { exit !found }' "docs/guides/${3:-systemd}.md"
}

# as_reader COMMANDS: runs them in /reader, as root, because the container may have no sudo. It also has no proxy at the
# public address.
as_reader() {
    local commands=${1//https:\/\/api.example/http://127.0.0.1:8080}
    mkdir -p "$root/reader"
    inside env -C /reader sh -ec 'sudo() { command "$@"; }; '"$commands"
}

# Prints the function `oncegate`, which the reader's shell has from step 2 on.
service_function() { guide_blocks '2. Start' sh | sed '/^}/q'; }

# add_override NAME HEADING: adds the lines of a section to the unit, as `systemctl edit` does.
add_override() {
    guide_blocks "$2" ini | install -D -m 644 /dev/stdin "$overrides/$1.conf"
    inside systemctl daemon-reload
}

# follow HEADING [GUIDE]: runs the commands of a section, which must succeed.
follow() {
    local commands output
    commands=$(service_function && guide_blocks "$1" sh "${2:-}")
    output=$(as_reader "$commands" 2>&1) || fail "$title: $output"
}

# prints_transcript HEADING LANGUAGE: whether the commands of a section print its other lines, in that order.
prints_transcript() {
    local transcript commands expected
    transcript=$(guide_blocks "$1" "$2") || return
    commands=$(service_function && guide_blocks '3. Test' sh && sed -n 's/^\$ //p' <<<"$transcript") || return
    expected=$(grep '^[^$]' <<<"$transcript") || return

    [[ $(as_reader "$commands" | tr -d '\r' | grep -xF -- "$expected") == "$expected" ]]
}

configuration_checksums() { sha256sum "$config" "$root"/etc/oncegate/oncegate{,-hash}.key; }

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
    nm --demangle "$folder/oncegate" | grep ' oncegate::' >/dev/null || fail "$title: the binary names no functions"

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

    local output
    output=$(inside systemd-analyze verify --man=no oncegate.service 2>&1) || fail "$title: $output"
    expect_no_output "warnings about the unit" sed -n /oncegate/p <<<"$output"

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

    inside systemctl start oncegate 2>/dev/null && fail "$title: it starts without a configuration"
    expect "the service" "failed 78" "$(property ActiveState) $(property ExecMainStatus)"
}

follows_the_guide() {
    add_override order '2. Start'
    follow '[12]\.'
    expect "the modes of the keys" "640 640" "$(stat -c %a "$root"/etc/oncegate/*.key | xargs)"
    prints_transcript '3. Test' console || fail "$title: the private payment fails"
    wait_until 60 "the report counts the payment" prints_transcript '3. Test' 'console eventually'

    local old new
    { read -r old && read -r new; } < <(guide_blocks '5. Enforce' diff)
    sed -i "s/^${old#-}/${new#+}/" "$config"
    follow '5. Enforce'
    prints_transcript '6. Check' console || fail "$title: the payment is not executed and then replayed"
    expect "executions" 2 "$(executions)"
}

# A reader's shell goes on after a command has failed.
overwrites_nothing() {
    local before section commands
    before=$(configuration_checksums)
    as_reader 'oncegate init .' >/dev/null 2>&1

    for section in '1. Create' 'Move an instance'; do
        commands=$(guide_blocks "$section" sh)
        as_reader "set +e; $commands" >/dev/null 2>&1 || true
        expect "the files after \"$section\"" "$before" "$(configuration_checksums)"
    done
    expect "the service" active "$(property ActiveState)"
}

serves() {
    expect "a payment" "201 executed" "$(pay order-1)"
    expect "its retry" "201 replayed" "$(pay order-1)"
    expect "the user" oncegate "$(inside stat -c %U "/proc/$(property MainPID)")"

    inside oncegate keys list >/dev/null 2>&1 || fail "$title: root cannot use the admin API"
}

restarts_only_with_a_valid_file() {
    follow 'With systemd' start-and-stop

    local pid commands
    pid=$(property MainPID)
    commands=$(guide_blocks 'With systemd' sh start-and-stop | grep -v 'systemctl stop')
    echo 'misspelled = true' >>"$config"
    expect_failure 78 misspelled as_reader "$commands"
    expect "the process" "$pid" "$(property MainPID)"

    sed -i '/^misspelled/d' "$config"
    as_reader "$commands; oncegate reload" >/dev/null || fail "$title: a command fails as the service's user"
    expect_change "the process" "$pid" "$(property MainPID)"
}

has_a_console() {
    local token
    token=$(inside oncegate token)
    inside systemctl restart oncegate
    expect "a retry after a restart" "201 replayed" "$(pay order-1)"

    expect "the console" 200 "$(admin_status /ui/)"
    expect "its data without the token" 401 "$(admin_status /overview)"
    expect "its data with the token" 200 "$(admin_status /overview -H "Authorization: Bearer $token")"
    expect "the token, from the file's directory" "$token" "$(inside env -C /etc/oncegate oncegate token)"
    expect "the files in /etc/oncegate" ".gitignore oncegate-hash.key oncegate.key oncegate.toml" \
        "$(find "$root/etc/oncegate" -type f -printf '%f\n' | LC_ALL=C sort | xargs)"
}

# expect_no_reload TEXT: the printed reload must fail with TEXT, and leave the site working.
expect_no_reload() {
    local output
    output=$(follow 'Change the configuration' 2>&1) && fail "$title: the file was reloaded"
    [[ $output == *"$1"* ]] || fail "$title: $output"
    expect "a retry" "201 replayed" "$(pay order-1)"
}

reloads_only_after_doctor() {
    sed -i s/:9000/:9001/ "$config"
    expect_no_reload upstream.url
    sed -i s/:9001/:9000/ "$config"

    # Root could still read the key.
    chmod g-r "$root/etc/oncegate/oncegate.key"
    expect_no_reload 'Permission denied'
    chmod g+r "$root/etc/oncegate/oncegate.key"

    follow 'Change the configuration'
}

reloads() {
    local pid
    pid=$(property MainPID)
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
    local socket=/run/oncegate/oncegate.sock curl_cannot_connect=7
    # Some systems let every user bind any port.
    nsenter --target "$init" --net -- sh -c 'echo 1024 >/proc/sys/net/ipv4/ip_unprivileged_port_start'
    listen_on 127.0.0.1:443
    expect "a retry on port 443" "201 replayed" "$(pay order-1 root --connect-to ::127.0.0.1:443)"
    follow 'Change the configuration'

    listen_on "unix:$socket"
    expect_failure "$curl_cannot_connect" '' pay order-1 www-data --unix-socket "$socket"

    add_override socket 'Listen on a Unix socket'
    listen_on "unix:$socket"
    expect "a retry on the socket" "201 replayed" "$(pay order-1 www-data --unix-socket "$socket")"
    expect_failure "$curl_cannot_connect" '' pay order-1 nobody --unix-socket "$socket"
    follow 'Change the configuration'

    rm -- "$overrides/socket.conf"
    listen_on 127.0.0.1:8080
}

# expect_no_restart TEXT: an upgrade must print TEXT, and leave the service alone.
expect_no_restart() {
    local pid output
    pid=$(property MainPID)

    output=$("$format" upgrade 2>&1)
    [[ $output == *"$1"*'was not restarted'* ]] || fail "$title: $output"
    expect "the process" "$pid" "$(property MainPID)"
    expect "a retry" "201 replayed" "$(pay order-1)"
}

upgrades_with_a_faulty_file() {
    echo 'misspelled = true' >>"$config"
    expect_no_restart misspelled
    sed -i '/^misspelled/d' "$config"

    # This file is valid, but the service would refuse to start with it.
    sed -i 's|json:/id|json:/other|' "$config"
    expect_no_restart 'fail  store configuration'
    sed -i 's|json:/other|json:/id|' "$config"

    chmod g-r "$root/etc/oncegate/oncegate.key"
    expect_no_restart 'Permission denied'
    chmod g+r "$root/etc/oncegate/oncegate.key"
}

upgrades() {
    # The file is valid only with the service's variables.
    echo API_PORT=9000 >>"$root/etc/oncegate/environment"
    sed -i 's/:9000/:${API_PORT}/' "$config"

    local pid edited
    pid=$(property MainPID) edited=$(<"$config")

    "$format" upgrade
    expect "the configuration" "$edited" "$(<"$config")"
    expect "the service" "active enabled" "$(property ActiveState) $(property UnitFileState)"
    expect_change "the process" "$pid" "$(property MainPID)"
    expect "a retry" "201 replayed" "$(pay order-1)"
}

keeps_the_store() {
    local pid before
    pid=$(property MainPID) before=$(configuration_checksums)
    "$format" remove
    [[ ! -e $root/usr/bin/oncegate ]] || fail "$title: the binary is still installed"
    inside test ! -e "/proc/$pid" || fail "$title: the service still runs"
    expect_no_output "links to the unit" find "$root/etc/systemd" -name oncegate.service

    "$format" purge
    expect "the file and the keys" "$before" "$(configuration_checksums)"

    "$format" install
    inside systemctl start oncegate
    expect "a retry after a new installation" "201 replayed" "$(pay order-1)"
    expect "executions: two in the guide, one with the key, and one without" 4 "$(executions)"

    inside systemctl stop oncegate
    expect "the result of a stop" success "$(property Result)"
}

accepts_a_change_of_record_ids() {
    sed -i 's/^scope = .*/scope = ["header:Authorization"]/; /^forward_auth/d' "$config"
    inside systemctl restart oncegate 2>/dev/null && fail "$title: a change of scope is not refused"

    add_override accept 'Accept a change'
    inside systemctl restart oncegate

    rm -- "$overrides/accept.conf"
    inside systemctl daemon-reload
    inside systemctl restart oncegate
    expect "a payment after the change" "201 executed" "$(pay changed)"
}

moves_an_instance() {
    inside systemctl --quiet disable --now oncegate
    rm -r -- "$root/var/lib/oncegate"
    find "$root/etc/oncegate" -type f -delete

    sed -i 's/^mode = "shadow"/mode = "enforce"/' "$root/reader/oncegate.toml"
    inside systemd-run --quiet --unit old -p Type=notify /usr/bin/oncegate run /reader/oncegate.toml
    expect "a payment on the old instance" "201 executed" "$(pay moved)"

    local commands output
    commands=$(guide_blocks 'Move an instance' sh)
    output=$(as_reader "${commands%sudo oncegate migrate*}" 2>&1) || fail "$title: $output"
    expect_failure 73 'in use' as_reader "$commands"
    expect "the service after a failed move" "inactive disabled" "$(property ActiveState) $(property UnitFileState)"

    inside systemctl stop old
    follow 'Move an instance'
    expect "its retry on the service" "201 replayed" "$(pay moved)"
    expect "executions, with the five earlier ones" 6 "$(executions)"
}

has_executions() { [[ $(executions) == "$1" ]]; }

# As in a reboot, systemd stops both units in one transaction. The API exits at once.
stops_before_the_api() {
    body='{"amount": 1, "seconds": 2}' pay reboot >"$folder/response" &
    wait_until 20 "the API pays" has_executions 7

    inside systemd-run --quiet -p 'Conflicts=api.service oncegate.service' -p After=api.service true
    wait "$!"
    expect "the running payment" "201 executed" "$(<"$folder/response")"
    wait_until 20 "both units stop" inside sh -c '! systemctl is-active api oncegate'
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
    check ".$format: the guide leads from \`oncegate init\` to a replay" follows_the_guide
    check ".$format: a repeated or wrong step overwrites no key" overwrites_nothing
    check ".$format: serves under $(inside systemctl --version | sed -n '1s/ (.*//; 1p')" serves
    check ".$format: the printed restart checks the file first" restarts_only_with_a_valid_file
    check ".$format: the records and the console's token survive a restart" has_a_console
    check ".$format: the printed reload runs doctor first, as the service's user" reloads_only_after_doctor
    check ".$format: reloads, and reports an invalid file" reloads
    check ".$format: listens on port 443, and on a Unix socket for one group" listens
    check ".$format: an upgrade leaves the service alone if its file is faulty" upgrades_with_a_faulty_file
    check ".$format: an upgrade restarts the service and keeps the configuration" upgrades
    check ".$format: removal and purging keep the keys and the store" keeps_the_store
    check ".$format: a change of scope is refused until it is accepted" accepts_a_change_of_record_ids
    check ".$format: the guide's steps keep another instance's records" moves_an_instance
    check ".$format: a running payment finishes before the API stops" stops_before_the_api
    halt
done
