//! The structure of the configuration file.
//!
//! Each field declares the name, type, description and default of one key. Deserialization, typo
//! suggestions, the JSON Schema and the tables in `docs/reference/configuration.md` all use these
//! declarations, so write the doc comments of fields for users. Defaults are written as they would
//! be in the file, and `de` applies them. An `Option` defaults to `""` and a `List` to `[]`, unless
//! the field declares another default.
//!
//! The parameters of the bounded types are the allowed range: the minimum in milliseconds for a
//! `BoundedDuration`, and the minimum and maximum for a `BoundedInt` or, in bytes, a `BoundedSize`.

use std::path::PathBuf;

use ipnet::IpNet;
use oncegate_core::idempotency::policy::ScopeSource;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    comma_list::allow_string,
    cors_section::Cors,
    jwt_section::Jwt,
    route_section::{Route, Rules},
    tls_section::{ClientTls, ServerTls, UpstreamTls},
    types::{
        BoundedDuration, BoundedInt, BoundedSize, ReplicaCount, UNLIMITED_SIZE,
        encryption_key::{EncryptionKeys, SecretKey},
        strings::{AdminListen, AdminToken, Namespace, OtlpEndpoint, ProblemBase},
    },
    value::{List, Located, remove_defaults},
};
use crate::{
    proxy::ListenAddress,
    store::{Credentials, Location},
    telemetry::log::Format,
    upstream::{ForwardedStyle, HostPolicy, HttpVersion, Target},
};

/// The contents of a configuration file.
#[derive(Deserialize, JsonSchema)]
#[schemars(title = "oncegate configuration")]
pub(super) struct ConfigFile {
    /// The listener for client requests.
    pub(super) server: Server,
    /// The API that requests are forwarded to.
    pub(super) upstream: Upstream,
    /// Storage for idempotency records.
    pub(super) store: Store,
    /// Rules for requests that match no route. Routes inherit them.
    pub(super) defaults: Rules,
    /// Verification of JWT Bearer tokens.
    pub(super) jwt: Jwt,
    /// Access for browser scripts on other origins.
    pub(super) cors: Cors,
    /// The admin API, health checks and metrics.
    pub(super) admin: Admin,
    /// Resource limits for this instance.
    pub(super) limits: Limits,
    /// Log level and format.
    pub(super) log: Log,
    /// OpenTelemetry trace export.
    pub(super) telemetry: Telemetry,
    /// Rules for matching requests. The most specific path wins, then the first in the file. Unset
    /// keys are inherited from `[defaults]`.
    // Routes are deserialized separately, once the values that they inherit are known.
    #[serde(skip)]
    #[schemars(!skip, rename = "route", title = "`[[route]]` tables", extend("default" = []))]
    pub(super) routes: Vec<Route>,
}

impl ConfigFile {
    /// Returns the rules of every route and of `[defaults]`.
    pub(super) fn all_rules(&self) -> impl Iterator<Item = &Rules> {
        let of_routes = self.routes.iter().map(|route| &route.rules);
        of_routes.chain([&self.defaults])
    }

    /// Returns the `scope` entries of `[defaults]` and of every route.
    pub(super) fn scope_sources(&self) -> impl Iterator<Item = &Located<ScopeSource>> {
        let of_defaults = self.defaults.scope.value.iter();
        let of_routes = self
            .routes
            .iter()
            .flat_map(|route| &route.rules.scope.value);
        of_defaults.chain(of_routes)
    }
}

