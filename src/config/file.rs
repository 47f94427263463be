//! The structure of the configuration file. Every section is declared here or in a submodule. Its
//! values are parsed in `types`, and checked against each other in `validate`.
//!
//! Each field declares the name, type, description and default of one key. Deserialization, typo
//! suggestions, the JSON Schema and the tables in `docs/reference/configuration.md` all use these
//! declarations, so write the doc comments of fields for users. Defaults are written as they would
//! be in the file, and `de` applies them. An `Option` defaults to `""` and a `List` to `[]`, unless
//! the field declares another default.
//!
//! A link in a field's doc comment is relative to `docs/reference`.
//!
//! The parameters of the bounded types are the allowed range: the minimum in milliseconds for a
//! `BoundedDuration`, and the minimum and maximum for a `BoundedInt` or, in bytes, a `BoundedSize`.

pub(super) mod outcome;
mod route;
pub(super) mod tls;

use std::{collections::HashSet, path::PathBuf};

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;

pub(super) use self::route::{Fingerprint, Probe, Route, RouteSelector, Rules};
use self::tls::{ClientTls, ServerTls, UpstreamTls};
use super::{
    comma_list::allow_string,
    types::{
        BoundedDuration, BoundedInt, BoundedSize, JwksLocation, Origin, ReplicaCount,
        UNLIMITED_SIZE,
        encryption_key::{EncryptionKeys, SecretKey},
        strings::{AdminListen, AdminToken, Namespace, OtlpEndpoint, ProblemBase},
    },
    value::{List, Located, remove_defaults},
};
use crate::{
    jwt::Secret,
    proxy::ListenAddress,
    store::{Credentials, Location},
    telemetry::log::Format,
    upstream::{ForwardedStyle, HealthUri, HostPolicy, HttpVersion, Target},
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
    /// OpenTelemetry trace export (experimental).
    pub(super) telemetry: Telemetry,
    /// Rules for matching requests. The most specific path wins, then the first in the file. Unset
    /// keys are inherited from `[defaults]`.
    // Routes are deserialized separately, once the values that they inherit are known.
    #[serde(skip)]
    #[schemars(!skip, rename = "route", title = "`[[route]]` tables", extend("default" = []))]
    pub(super) routes: Vec<Route>,
}

impl ConfigFile {
    pub(super) fn all_rules(&self) -> impl Iterator<Item = &Rules> {
        let of_routes = self.routes.iter().map(|route| &route.rules);
        of_routes.chain([&self.defaults])
    }

    /// Returns the `setting` of each section, unless a section that `uses` it has the same one.
    ///
    /// A value in `[defaults]` may be used only by a route that inherits it. An inherited value
    /// keeps its span, so equal spans identify the sections that share a value.
    pub(super) fn unused<T>(
        &self,
        setting: fn(&Rules) -> &Located<T>,
        uses: impl Fn(&Rules) -> bool,
    ) -> Vec<&Located<T>> {
        let users = self.all_rules().filter(|rules| uses(rules));
        let used: HashSet<_> = users.map(|rules| &setting(rules).span).collect();

        let values = self.all_rules().map(setting);
        values.filter(|value| !used.contains(&value.span)).collect()
    }
}

