# The oncegate image. It has no shell, runs as a non-root user and supports a read-only root file system.
#
#   docker build -t oncegate .
#   docker run --name oncegate -p 8080:8080 -p 127.0.0.1:9180:9180 -e ONCEGATE_UPSTREAM=http://api:9000 \
#       -v oncegate:/var/lib/oncegate -e ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db \
#       --env-file ~/oncegate.env oncegate
#
# docker/README.md shows how to generate oncegate.env, which has the store's two keys.
#
# `oncegate --help` lists the environment variables. For routes and other settings, also mount a directory that contains
# your oncegate.toml at /etc/oncegate.
#
# This compiles without profile-guided optimization. `packaging/release --image NAME` packages an optimized binary
# instead, by naming an image whose /out directory was written by `packaging/layout`:
#
#   docker build -t oncegate --build-arg PROGRAM=that-image .

# The stage or image that provides /out.
ARG PROGRAM=build

# CI builds and tests on this image too. Its version is the manifest's rust-version.
FROM rust:1.100-bookworm AS build
WORKDIR /build
# Limits parallel compilation on a shared machine: --build-arg CARGO_BUILD_JOBS=1
ARG CARGO_BUILD_JOBS

COPY Cargo.toml Cargo.lock ./
COPY .cargo/config.toml .cargo/
COPY core/Cargo.toml core/
# Not compiled, but Cargo loads every member of the workspace.
COPY tests/shared/support/Cargo.toml tests/shared/support/Cargo.toml
COPY tests/tiers/model/Cargo.toml tests/tiers/model/Cargo.toml
# Compiles the dependencies in a layer that does not depend on the sources. A cache mount would need BuildKit.
# Without `cargo clean`, Cargo would keep the placeholders instead of compiling sources that are older than they are.
RUN mkdir src core/src \
    && echo '//! A placeholder.' > core/src/lib.rs \
    && echo '//! A placeholder.' > src/lib.rs \
    && printf '//! A placeholder.\nfn main() {}\n' > src/main.rs \
    && cargo build --release --locked --features otlp \
    && cargo clean --release --locked --package oncegate --package oncegate-core

# Reported in the oncegate_build_info metric: --build-arg ONCEGATE_COMMIT="$(git rev-parse HEAD)"
# A new value repeats every later step, so it is declared after the dependencies.
ARG ONCEGATE_COMMIT=unknown
COPY core core
COPY src src
COPY packaging/layout packaging/layout
RUN cargo build --release --locked --features otlp \
    && packaging/layout target/release/oncegate /out

FROM ${PROGRAM} AS program

FROM gcr.io/distroless/cc-debian13:nonroot AS runtime
ARG ONCEGATE_COMMIT=unknown
LABEL org.opencontainers.image.title="oncegate" \
      org.opencontainers.image.description="A reverse proxy that adds Idempotency-Key support to an unmodified HTTP API" \
      org.opencontainers.image.version="0.1.0" \
      org.opencontainers.image.revision="${ONCEGATE_COMMIT}" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"

# The binary, an empty configuration file, the manual page and shell completions.
COPY --from=program /out/root /
COPY LICENSE-APACHE LICENSE-MIT LICENSE-THIRD-PARTY /usr/share/doc/oncegate/
# The embedded store's directory. Mount a persistent volume here.
COPY --from=program --chown=65532:65532 /out/state /var/lib/oncegate

# The distroless `nonroot` user. Kubernetes needs a numeric ID to enforce runAsNonRoot.
USER 65532:65532
VOLUME ["/var/lib/oncegate"]
WORKDIR /var/lib/oncegate
# Naming the file makes a mount without it an error, and ignores an oncegate.toml in the writable volume.
ENV ONCEGATE_CONFIG=/etc/oncegate/oncegate.toml
# Changes only defaults, such as the listen addresses, so that your file can override them. It also makes
# `store.url` required.
ENV ONCEGATE_DEFAULTS=container
# The proxy listener and the admin listener.
EXPOSE 8080 9180
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=5s --retries=3 CMD ["/oncegate", "healthcheck"]
ENTRYPOINT ["/oncegate"]
CMD ["run"]