/// The `[server]` section: the listener for client requests.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Server {
    /// Address to listen on: `HOST:PORT` or `unix:PATH`.
    #[schemars(extend("default" = "127.0.0.1:8080"))]
    pub(super) listen: Located<ListenAddress>,
    /// TLS for client connections. Certificate files are reloaded when they change.
    pub(super) tls: ServerTls,
    /// Networks allowed to set `Forwarded`, `X-Forwarded-*` and `trusted-header:NAME` headers.
    /// These headers are removed from all other requests. Example: `"10.0.0.0/8"`. Peers on a Unix
    /// socket are always trusted.
    #[schemars(transform = allow_string)]
    pub(super) trusted_proxies: List<IpNet>,
    /// Maximum concurrent client connections. Further connections wait to be accepted.
    #[schemars(extend("default" = 10000))]
    pub(super) max_connections: Located<BoundedInt<1, 1_000_000>>,
    /// Maximum size of the request line and headers. Larger requests, or those with over 100
    /// headers, get 431 or 414.
    #[schemars(extend("default" = "64KiB"))]
    pub(super) max_header_bytes: Located<BoundedSize<1024, { 16 << 20 }>>,
    /// Time allowed to receive the request headers, from the first byte.
    #[schemars(extend("default" = "10s"))]
    pub(super) header_timeout: Located<BoundedDuration<1>>,
    /// Time for which the body of a protected request may stall, or fall behind 1 KiB per second,
    /// before it gets 408.
    #[schemars(extend("default" = "60s"))]
    pub(super) body_timeout: Located<BoundedDuration<1>>,
    /// Time before an idle keep-alive connection is closed. A client that reads none of its
    /// response for four times as long is disconnected.
    #[schemars(extend("default" = "75s"))]
    pub(super) idle_timeout: Located<BoundedDuration<1>>,
    /// Time to keep serving at shutdown while `/readyz` fails, so that load balancers can remove
    /// the instance.
    #[schemars(extend("default" = "0s"))]
    pub(super) shutdown_delay: Located<BoundedDuration<0>>,
    /// Time for running requests to finish after the listener closes. Protected requests that are
    /// still running after that are recorded with an unknown outcome.
    #[schemars(extend("default" = "60s"))]
    pub(super) shutdown_grace: Located<BoundedDuration<0>>,
    /// Prefix of the `type` member in error responses (RFC 9457).
    #[schemars(extend("default" = "urn:oncegate:problem:"))]
    pub(super) problem_base: Located<ProblemBase>,
}

/// The `[upstream]` section: the API that requests are forwarded to.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Upstream {
    /// Address of the API: `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`. Paths are not
    /// rewritten. With a list, requests are spread over all URLs and their DNS addresses.
    #[schemars(required, transform = allow_string, transform = remove_defaults)]
    pub(super) url: Option<List<Target>>,
    /// HTTP version: `auto` (negotiated over TLS, otherwise 1.1), `1.1`, or `2` (with or without
    /// TLS).
    #[schemars(extend("default" = "auto"))]
    pub(super) http: Located<HttpVersion>,
    /// TLS settings for an `https://` upstream.
    pub(super) tls: UpstreamTls,
    /// Time allowed to connect. Also limits how long a protected request waits for a free
    /// connection.
    #[schemars(extend("default" = "2s"))]
    pub(super) connect_timeout: Located<BoundedDuration<1>>,
    /// Time to wait for response headers before the client gets 504. A protected request continues
    /// in the background. At most `max_execution`. A route can override it.
    #[schemars(extend("default" = "60s"))]
    pub(super) response_timeout: Located<BoundedDuration<1>>,
    /// Total time allowed for a protected upstream request. Must be shorter than every `retention`.
    #[schemars(extend("default" = "15m"))]
    pub(super) max_execution: Located<BoundedDuration<1>>,
    /// HTTP/1.1 connections are reused only after the upstream has kept one open and idle for this
    /// long, and then only within half of this time. `0s` closes each one after its response.
    #[schemars(extend("default" = "1s"))]
    pub(super) idle_reuse: Located<BoundedDuration<0>>,
    /// Maximum concurrent protected upstream requests, including those whose outcome is being
    /// written to the store. Further requests wait up to `connect_timeout`, then get 503. With a
    /// `[[route]]` and a limit of 10 or more, one route can use three quarters of it, and the rest
    /// is kept for other routes.
    #[schemars(extend("default" = 256))]
    pub(super) max_connections: Located<BoundedInt<1, 1_000_000>>,
    /// The `Host` header to send: `preserve` (the client's) or `upstream` (the host in `url`).
    #[schemars(extend("default" = "preserve"))]
    pub(super) host: Located<HostPolicy>,
    /// Forwarding headers to add: `x-forwarded`, `forwarded`, `both` or `none`.
    #[schemars(extend("default" = "x-forwarded"))]
    pub(super) forwarded: Located<ForwardedStyle>,
}