/// The `[server]` section: the listener for client requests.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Server {
    /// Address to listen on for clients: `HOST:PORT` or `unix:PATH`.
    #[schemars(extend("default" = "127.0.0.1:8080"))]
    pub(super) listen: Located<ListenAddress>,
    /// TLS for client connections. Certificate files are reloaded when they change.
    pub(super) tls: ServerTls,
    /// Networks, such as `"10.0.0.0/8"`, whose peers may set `Forwarded`, `X-Forwarded-*` and
    /// `trusted-header:NAME` headers. Peers on a Unix socket are always trusted. oncegate removes
    /// these headers from other requests, except that the forwarding headers of `127.0.0.1` and
    /// `::1` pass unchanged. If it removes one from another non-public address, the upstream sees
    /// the client as `192.88.99.0`.
    #[schemars(transform = allow_string)]
    pub(super) trusted_proxies: List<IpNet>,
    /// Maximum number of open client connections. Further connections wait to be accepted.
    #[schemars(extend("default" = 10000))]
    pub(super) max_connections: Located<BoundedInt<1, 1_000_000>>,
    /// Maximum size of the request line and headers together. A larger request gets 431 or 414. So
    /// does a request with over 100 headers.
    #[schemars(extend("default" = "64KiB"))]
    pub(super) max_header_bytes: Located<BoundedSize<1024, { 16 << 20 }>>,
    /// Time limit for a client to send the request headers, from their first byte.
    #[schemars(extend("default" = "10s"))]
    pub(super) header_timeout: Located<BoundedDuration<1>>,
    /// Time for which the body of a protected request may stall before it gets 408. It also gets
    /// 408 if its body falls this far behind a rate of 1 KiB per second.
    #[schemars(extend("default" = "60s"))]
    pub(super) body_timeout: Located<BoundedDuration<1>>,
    /// Time after which an idle keep-alive connection is closed. oncegate disconnects a client that
    /// reads none of its response for four times as long.
    #[schemars(extend("default" = "75s"))]
    pub(super) idle_timeout: Located<BoundedDuration<1>>,
    /// Time to keep serving at shutdown while `/readyz` fails. That lets load balancers remove the
    /// instance.
    #[schemars(extend("default" = "0s"))]
    pub(super) shutdown_delay: Located<BoundedDuration<0>>,
    /// Time that running requests have to finish after the listener closes. A protected request
    /// that is still running after that is recorded with an unknown outcome.
    #[schemars(extend("default" = "60s"))]
    pub(super) shutdown_grace: Located<BoundedDuration<0>>,
    /// Prefix of the `type` member of an error response (RFC 9457).
    #[schemars(extend("default" = "urn:oncegate:problem:"))]
    pub(super) problem_base: Located<ProblemBase>,
    /// HTML that [a browser gets](http.md#the-page-for-browsers) in place of oncegate's own errors,
    /// usually `"${file:error.html}"`. It is sent as it is. If empty, a built-in page in English is
    /// used.
    pub(super) error_page: Located<Option<String>>,
}

