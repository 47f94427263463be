# shellcheck shell=bash
# A container that runs systemd on a temporary overlay of a Debian system, without a network.

folder=$(mktemp -d "${TMPDIR:-/tmp}/oncegate-packages.XXXXXX")
# The container's file system, as the host sees it.
root=$folder/root
# The process IDs of systemd-nspawn and of the container's systemd. They are empty while no container runs.
container=""
init=""

# inside COMMAND...: runs a command in the container.
inside() { nsenter --target "$init" --all -- env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"; }

has_booted() { init=$(pgrep --parent "$container" --exact systemd) && inside systemctl is-active multi-user.target; }

# mount_overlay SYSTEM
mount_overlay() {
    local system=$1
    mount -t tmpfs tmpfs "$folder"
    mkdir "$folder/upper" "$folder/work" "$root"
    mount -t overlay overlay -o "lowerdir=$system,upperdir=$folder/upper,workdir=$folder/work" "$root"

    # The container must have none of the machine's services, nor any oncegate that is installed there.
    rm -rf -- "$root"/etc/systemd/system/* "$root"/{usr/,}lib/systemd/{system/*.wants,system-generators} \
        "$root"/{usr/sbin/policy-rc.d,etc/dpkg/dpkg.cfg.d/*,etc/oncegate,var/lib/oncegate}
}

# Replaces the current process with systemd-nspawn.
exec_nspawn() {
    # Without a service manager to ask, systemd-nspawn takes over the control group that it is started in.
    local hierarchy
    for hierarchy in /sys/fs/cgroup{,/unified,/systemd}; do
        [[ -e $hierarchy/cgroup.procs ]] || continue
        mkdir -p "$hierarchy/${folder##*/}"
        echo "$BASHPID" >"$hierarchy/${folder##*/}/cgroup.procs"
    done

    # It also keeps its state in /run.
    mount -t tmpfs tmpfs /run
    exec systemd-nspawn --quiet --directory "$root" --register=no --keep-unit --private-network --link-journal=no \
        --boot -- --unit=multi-user.target
}

# boot SYSTEM FILE...: boots the system in that directory, with copies of the files in /packages.
boot() {
    mount_overlay "$1"
    install -D -m 644 -t "$root/packages" "${@:2}"

    exec_nspawn </dev/null >"$folder/console" 2>&1 &
    container=$!
    wait_until 60 "the container boots" has_booted
    inside systemctl start systemd-journald.service dbus.service
}

halt() {
    [[ -n $container ]] || return 0

    # Killing PID 1 of the container stops every other process in it.
    kill -KILL "${init:-$container}" 2>/dev/null || true
    wait "$container" || true
    container='' init=''

    umount --recursive "$folder"
    find /sys/fs/cgroup -depth -path "*/${folder##*/}*" -type d -exec rmdir {} + 2>/dev/null || true
}

print_container_logs() {
    [[ -z $container ]] || tail -n 20 "$folder/console"
    [[ -z $init ]] || inside journalctl --no-pager --lines 60
}
