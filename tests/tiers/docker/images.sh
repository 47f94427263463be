# shellcheck shell=bash disable=SC2154
# Builds the image, and substitutes for the base images.

# The builds get this as ONCEGATE_COMMIT.
commit=0123456789abcdef0123456789abcdef01234567

# Clones the working tree, with its uncommitted changes, to $folder/clone, as Git for Windows would.
clone_with_autocrlf() {
    local git=(git --git-dir "$folder/origin" --work-tree . -c user.name=test -c user.email=test@example.com)
    local -x GIT_CONFIG_GLOBAL=/dev/null

    git init --quiet --bare "$folder/origin"
    "${git[@]}" add --all
    "${git[@]}" commit --quiet --message 'The working tree'
    git clone --quiet --config core.autocrlf=true "$folder/origin" "$folder/clone"
}

# base_of STAGE: prints the base image of a Dockerfile stage.
base_of() { sed -n "s/^FROM \(.*\) AS $1\$/\1/p" Dockerfile; }

# ---- Substitutes for the base images

# copy_with_libraries ROOT FILE...: copies executables and their shared libraries into ROOT.
copy_with_libraries() {
    local root=$1 file library
    shift
    for file in "$@"; do
        mkdir -p "$root$(dirname "$file")"
        cp -L "$file" "$root$file"
        for library in $(ldd "$file" 2>/dev/null | grep -o '/[^ ]*'); do
            [[ -e $root$library ]] || cp -L --parents "$library" "$root"
        done
    done
}

# copy_certificates ROOT
copy_certificates() {
    local bundle=/etc/ssl/certs/ca-certificates.crt
    [[ ! -e $bundle ]] || cp -L "$bundle" "$1$bundle"
}

# import NAME ROOT [OPTION...]: makes an image of the directory ROOT, and deletes that.
import() {
    local name=$1 root=$2
    shift 2
    tar -C "$root" -c . | docker import "$@" - "$name" >/dev/null
    rm -rf -- "$root"
}

# Builds a substitute for distroless/cc: glibc, libgcc_s, CA certificates and a non-root user, without a shell.
import_runtime_base() {
    local root=$folder/root name library
    mkdir -p "$root/etc/ssl/certs" "$root/tmp"
    chmod 1777 "$root/tmp"

    for name in libc.so.6 libm.so.6 libpthread.so.0 libdl.so.2 libgcc_s.so.1; do
        library=$(ldconfig -p | sed -nE "s/.*$name \(libc6,(x86-64|AArch64).*\) => //p" | head -n 1)
        cp -L --parents "$library" "$root"
        ldd "$library" | grep -o '/[^ ]*ld-linux[^ ]*' | xargs -r cp -L --parents -t "$root"
    done
    copy_certificates "$root"

    printf '%s:/sbin/nologin\n' root:x:0:0:root:/root nonroot:x:65532:65532:nonroot:/home/nonroot >"$root/etc/passwd"
    printf '%s\n' root:x:0: nonroot:x:65532: >"$root/etc/group"
    import "$(base_of runtime)" "$root" --change 'USER 65532' --change 'WORKDIR /home/nonroot'
}

import_redis() {
    local root=$folder/root
    mkdir -p "$root/data" "$root/tmp"
    copy_with_libraries "$root" /usr/bin/redis-server /usr/bin/redis-cli /bin/{sh,cp,date,mv}
    import "$(name_of redis)" "$root" --change 'WORKDIR /data' --change 'VOLUME /data' --change 'ENV PATH=/usr/bin:/bin'
}

import_python() {
    local root=$folder/root python stdlib
    python=$(readlink -f /usr/bin/python3)
    stdlib=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')

    mkdir -p "$root/tmp" "$root$stdlib"
    copy_with_libraries "$root" "$python" /bin/sh "$(readlink -f "$(type -P sleep)")" \
        "$stdlib"/lib-dynload/_{ssl,ctypes}.*
    ln -s "${python##*/}" "$root/usr/bin/python3"
    tar -C "$stdlib" --exclude './config-*' --exclude './test' --exclude './idlelib' -c . | tar -C "$root$stdlib" -x
    import "$(name_of python)" "$root" --change 'ENV PATH=/usr/bin:/bin'
}

# require_from_conda DIR PROGRAM PACKAGE=VERSION...: installs the packages in DIR, unless DIR/PROGRAM exists.
require_from_conda() {
    local dir=$1 program=$2
    [[ ! -x $dir/$program ]] || return 0

    has micromamba || fail "install micromamba, which installs ${program##*/}"
    rm -rf -- "$dir"
    conda_install "$dir" "${@:3}"
}

# Debian's nginx is too old for the recipe for Compose. This version and Traefik's are the latest on conda-forge.
nginx_version=1.31.1
installed_nginx=$repository/target/nginx-$nginx_version

require_nginx() { require_from_conda "$installed_nginx" sbin/nginx "nginx=$nginx_version" openssl=3 pcre2=10; }

# import_nginx NAME FILE
import_nginx() {
    local root=$folder/root
    mkdir -p "$root"/{etc,run,var/{lib,log,run,tmp}/nginx}
    copy_with_libraries "$root" "$2" /bin/sh
    printf '#!/bin/sh\nexec "%s" -p / "$@"\n' "$2" | install -m 755 /dev/stdin "$root/bin/nginx"

    echo 'nobody:x:65534:65534::/:' >"$root/etc/passwd"
    printf '%s:x:65534:\n' nobody nogroup >"$root/etc/group"
    import "$1" "$root" --change 'ENV PATH=/bin' --change 'CMD ["nginx", "-g", "daemon off;"]'
}