/// The `[upstream]` section: the API that requests are forwarded to.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Upstream {
    /// Address to forward requests to: `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`.
    /// Paths are not rewritten. With a list, oncegate [spreads
    /// requests](configuration.md#load-balancing) over all URLs and their DNS addresses.
    #[schemars(required, transform = allow_string, transform = remove_defaults)]
    pub(super) url: Option<List<Target>>,
    /// Path of the API's [health check](health-checks.md), such as `/health`. Protected requests
    /// avoid an address whose check fails. In a URL, the host and scheme only set `Host` and
    /// `X-Forwarded-Proto`.
    pub(super) health_uri: Located<Option<HealthUri>>,
    /// Time for which a protected request waits, from its arrival, if no address is up. It requires
    /// `health_uri`. Keep it, plus the API's response time, below the clients' timeout.
    #[schemars(extend("default" = "8s"))]
    pub(super) try_duration: Located<BoundedDuration<0>>,
    /// HTTP version of upstream requests: `1.1`, `auto` or `2`. `auto` negotiates the version over
    /// TLS, and uses 1.1 without TLS. `2` works with or without TLS. With HTTP/2, callers
    /// [share connections](http.md#upstream-connections).
    #[schemars(extend("default" = "1.1"))]
    pub(super) http: Located<HttpVersion>,
    /// TLS settings for an `https://` upstream.
    pub(super) tls: UpstreamTls,
    /// Time limit for connecting to the upstream. A protected request also waits at most this long
    /// for a free connection.
    #[schemars(extend("default" = "2s"))]
    pub(super) connect_timeout: Located<BoundedDuration<1>>,
    /// Time to wait for the response headers before the client gets 504. A protected request then
    /// continues in the background. The value cannot exceed `max_execution`. A route can override
    /// it.
    #[schemars(extend("default" = "60s"))]
    pub(super) response_timeout: Located<BoundedDuration<1>>,
    /// Time limit for a whole protected upstream request. The value must be shorter than every
    /// `retention`.
    #[schemars(extend("default" = "15m"))]
    pub(super) max_execution: Located<BoundedDuration<1>>,
    /// Time for which the upstream must keep an idle HTTP/1.1 connection open before oncegate
    /// reuses connections. With `0s`, each request gets its own. Read about
    /// [the risks](http.md#upstream-connections) before you raise it.
    #[schemars(extend("default" = "0s"))]
    pub(super) idle_reuse: Located<BoundedDuration<0>>,
    /// Maximum number of concurrent protected upstream requests. A request also counts while its
    /// outcome is being written to the store. A further request waits up to `connect_timeout`, and
    /// then gets 503. Routes [share the limit](limits.md#limits-that-routes-share), and part
    /// of it can be reserved for each.
    #[schemars(extend("default" = 256))]
    pub(super) max_connections: Located<BoundedInt<1, 1_000_000>>,
    /// Source of the `Host` header that the upstream gets. `preserve` sends the client's.
    /// `upstream` sends the host in `url`.
    #[schemars(extend("default" = "preserve"))]
    pub(super) host: Located<HostPolicy>,
    /// Forwarding headers to add: `x-forwarded`, `forwarded`, `both` or `none`. For a peer at
    /// `127.0.0.1` or `::1` that is not in `server.trusted_proxies`, only a scheme or host that the
    /// upstream would lose is added. The address `192.88.99.0` is written even with `none`.
    #[schemars(extend("default" = "x-forwarded"))]
    pub(super) forwarded: Located<ForwardedStyle>,
}

