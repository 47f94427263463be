#!/usr/bin/env bash
# Tests of the image and its build.
# shellcheck disable=SC2034,SC2154

image() {
    local size base needs file
    size=$(docker image inspect -f '{{.Size}}' oncegate)
    base=$(docker image inspect -f '{{.Size}}' "$(base_of runtime)")
    say "the image has $((size >> 10)) KiB, $(((size - base) >> 10)) KiB of them on top of its base"
    ((size - base <= max_added_mib << 20)) || fail "$title: it adds more than $max_added_mib MiB to its base"
    expect "the commit in its labels" "$commit" \
        "$(docker image inspect -f '{{index .Config.Labels "org.opencontainers.image.revision"}}' oncegate)"
    expect "user" 65532:65532 "$(docker image inspect -f '{{.Config.User}}' oncegate)"
    docker create --name contents oncegate >/dev/null
    docker cp contents:/oncegate "$folder/shipped"
    docker export contents | tar -t >"$folder/listing"
    # The packaged manual page and completions must come from the packaged binary.
    docker cp contents:/usr/share "$folder/share"
    "$folder/shipped" man | cmp - "$folder/share/man/man1/oncegate.1" || fail "$title: the manual page differs from the binary's output"
    for file in bash:bash-completion/completions/oncegate zsh:zsh/vendor-completions/_oncegate \
        fish:fish/vendor_completions.d/oncegate.fish; do
        "$folder/shipped" completions "${file%%:*}" | cmp - "$folder/share/${file#*:}" ||
            fail "$title: completions differ from the binary's output: $file"
    done
    bash -n "$folder/share/bash-completion/completions/oncegate" || fail "$title: the bash completions have a syntax error"
    docker rm contents >/dev/null
    # The binary must also run on the real distroless/cc image, which has libgcc_s and Debian's libc6 2.36.
    needs=$(readelf -d "$folder/shipped" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' |
        grep -vxE 'libc\.so\.6|libm\.so\.6|libpthread\.so\.0|libdl\.so\.2|libgcc_s\.so\.1|ld-linux.*' || true)
    expect "libraries missing from the base image" "" "$needs"
    needs=$(readelf -V "$folder/shipped" | grep -o 'GLIBC_[0-9.]*' | sort -V | tail -n 1)
    expect "the newer of $needs and Debian 12's" GLIBC_2.36 "$(printf '%s\nGLIBC_2.36\n' "$needs" | sort -V | tail -n 1)"
    for file in oncegate etc/oncegate/oncegate.toml usr/share/man/man1/oncegate.1 \
        usr/share/doc/oncegate/LICENSE-{APACHE,MIT} \
        usr/share/bash-completion/completions/oncegate usr/share/zsh/vendor-completions/_oncegate \
        usr/share/fish/vendor_completions.d/oncegate.fish var/lib/oncegate/; do
        grep -qxF "$file" "$folder/listing" || fail "$title: no $file in the image"
    done
    expect "shells in the image" "" "$(grep -E '(^|/)(sh|bash|dash|busybox)$' "$folder/listing" || true)"
    expect "failpoint strings in the binary" 0 "$(grep -caE 'ONCEGATE_DEFECT|ONCEGATE_CRASH_AT|failpoints. feature' "$folder/shipped" || true)"
}

# Builds another commit, which changes both crates. The changed files look older than anything in the cache.
second_build() {
    local title="a second build" changed=$folder/changed
    cp -a "$folder/clone" "$changed"
    printf '/// A change.\npub const CHANGE: &str = "changed";\n' >>"$changed/core/src/lib.rs"
    printf '//! A change.\nfn main() { println!("{} {}", oncegate_core::CHANGE, env!("ONCEGATE_COMMIT")); }\n' \
        >"$changed/src/main.rs"
    touch --date 2001-01-01 "$changed/core/src/lib.rs" "$changed/src/main.rs"

    compile oncegate-changed second "$changed" 2>&1 | tee "$folder/output"
    expect "the compiled crates" "oncegate oncegate-core" \
        "$(sed -n 's/.* Compiling \([^ ]*\) .*/\1/p' "$folder/output" | sort -u | xargs)"
    expect "the binary's output" "changed second" "$(docker run --rm --network none oncegate-changed)"
    say "a second build reused the dependencies, and contains the change"
}