# import_program NAME FILE: builds an image that has that program.
import_program() {
    # Traefik needs the dynamic loader, which ldd lists only for the shell.
    copy_with_libraries "$folder/root" "$2" /bin/sh
    import "$1" "$folder/root" --change "ENV PATH=${2%/*}"
}

traefik_version=3.7.1
installed_traefik=$repository/target/traefik-$traefik_version

require_traefik() { require_from_conda "$installed_traefik" bin/traefik "traefik=$traefik_version"; }

import_php() {
    local root=$folder/root servers=(/usr/sbin/php-fpm*)
    mkdir -p "$root"/{etc,tmp}
    copy_with_libraries "$root" /usr/bin/php "${servers[-1]}" /usr/lib/php/*/posix.so /usr/share/zoneinfo/UTC
    ln -s "${servers[-1]}" "$root/usr/bin/php-fpm"
    echo 'root:x:0:0::/:' >"$root/etc/passwd"
    import php:8 "$root" --change 'ENV PATH=/usr/bin'
}

# Builds a substitute for the PostgreSQL image. Like the real one, it runs the SQL files that are mounted in
# /docker-entrypoint-initdb.d before it listens on TCP, where it requires a password.
import_postgres() {
    local root=$folder/root bin
    bin=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)

    mkdir -p "$root/etc"
    install -d -m 1777 "$root/tmp" "$root/var/run/postgresql"
    copy_with_libraries "$root" /bin/sh "$bin"/{initdb,postgres,pg_ctl,pg_isready,psql,pg_dump,pg_restore,createdb} \
        "$bin"/../lib/{plpgsql,dict_snowball}.so
    cp -RL --parents "/usr/share/postgresql/$(basename "$(dirname "$bin")")"/{*.*,timezonesets,tsearch_data,extension} \
        /usr/share/zoneinfo/UTC "$root"
    echo 'postgres:x:999:999::/tmp:/bin/sh' >"$root/etc/passwd"

    install -m 755 /dev/stdin "$root/start" <<'END'
#!/bin/sh -e
export PGDATA=/tmp/data
[ ! -e "$PGDATA" ] || exec postgres -h '*'
initdb --no-sync --locale=C --encoding=UTF8
echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
pg_ctl start --options "-h ''"
for file in /docker-entrypoint-initdb.d/*.sql; do [ ! -e "$file" ] || psql --set ON_ERROR_STOP=1 --file "$file"; done
pg_ctl stop
exec postgres -h '*'
END
    import "$(name_of postgres)" "$root" --change "ENV PATH=$bin:/bin" --change 'USER 999' --change 'CMD ["/start"]'
}

# import_rust_stub BINARY: builds a substitute for the Rust image, whose `cargo` only copies BINARY. Every stage of the
# Dockerfile then runs in seconds, without a network.
import_rust_stub() {
    local root=$folder/root
    copy_with_libraries "$root" /bin/{sh,mkdir,ln} /usr/bin/install "$1"
    printf '#!/bin/sh\ninstall -D "%s" target/release/oncegate\n' "$1" | install -m 755 /dev/stdin "$root/bin/cargo"
    import "$(base_of build)" "$root" --change 'ENV PATH=/usr/bin:/bin'
}

# Builds a substitute for the Rust image that compiles: Debian 12, a C compiler and the host's toolchain.
import_rust_toolchain() {
    local root=$folder/root name version
    name=$(base_of build)
    version=${name#rust:}
    [[ $(rustc --version) == "rustc ${version%-*}."* ]] || fail "the installed rustc version does not match $name"

    debootstrap --variant=minbase --include=gcc,libc6-dev,ca-certificates bookworm "$root" >"$folder/debootstrap.log"
    tar -C "$(rustc --print sysroot)" --exclude ./share -c . | tar -C "$root/usr/local" -x
    copy_certificates "$root"
    import "$name" "$root" --change 'ENV CARGO_HOME=/usr/local/cargo PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin'
}

# ---- oncegate's image

# package_binary BINARY: builds the image `oncegate` without the Dockerfile's build stage.
package_binary() {
    install -m 755 "$1" "$folder/oncegate"
    strip "$folder/oncegate"
    "$folder/clone/packaging/layout" "$folder/oncegate" "$folder/root/out"
    import oncegate-program "$folder/root"

    build --quiet -t oncegate --build-arg PROGRAM=oncegate-program --build-arg "ONCEGATE_COMMIT=$commit" \
        "$folder/clone" >/dev/null
}

# compile_image NAME COMMIT DIRECTORY
compile_image() {
    build --network host --progress plain -t "$1" --build-arg "ONCEGATE_COMMIT=$2" \
        ${CARGO_BUILD_JOBS:+--build-arg "CARGO_BUILD_JOBS=$CARGO_BUILD_JOBS"} "$3"
}

# save_images DIR: writes an archive of each image to DIR, whose name becomes their tag.
save_images() {
    local archives=$1 image name
    for image in oncegate "$(name_of postgres)" "$(name_of redis)" "$(name_of python)"; do
        # The substitutes get their own names, so that they never replace real images.
        name=localhost/oncegate-test/${image%:*}:${archives##*/}
        docker tag "$image" "$name"
        docker save "$name" | install -m 644 /dev/stdin "$archives/${image%:*}.tar"
    done
}