/// The `[store]` section: storage for idempotency records.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Store {
    /// URL of the store, such as `file:PATH`, `memory:`, `postgres://…` or `redis://…`. [Store
    /// URLs](configuration.md#store-urls) lists every scheme. oncegate reads credentials from
    /// `${file:PATH}` again for each new connection. The [directory of the default
    /// file](configuration.md#default-paths) depends on where the configuration is.
    #[schemars(extend("default" = "file:oncegate.db"))]
    pub(super) url: Located<Location>,
    /// Password or token for PostgreSQL or Redis, instead of one in `url`. The value is not
    /// percent-encoded. oncegate reads a value from `${file:PATH}` again for each new connection.
    pub(super) password: Located<Option<String>>,
    /// Name that separates deployments in one store. Instances with the same store and namespace
    /// share their records. The name has 1 to 64 letters, digits, `.`, `_` or `-`.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = "oncegate", "x-stored-as" = "namespace"))]
    pub(super) namespace: Located<Namespace>,
    /// Time limit for one store command. Reserving an idempotency key may take up to four times as
    /// long.
    #[schemars(extend("default" = "1s"))]
    pub(super) timeout: Located<BoundedDuration<1>>,
    /// Whether to accept a Redis that can evict keys. A retry whose record was evicted executes
    /// again. See [Eviction policy](redis.md#eviction-policy).
    #[schemars(extend("default" = false))]
    pub(super) allow_eviction: Located<bool>,
    /// Confirmation that `maxmemory-policy` is `noeviction`. Without it, oncegate rejects a Redis
    /// that does not report its policy. The setting has no effect on a Redis that reports its
    /// policy.
    #[schemars(extend("default" = false))]
    pub(super) assume_noeviction: Located<bool>,
    /// Confirmation that PostgreSQL's storage layer makes commits durable, as Neon's does. Without
    /// it, oncegate rejects a server with `fsync = off`. If there is no such layer, a crash can
    /// lose records, and their retries execute again.
    #[schemars(extend("default" = false))]
    pub(super) assume_durable: Located<bool>,
    /// Time for which new keys get 503 after Redis has lost data. Afterwards, a retry of a lost key
    /// executes again. See [Quarantine](redis.md#quarantine).
    #[schemars(extend("default" = "60s"))]
    pub(super) quarantine: Located<BoundedDuration<1000>>,
    /// Maximum size of the embedded or PostgreSQL store. [When it is
    /// full](limits.md#when-the-store-fills), new keys get 503, and replays still work. The
    /// embedded store also stops when its disk is nearly full. Its write-ahead log uses 8 to 32 MiB
    /// more. For PostgreSQL, stay well below the server's free space, which oncegate cannot see.
    #[schemars(extend("default" = "8GiB"))]
    pub(super) max_size: Located<BoundedSize<{ 1 << 20 }, UNLIMITED_SIZE>>,
    /// Key that encrypts stored responses and references. It is 32 random bytes in base64, such as
    /// the output of `openssl rand -base64 32`. It should come from `${file:PATH}`. In a list, the
    /// first key encrypts, and all keys decrypt. An entry `""` accepts unencrypted responses.
    #[schemars(extend("default" = ""))]
    pub(super) encryption_key: EncryptionKeys,
    /// Whether to compress responses before encrypting them. A record's size can then [reveal a
    /// secret](../../SECURITY.md#with-an-encryption-key). Every instance reads both encodings.
    #[schemars(extend("default" = false))]
    pub(super) compress_encrypted: Located<bool>,
    /// Key for hashing record IDs, fingerprints and credentials. It has the same format as one
    /// `encryption_key`, and is required if that is set. Changing it changes every record ID, so it
    /// is not meant to be rotated.
    #[schemars(extend("default" = ""))]
    pub(super) hash_key: Located<SecretKey>,
    /// Number of Redis replicas that must acknowledge the reservation of an idempotency key, and
    /// later its outcome. Unless it counts all replicas, even a planned failover can lose recent
    /// records. Sentinel and Cluster require a value. For other URLs, an empty value means `0`. See
    /// [what happens when replicas are missing](redis.md#when-replicas-are-missing).
    #[schemars(extend("default" = ""))]
    pub(super) wait_replicas: Located<ReplicaCount>,
    /// Credentials for the Sentinels: `USER:PASS` or `:PASS`. oncegate uses the credentials in
    /// `url` for Redis itself.
    pub(super) sentinel_auth: Located<Option<Credentials>>,
    /// TLS settings for PostgreSQL and the `rediss` schemes. For PostgreSQL, Sentinel and Cluster,
    /// setting any key here also enables TLS.
    pub(super) tls: ClientTls,
}

/// The `[jwt]` section: verification of JWT Bearer tokens.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Jwt {
    /// Location of the JSON Web Key Set: an `https://` URL, or `file:PATH`. A scope with
    /// `jwt:CLAIM` requires either this or `secret`. A URL is refreshed every 1 to 10 minutes. A
    /// file is refreshed every 2 seconds.
    pub(super) jwks: Located<Option<JwksLocation>>,
    /// Shared secret whose UTF-8 bytes verify HS256, HS384 and HS512 tokens. It should have at
    /// least 32 bytes, and cannot be combined with `jwks`. An empty value means no secret.
    pub(super) secret: Located<Option<Secret>>,
    /// Required value of the `iss` claim. An empty value accepts any issuer.
    pub(super) issuer: Located<Option<String>>,
    /// Audiences, one of which the `aud` claim must contain. An empty list accepts any audience.
    pub(super) audience: List<String>,
}

