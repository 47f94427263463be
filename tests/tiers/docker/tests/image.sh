# shellcheck shell=bash disable=SC2154
# Tests of the image and its build.

# image_metadata PROGRAM
image_metadata() {
    local size base max_added_mib=64
    # A release binary gets a lower limit than a debug binary.
    [[ $1 != --full ]] || max_added_mib=32

    size=$(docker image inspect -f '{{.Size}}' oncegate)
    base=$(docker image inspect -f '{{.Size}}' "$(base_of runtime)")
    log "the image has $((size >> 10)) KiB, $(((size - base) >> 10)) KiB of them on top of its base"
    ((size - base <= max_added_mib << 20)) || fail "the image adds more than $max_added_mib MiB to its base"

    expect "the commit in its labels" "$commit" \
        "$(docker image inspect -f '{{index .Config.Labels "org.opencontainers.image.revision"}}' oncegate)"
    expect "user" 65532:65532 "$(docker image inspect -f '{{.Config.User}}' oncegate)"
}

# Copies the image's files to $folder/image.
unpack_image() {
    mkdir "$folder/image"
    docker create --name contents oncegate >/dev/null
    docker export contents | tar -C "$folder/image" -x
    docker rm contents >/dev/null
}

image_files() {
    local root=$folder/image share=$folder/image/usr/share file
    [[ -f $root/etc/oncegate/oncegate.toml ]] || fail "the image has no configuration file"
    [[ -d $root/var/lib/oncegate ]] || fail "the image has no state directory"
    expect_no_output "shells" find "$root" -name sh -o -name bash -o -name dash -o -name busybox

    for file in LICENSE-APACHE LICENSE-MIT LICENSE-THIRD-PARTY; do
        cmp "$file" "$share/doc/oncegate/$file"
    done

    # The manual page and the completions must come from the packaged binary.
    "$root/oncegate" man | cmp - "$share/man/man1/oncegate.1"
    "$root/oncegate" completions bash | cmp - "$share/bash-completion/completions/oncegate"
    "$root/oncegate" completions zsh | cmp - "$share/zsh/vendor-completions/_oncegate"
    "$root/oncegate" completions fish | cmp - "$share/fish/vendor_completions.d/oncegate.fish"
    bash -n "$share/bash-completion/completions/oncegate"
}

# The binary must also run on the real distroless/cc image, which has libgcc_s and Debian's libc6 2.41.
image_binary() {
    local binary=$folder/image/oncegate libraries glibc
    libraries=$(readelf -d "$binary" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p')
    expect_no_output "libraries missing from the base image" \
        sed -E '/^(lib[cm]\.so\.6|libpthread\.so\.0|libdl\.so\.2|libgcc_s\.so\.1|ld-linux.*)$/d' <<<"$libraries"

    glibc=$(readelf -V "$binary" | grep -o 'GLIBC_[0-9.]*' | sort -V | tail -n 1)
    printf '%s\n' "$glibc" GLIBC_2.41 | sort -CV || fail "the binary needs $glibc"

    expect "failpoint strings" 0 "$(grep -caE 'ONCEGATE_DEFECT|ONCEGATE_CRASH_AT|failpoints. feature' "$binary")"
}

readme_commands() { quietly env -u DOCKER_BUILDKIT "$folder/clone/tests/tiers/docker/readme"; }

# Builds another commit, which changes both crates. The changed files look older than anything in the cache.
second_build() {
    local changed=$folder/changed
    cp -a "$folder/clone" "$changed"
    printf '/// A change.\npub const CHANGE: &str = "changed";\n' >>"$changed/core/src/lib.rs"
    printf '//! A change.\nfn main() { println!("{} {}", oncegate_core::CHANGE, env!("ONCEGATE_COMMIT")); }\n' \
        >"$changed/src/main.rs"
    touch --date 2001-01-01 "$changed/core/src/lib.rs" "$changed/src/main.rs"

    compile_image oncegate-changed second "$changed" 2>&1 | tee "$folder/output"
    expect "the compiled crates" "oncegate oncegate-core" \
        "$(sed -n 's/.* Compiling \([^ ]*\) .*/\1/p' "$folder/output" | sort -u | xargs)"
    expect "the binary's output" "changed second" "$(docker run --rm --network none oncegate-changed)"
    log "a second build reused the dependencies, and contains the change"
}