/// The `[store]` section: storage for idempotency records.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Store {
    /// Store location: `file:PATH` (embedded, durable), `memory:` (lost on exit), or a
    /// `postgres://`, `redis://`, `redis+unix:`, `redis+sentinel://` or `redis+cluster://` URL. For
    /// Redis with TLS, use `rediss://`, `rediss+sentinel://` or `rediss+cluster://`. `valkey` can
    /// replace `redis` in each scheme. Credentials from `${file:PATH}` are read again for each new
    /// connection. For a configuration in `/etc/oncegate`, the default is in `/var/lib/oncegate`.
    #[schemars(extend("default" = "file:oncegate.db"))]
    pub(super) url: Located<Location>,
    /// Password or token for PostgreSQL or Redis, instead of one in `url`. It is not
    /// percent-encoded. From `${file:PATH}`, it is read again for each new connection.
    pub(super) password: Located<Option<String>>,
    /// Separates deployments in one store. Instances with the same store and namespace share their
    /// records. 1 to 64 letters, digits, `.`, `_` or `-`.
    #[schemars(extend("default" = "oncegate"))]
    pub(super) namespace: Located<Namespace>,
    /// Timeout for one store command. Reserving an idempotency key may take up to four times as
    /// long.
    #[schemars(extend("default" = "250ms"))]
    pub(super) timeout: Located<BoundedDuration<1>>,
    /// Allow a Redis that can evict keys. A retry whose record was evicted is executed again.
    #[schemars(extend("default" = false))]
    pub(super) allow_eviction: Located<bool>,
    /// Confirms that `maxmemory-policy` is `noeviction` on a Redis that does not report it, which
    /// is otherwise rejected. Has no effect on a Redis that reports its policy.
    #[schemars(extend("default" = false))]
    pub(super) assume_noeviction: Located<bool>,
    /// Confirms that a PostgreSQL with `fsync = off`, which is otherwise rejected, has a storage
    /// layer that makes commits durable, as Neon does. If it has none, a crash can lose records,
    /// and their retries execute again.
    #[schemars(extend("default" = false))]
    pub(super) assume_durable: Located<bool>,
    /// How long new keys get 503 after Redis has lost data. Afterwards, a retry of a lost key is
    /// executed again.
    #[schemars(extend("default" = "60s"))]
    pub(super) quarantine: Located<BoundedDuration<1000>>,
    /// Size limit of the embedded or PostgreSQL store. When it is full, new keys get 503 and
    /// replays still work. The embedded store also stops when its disk is nearly full, and its
    /// write-ahead log uses 8 to 32 MiB more. For PostgreSQL, set it well below the server's free
    /// space, which oncegate cannot see.
    #[schemars(extend("default" = "8GiB"))]
    pub(super) max_size: Located<BoundedSize<{ 1 << 20 }, UNLIMITED_SIZE>>,
    /// Key for encrypting stored responses and references: 32 random bytes in base64, preferably
    /// from `${file:PATH}`. In a list, the first key encrypts, all keys decrypt, and `""` accepts
    /// unencrypted responses. Generate one with `openssl rand -base64 32`.
    #[schemars(extend("default" = ""))]
    pub(super) encryption_key: EncryptionKeys,
    /// Key for hashing record IDs, fingerprints and credentials, in the same format. Required with
    /// `encryption_key`. Changing it changes every record ID, so it is not meant to be rotated.
    #[schemars(extend("default" = ""))]
    pub(super) hash_key: Located<SecretKey>,
    /// Number of Redis replicas that must acknowledge reserving an idempotency key and storing its
    /// outcome. If too few acknowledge the reservation, the request gets 503. If too few
    /// acknowledge the outcome, the response has `Idempotency-Status: unrecorded`. With `0`, a
    /// failover can lose recent records. Required for Sentinel and Cluster; otherwise empty means
    /// `0`.
    #[schemars(extend("default" = ""))]
    pub(super) wait_replicas: Located<ReplicaCount>,
    /// Sentinel credentials: `USER:PASS` or `:PASS`. The credentials in `url` are used for Redis
    /// itself.
    pub(super) sentinel_auth: Located<Option<Credentials>>,
    /// TLS settings for PostgreSQL and the `rediss` schemes. For PostgreSQL, Sentinel and Cluster,
    /// setting any key here also enables TLS.
    pub(super) tls: ClientTls,
}

