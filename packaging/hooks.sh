#!/bin/sh
# The maintainer scripts of the .deb and the .rpm. packaging/release appends a call to one of these functions.
# Nothing here deletes /var/lib/oncegate or its owner: without its records, oncegate would execute retries again.
set -e

# A package can be installed without a running systemd, and a failure of the service must not break the installation.
if_systemd_runs() {
    if [ -d /run/systemd/system ]; then "$@" || true; fi
}

after_install() {
    getent group oncegate >/dev/null || groupadd --system oncegate
    getent passwd oncegate >/dev/null ||
        useradd --system --gid oncegate --home-dir /var/lib/oncegate --no-create-home --shell /sbin/nologin oncegate
    if_systemd_runs systemctl daemon-reload
    # The service has to be configured before its first start, so only one that is already running is started again.
    if command -v deb-systemd-invoke >/dev/null; then
        if_systemd_runs deb-systemd-invoke try-restart oncegate.service
    else
        if_systemd_runs systemctl try-restart oncegate.service
    fi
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
