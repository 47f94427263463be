#!/bin/sh
# The maintainer scripts of the .deb and the .rpm. packaging/release appends a call to one of these functions.
# Nothing here deletes /var/lib/oncegate or its owner: without its records, oncegate would execute retries again.
set -e

# A package can be installed without a running systemd, and a failure of the service must not break the installation.
if_systemd_runs() {
    if [ -d /run/systemd/system ]; then "$@" || true; fi
}

# Runs `doctor` with the service's user, folder and variables.
doctor() {
    systemd-run --quiet --wait --pipe --collect -p User=oncegate -p WorkingDirectory=/var/lib/oncegate \
        -p EnvironmentFile=-/etc/oncegate/environment \
        /usr/bin/oncegate doctor --config /etc/oncegate/oncegate.toml </dev/null
}

restart_if_safe() {
    # The service has to be configured before its first start, so only one that is already running is started again.
    systemctl --quiet is-active oncegate.service || return 0

    if ! findings=$(doctor 2>&1); then
        printf '%s\n' "$findings" \
            "oncegate was not restarted, because 'oncegate doctor' failed. The previous version is still running." \
            "Correct the problem above, and run 'systemctl restart oncegate'." >&2
    elif command -v deb-systemd-invoke >/dev/null; then
        deb-systemd-invoke try-restart oncegate.service
    else
        systemctl try-restart oncegate.service
    fi
}

after_install() {
    getent group oncegate >/dev/null || groupadd --system oncegate
    getent passwd oncegate >/dev/null ||
        useradd --system --gid oncegate --home-dir /var/lib/oncegate --no-create-home --shell /sbin/nologin oncegate
    if_systemd_runs systemctl daemon-reload
    if_systemd_runs restart_if_safe
}

before_removal() {
    # This also runs in an upgrade. For a removal, dpkg passes "remove", and rpm the number of remaining versions.
    if [ "$1" = remove ] || [ "$1" = 0 ]; then
        if_systemd_runs systemctl stop oncegate.service
        systemctl --no-reload disable oncegate.service 2>/dev/null || true
    fi
}

after_removal() {
    if_systemd_runs systemctl daemon-reload
}