/// The `[cors]` section: access for browser scripts on other origins.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Cors {
    /// Origins whose scripts may send the key header, and read oncegate's errors and replays. Each
    /// entry is an exact origin, such as `https://shop.example`. `["*"]` only lets every origin
    /// read the errors for its requests with a key. The upstream still sets the CORS headers of its
    /// own responses.
    pub(super) allow_origins: List<Origin>,
    /// Whether the allowed origins may also read the responses to requests with cookies
    /// (`credentials: "include"`). It cannot be combined with `["*"]`.
    #[schemars(extend("default" = false))]
    pub(super) allow_credentials: Located<bool>,
}

/// The `[admin]` section: the listener for the admin API, health checks and metrics.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Admin {
    /// Address of the admin API, health checks and metrics: `HOST:PORT` or `off`.
    #[schemars(extend("default" = "127.0.0.1:9180"))]
    pub(super) listen: Located<AdminListen>,
    /// Bearer token that the admin API and the web console require. If both this and `token_file`
    /// are empty, only health checks and `/metrics` work.
    pub(super) token: Located<Option<AdminToken>>,
    /// File that holds the token if `token` is empty. `oncegate run` creates a missing file with a
    /// random token. An empty value turns the file off. The [directory of the default
    /// file](configuration.md#default-paths) depends on where the configuration is.
    #[schemars(extend("default" = "oncegate.token"))]
    pub(super) token_file: Located<Option<PathBuf>>,
    /// Second bearer token, for support staff, that allows only GET requests. It must differ from
    /// the admin token, and is never generated.
    pub(super) read_token: Located<Option<AdminToken>>,
    /// Whether both tokens can read stored responses, including those that were stored while
    /// this was off. Each read is in the audit log.
    #[schemars(extend("default" = false))]
    pub(super) show_responses: Located<bool>,
}

/// The `[limits]` section: resource limits for one instance.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Limits {
    /// Memory that protected requests, their responses and their buffers share. At the limit,
    /// stalled uploads get 503 first, and then large requests do. [When memory runs
    /// out](limits.md#when-memory-runs-out) says which responses are not stored, and which are
    /// aborted.
    #[schemars(extend("default" = "256MiB"))]
    pub(super) body_memory: Located<BoundedSize<1024, UNLIMITED_SIZE>>,
    /// Maximum number of requests that wait for their original to finish, or for an upstream that
    /// is down. Further ones get 409 or 502 immediately.
    #[schemars(extend("default" = 1024))]
    pub(super) waiters: Located<BoundedInt<1, 1_000_000>>,
    /// Maximum number of concurrent retries that wait on the same idempotency key.
    #[schemars(extend("default" = 32))]
    pub(super) waiters_per_key: Located<BoundedInt<1, 1_000_000>>,
    /// Maximum number of new keys per second for each credential. Further keys get 503. Retries are
    /// not counted. `0` means no limit.
    #[schemars(extend("default" = 0))]
    pub(super) new_keys_per_caller: Located<BoundedInt<0, 1_000_000>>,
}

/// The `[log]` section: log level and format.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Log {
    /// Least severe level to log: `error`, `warn`, `info`, `debug` or `trace`.
    #[schemars(extend("default" = "info"))]
    pub(super) level: Located<tracing::Level>,
    /// Format of the log: `text`, `json` or `auto`. `auto` means text on a terminal, and JSON
    /// elsewhere.
    #[schemars(extend("default" = "auto"))]
    pub(super) format: Located<Format>,
    /// Whether to log each request's path, without the query, instead of its route's template.
    /// `oncegate report` then also lists the busiest unmatched paths. Paths can contain secrets.
    #[schemars(extend("default" = false))]
    pub(super) path: Located<bool>,
}

/// The `[telemetry]` section: OpenTelemetry trace export.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Telemetry {
    /// OTLP/HTTP collector to export traces to, such as `http://HOST:4318`. oncegate appends
    /// `/v1/traces`. An empty value disables the export. The `OTEL_*` environment variables take
    /// precedence. A build from source needs the `otlp` feature.
    pub(super) otlp_endpoint: Located<Option<OtlpEndpoint>>,
}