/// The `[admin]` section: the listener for the admin API, health checks and metrics.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Admin {
    /// Address of the admin API, health checks and metrics: `HOST:PORT` or `off`.
    #[schemars(extend("default" = "127.0.0.1:9180"))]
    pub(super) listen: Located<AdminListen>,
    /// Bearer token for the admin API and the web console. If both this and `token_file` are empty,
    /// only health checks and `/metrics` work.
    pub(super) token: Located<Option<AdminToken>>,
    /// File that holds the token if `token` is empty. `oncegate run` creates a missing file with a
    /// random token. Empty turns that off. For a configuration in `/etc/oncegate`, the default is
    /// in `/var/lib/oncegate`.
    #[schemars(extend("default" = "oncegate.token"))]
    pub(super) token_file: Located<Option<PathBuf>>,
}

/// The `[limits]` section: resource limits for one instance.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Limits {
    /// Total memory for protected requests, their responses and their buffers. At the limit,
    /// stalled uploads get 503 first, then large requests. Responses up to 64 KiB are stored even
    /// at the limit; larger ones are only forwarded, and their retries get 409
    /// `response-not-stored`. Unread responses are aborted above three quarters of the limit.
    #[schemars(extend("default" = "256MiB"))]
    pub(super) body_memory: Located<BoundedSize<1024, UNLIMITED_SIZE>>,
    /// Maximum number of duplicate requests waiting for an original to finish. Further duplicates
    /// get 409 immediately.
    #[schemars(extend("default" = 1024))]
    pub(super) waiters: Located<BoundedInt<1, 1_000_000>>,
    /// Maximum number of duplicate requests waiting on the same idempotency key.
    #[schemars(extend("default" = 32))]
    pub(super) waiters_per_key: Located<BoundedInt<1, 1_000_000>>,
    /// Maximum new keys per credential per second, or `0` for no limit. Further keys get 503.
    /// Retries are not counted.
    #[schemars(extend("default" = 0))]
    pub(super) new_keys_per_caller: Located<BoundedInt<0, 1_000_000>>,
}

/// The `[log]` section: log level and format.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Log {
    /// Minimum log level: `error`, `warn`, `info`, `debug` or `trace`.
    #[schemars(extend("default" = "info"))]
    pub(super) level: Located<tracing::Level>,
    /// Log format: `text`, `json`, or `auto` (text on a terminal, otherwise JSON).
    #[schemars(extend("default" = "auto"))]
    pub(super) format: Located<Format>,
    /// Log each request's path, without the query, instead of its route's template, and list the
    /// busiest unmatched paths in `oncegate report`. Paths can contain secrets.
    #[schemars(extend("default" = false))]
    pub(super) path: Located<bool>,
}

/// The `[telemetry]` section: OpenTelemetry trace export.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Telemetry {
    /// OTLP/HTTP collector for traces, such as `http://HOST:4318`; `/v1/traces` is appended. Empty
    /// disables export. The `OTEL_*` environment variables take precedence. A build from source
    /// needs the `otlp` feature.
    pub(super) otlp_endpoint: Located<Option<OtlpEndpoint>>,
}
