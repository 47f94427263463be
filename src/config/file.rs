//! Declares every key of the configuration file with its type, default and description.
//!
//! Deserialization, typo suggestions and the JSON Schema are all derived from these declarations. The doc comment of
//! each key becomes its schema description, which users see in their editor.

use http::{HeaderName, Method};
use ipnet::IpNet;
use toml::de::DeTable;

use super::{
    de::{Located, Reader, Required, Span, Table, table},
    jwt_section::Jwt,
    schema::{Field, Shape},
    tls_section::{ClientTls, ServerTls, UpstreamTls},
    types::{
        BoundedDuration, BoundedInt, BoundedSize, MismatchStatus, WhenInFlight, WhenUnknown,
        encryption_key::EncryptionKeys,
        outcome::Outcome,
        store_url::SentinelAuth,
        strings::{
            AdminListen, AdminToken, AnyString, AuthorizeSetting, KeyRegex, Namespace, OtlpEndpoint, ProbeTarget,
            ProblemBase, RouteHost, ValidRouteName,
        },
    },
};
use crate::{
    idempotency::policy::{Anonymous, BodyFormat, Mode, OnStoreDown, ScopeSource, StatusPattern},
    proxy::ListenAddress,
    routes::PathTemplate,
    store::Location,
    telemetry::log::Format,
    upstream::{ForwardedStyle, HostPolicy, HttpVersion, Target},
};

/// A list in which each element has its own span.
pub(super) type List<T> = Located<Vec<Located<T>>>;

/// Upper bound for the body size limits. Bodies are buffered in memory, and a record must fit in every store.
const MAX_BODY_BYTES: u64 = 256 << 20;

table! {
    /// All top-level sections except `[[route]]`.
    Document {
        /// The listener for client requests.
        server: Server;
        /// The API that requests are forwarded to.
        upstream: Upstream;
        /// Storage for idempotency records.
        store: Store;
        /// Rules for requests that match no route. Routes inherit them.
        defaults: Rules;
        /// Verification of JWT Bearer tokens.
        jwt: Jwt;
        /// The admin API, health checks and metrics.
        admin: Admin;
        /// Resource limits for this instance.
        limits: Limits;
        /// Log level and format.
        log: Log;
        /// OpenTelemetry trace export.
        telemetry: Telemetry;
    }
}

table! {
    /// The `[server]` section: the listener for client requests.
    Server {
        /// Address to listen on: `HOST:PORT` or `unix:PATH`.
        listen: Located<ListenAddress> = "\"127.0.0.1:8080\"";
        /// TLS for client connections. Certificate files are reloaded when they change.
        tls: ServerTls;
        /// Networks allowed to set `Forwarded`, `X-Forwarded-*` and `trusted-header:NAME` headers. These headers are
        /// removed from all other requests.
        trusted_proxies: List<IpNet> = "[]";
        /// Maximum concurrent client connections. Further connections wait to be accepted.
        max_connections: Located<BoundedInt<1, 1_000_000>> = "10000";
        /// Maximum size of the request line and headers. Larger requests, or those with over 100 headers, get 431 or
        /// 414.
        max_header_bytes: Located<BoundedSize<1024, { 16 << 20 }>> = "\"64KiB\"";
        /// Time allowed to receive the request headers, from the first byte.
        header_timeout: Located<BoundedDuration<1>> = "\"10s\"";
        /// Time allowed to receive the whole body of a protected request.
        body_timeout: Located<BoundedDuration<1>> = "\"60s\"";
        /// Time before an idle keep-alive connection is closed.
        idle_timeout: Located<BoundedDuration<1>> = "\"75s\"";
        /// Time to keep serving at shutdown while `/readyz` fails, so that load balancers can remove the instance.
        shutdown_delay: Located<BoundedDuration<0>> = "\"0s\"";
        /// Time for running requests to finish after the listener closes. Protected requests that are still running
        /// after that are recorded with an unknown outcome.
        shutdown_grace: Located<BoundedDuration<0>> = "\"60s\"";
        /// Prefix of the `type` member in error responses (RFC 9457).
        problem_base: Located<ProblemBase> = "\"urn:oncegate:problem:\"";
    }
}

table! {
    /// The `[upstream]` section: the API that requests are forwarded to.
    Upstream {
        /// Address of the API: `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`. Paths are not rewritten.
        url: Required<Target>;
        /// HTTP version: `auto` (negotiated over TLS, otherwise 1.1), `1.1`, or `2` (with or without TLS).
        http: Located<HttpVersion> = "\"auto\"";
        /// TLS settings for an `https://` upstream.
        tls: UpstreamTls;
        /// Time allowed to connect. Also limits how long a protected request waits for a free connection.
        connect_timeout: Located<BoundedDuration<1>> = "\"2s\"";
        /// Time to wait for response headers before the client gets 504. A protected request continues in the
        /// background.
        response_timeout: Located<BoundedDuration<1>> = "\"60s\"";
        /// Total time allowed for a protected upstream request. Must be shorter than every `retention`.
        max_execution: Located<BoundedDuration<1>> = "\"15m\"";
        /// A pooled connection that has been idle for longer than this is not reused for a protected request.
        idle_reuse: Located<BoundedDuration<0>> = "\"2s\"";
        /// Maximum concurrent protected upstream requests. Further requests wait up to `connect_timeout`, then get 503.
        max_connections: Located<BoundedInt<1, 1_000_000>> = "256";
        /// The `Host` header to send: `preserve` (the client's) or `upstream` (the host in `url`).
        host: Located<HostPolicy> = "\"preserve\"";
        /// Forwarding headers to add: `x-forwarded`, `forwarded`, `both` or `none`.
        forwarded: Located<ForwardedStyle> = "\"x-forwarded\"";
    }
}

table! {
    /// The `[store]` section: storage for idempotency records.
    Store {
        /// Store location: `file:PATH` (embedded, durable), `memory:` (lost on exit),
        /// `redis://[USER:PASS@]HOST:PORT/DB`, `rediss://…` (TLS), `redis+unix:PATH`,
        /// `redis+sentinel://[USER:PASS@]HOST:PORT,…/NAME/DB` or `redis+cluster://[USER:PASS@]HOST:PORT,…`. Paths are
        /// relative to this file.
        url: Located<Location> = "\"file:oncegate.db\"";
        /// Separates deployments in one store. Instances with the same store and namespace share their records.
        namespace: Located<Namespace> = "\"oncegate\"";
        /// Timeout for one store command. Reserving an idempotency key may take up to four times as long.
        timeout: Located<BoundedDuration<1>> = "\"250ms\"";
        /// Allow a Redis that can evict keys. A retry whose record was evicted is executed again.
        allow_eviction: Located<bool> = "false";
        /// Size limit of the embedded store. When it is full, new keys get 503 and replays still work.
        max_size: Located<BoundedSize<{ 1 << 20 }, { 1 << 50 }>> = "\"8GiB\"";
        /// Key for encrypting stored responses and hashing record IDs: 32 random bytes in base64, preferably from
        /// `${file:PATH}`. In a list, the first key encrypts, all keys decrypt, and `""` accepts unencrypted responses.
        encryption_key: Located<EncryptionKeys> = "\"\"";
        /// Number of Redis replicas that must acknowledge reserving an idempotency key and storing its outcome. If too
        /// few acknowledge the reservation, the request gets 503. If too few acknowledge the outcome, the response has
        /// `Idempotency-Status: unrecorded`.
        wait_replicas: Located<BoundedInt<0, 100>> = "0";
        /// Sentinel credentials: `USER:PASS` or `:PASS`. The credentials in `url` are used for Redis itself.
        sentinel_auth: Located<SentinelAuth> = "\"\"";
        /// TLS settings for `rediss://`. For Sentinel and Cluster, setting any key here enables TLS.
        tls: ClientTls;
    }
}

table! {
    /// The keys that are valid in both `[defaults]` and `[[route]]`.
    Rules {
        /// `enforce` protects requests, `shadow` forwards them and counts what `enforce` would have done, and `off`
        /// only forwards.
        mode: Located<Mode> = "\"enforce\"";
        /// Methods to protect. A route matches only these methods.
        methods: List<Method> = "[\"POST\", \"PATCH\"]";
        /// Header name and format of the idempotency key.
        key: Key;
        /// Credentials that identify the caller: `header:NAME`, `cookie:NAME`, `jwt:CLAIM` (needs `[jwt]`),
        /// `client-cert` (needs `server.tls`) or `trusted-header:NAME` (needs `server.trusted_proxies`). If a request
        /// has several of them, they identify the caller together. With an empty list, all callers share their keys.
        scope: List<ScopeSource> = "[\"header:Authorization\", \"header:X-API-Key\"]";
        /// Handling of a request that has an idempotency key but none of the credentials listed in `scope`: `reject`
        /// (400) or `share` (treat such requests as coming from one caller).
        anonymous: Located<Anonymous> = "\"reject\"";
        /// Parts of a retry that must match the original request.
        fingerprint: Fingerprint;
        /// Handling of a duplicate while the original is running: `reject` (409) or `wait` for its response.
        in_flight: Located<WhenInFlight> = "\"reject\"";
        /// Maximum wait with `in_flight = "wait"`.
        wait_timeout: Located<BoundedDuration<1>> = "\"10s\"";
        /// Time a running request's idempotency key stays reserved unless its instance renews the reservation. A
        /// crashed instance is detected after this time. At least 1s and four times `store.timeout`.
        lease: Located<BoundedDuration<1000>> = "\"30s\"";
        /// Time a record is retained. After that, the same key executes again.
        retention: Located<BoundedDuration<1>> = "\"24h\"";
        /// Handling of a retry when the outcome is unknown: `hold` (409), `retry` (execute again) or `probe` (query the
        /// upstream).
        unknown: Located<WhenUnknown> = "\"hold\"";
        /// The upstream lookup used by `unknown = "probe"`.
        probe: Probe;
        /// Which upstream statuses mean that the request was executed, was not executed, or has an unknown outcome: a
        /// table of status lists, or the preset `stripe` or `success-only`.
        outcome: Outcome;
        /// Status returned when a key is reused for a different request: 422 or 409.
        mismatch_status: Located<MismatchStatus> = "422";
        /// Maximum body size of a protected request. Larger requests get 413.
        max_request_body: Located<BoundedSize<0, MAX_BODY_BYTES>> = "\"1MiB\"";
        /// Maximum response body size to store. A larger response is forwarded, and retries get 409.
        max_response_body: Located<BoundedSize<0, MAX_BODY_BYTES>> = "\"1MiB\"";
        /// Header filtering and authorization for replayed responses.
        replay: Replay;
        /// Maximum concurrent executions per route, or `0` for no limit. Further requests get 503.
        max_executions: Located<BoundedInt<0, 1_000_000>> = "0";
        /// Handling of requests while the store is unavailable: `reject` (503) or `bypass` (forward unprotected).
        store_down: Located<OnStoreDown> = "\"reject\"";
    }
}

table! {
    /// A route's `key` table: the header name and format of the idempotency key.
    Key {
        /// Name of the request header that carries the key.
        header: Located<HeaderName> = "\"Idempotency-Key\"";
        /// Reject requests without a key with 400.
        required: Located<bool> = "false";
        /// Maximum key length in bytes.
        max_length: Located<BoundedInt<1, 4096>> = "255";
        /// Regular expression that the whole key must match. Empty disables the check.
        pattern: Located<KeyRegex> = "\"\"";
    }
}

table! {
    /// A route's `fingerprint` table: the parts of a retry that must match the original request.
    Fingerprint {
        /// Body comparison mode: `raw`, `json`, `form`, `multipart` or `none`.
        body: Located<BodyFormat> = "\"raw\"";
        /// Body parts to exclude from the comparison: JSON Pointers for `json`, field names for `form`.
        ignore: List<AnyString> = "[]";
        /// Headers to compare in addition to `Content-Type` and `Content-Encoding`.
        headers: List<HeaderName> = "[]";
    }
}

table! {
    /// A route's `probe` table: how to query the upstream when it is unknown whether a request was executed.
    Probe {
        /// Path to `GET` with the caller's credentials, such as `/payments/{key}`.
        path: Located<ProbeTarget> = "\"\"";
        /// Statuses that mean the operation was executed. The probe response is stored and replayed.
        executed: List<StatusPattern> = "[200]";
        /// Statuses that mean the operation was not executed. A retry executes it once `settle` has passed.
        not_executed: List<StatusPattern> = "[404]";
        /// Longest time the upstream may keep processing a request after its connection is lost.
        settle: Located<BoundedDuration<0>> = "\"60s\"";
    }
}

table! {
    /// A route's `replay` table: header filtering and authorization for replayed responses.
    Replay {
        /// Additional headers to omit from replays. Per-response headers such as `Set-Cookie` are omitted by default.
        drop_headers: List<HeaderName> = "[]";
        /// Headers to replay even though they are omitted by default, such as `Set-Cookie`.
        keep_headers: List<HeaderName> = "[]";
        /// Request sent upstream with the caller's credentials before each replay, such as `GET /me`. A non-2xx
        /// response is returned instead of the replay. Empty disables the check.
        authorize: Located<AuthorizeSetting> = "\"\"";
    }
}

table! {
    /// The `[admin]` section: the listener for the admin API, health checks and metrics.
    Admin {
        /// Address of the admin API, health checks and metrics: `HOST:PORT` or `off`.
        listen: Located<AdminListen> = "\"127.0.0.1:9180\"";
        /// Bearer token for all endpoints except `/livez`, `/readyz` and `/metrics`. Empty disables the endpoints that
        /// need it.
        token: Located<AdminToken> = "\"\"";
    }
}

table! {
    /// The `[limits]` section: resource limits for one instance.
    Limits {
        /// Total memory for buffered bodies. Requests that would exceed it get 503.
        body_memory: Located<BoundedSize<1024, { 1 << 50 }>> = "\"256MiB\"";
        /// Maximum number of duplicate requests waiting for an original to finish. Further duplicates get 409
        /// immediately.
        waiters: Located<BoundedInt<1, 1_000_000>> = "1024";
        /// Maximum number of duplicate requests waiting on the same idempotency key.
        waiters_per_key: Located<BoundedInt<1, 1_000_000>> = "32";
        /// Maximum new keys per caller per second, or `0` for no limit. Further keys get 503. Retries are not counted.
        new_keys_per_caller: Located<BoundedInt<0, 1_000_000>> = "0";
    }
}

table! {
    /// The `[log]` section: log level and format.
    Log {
        /// Minimum log level: `error`, `warn`, `info`, `debug` or `trace`.
        level: Located<tracing::Level> = "\"info\"";
        /// Log format: `text`, `json`, or `auto` (text on a terminal, otherwise JSON).
        format: Located<Format> = "\"auto\"";
    }
}

table! {
    /// The `[telemetry]` section: OpenTelemetry trace export.
    Telemetry {
        /// OTLP/HTTP collector for traces, such as `http://HOST:4318`; `/v1/traces` is appended. Empty disables export.
        /// The `OTEL_*` environment variables take precedence.
        otlp_endpoint: Located<OtlpEndpoint> = "\"\"";
    }
}

table! {
    /// The keys that name a `[[route]]` and select its requests.
    RouteSelector {
        /// Unique route name, used in logs, metrics and records.
        name: Required<ValidRouteName>;
        /// Path template, such as `/payments`, `/accounts/{id}/transfers` or `/files/{*rest}`.
        path: Required<PathTemplate>;
        /// Host to match, such as `api.example.com` or `*.example.com`. Empty matches any host.
        host: Located<RouteHost> = "\"\"";
        /// Match the path case-insensitively. Set this if the upstream does.
        ignore_case: Located<bool> = "false";
    }
}

/// The JSON Schema description of `[[route]]`.
pub(super) const ROUTE_DOC: &str = "Rules for matching requests. The most specific path wins, then the first in \
     the file. Unset keys are inherited from [defaults].";

/// One `[[route]]`.
#[derive(Clone, PartialEq)]
pub(super) struct Route {
    pub(super) selector: RouteSelector,
    pub(super) rules: Rules,
    pub(super) span: Span,
}

/// A deserialized configuration file, before constraints between keys are checked.
#[derive(Clone, PartialEq)]
pub(super) struct ConfigFile {
    pub(super) document: Document,
    pub(super) routes: Vec<Route>,
    /// Location of `[upstream]`, used to report a missing `url`.
    pub(super) upstream_span: Option<Span>,
}

impl ConfigFile {
    /// Deserializes the file. Invalid values are reported to `reader` and replaced by their defaults.
    pub(super) fn read(root: &DeTable<'_>, reader: &mut Reader<'_>) -> Self {
        let mut fields = Document::fields();
        let shape = Shape::Table(Vec::new());
        fields.push(Field { name: "route", doc: ROUTE_DOC, default: None, required: false, shape });
        reader.report_unknown_keys(root, &fields);
        let document = Document::read_fields(root, &Document::initial(), reader);
        let routes = reader.with_key("route", |reader| read_routes(root, &document.defaults, reader));
        Self { document, routes, upstream_span: root.get("upstream").map(toml::Spanned::span) }
    }

    /// Reports missing required keys.
    pub(super) fn check_required(&self, reader: &mut Reader<'_>) {
        if self.document.upstream.url.is_missing() {
            let hint = "set the address of your API in `[upstream]`, for example `url = \"http://127.0.0.1:9000\"`";
            reader.error(self.upstream_span.clone(), "`upstream.url` is missing", Some(hint.to_owned()));
        }
        for Route { selector, span, .. } in &self.routes {
            if selector.name.is_missing() {
                let hint = "add a name for logs and metrics, for example `name = \"create-payment\"`";
                reader.error(span.clone(), "this route has no `name`", Some(hint.to_owned()));
            }
            if selector.path.is_missing() {
                let hint = "add a path such as `path = \"/payments\"`, or `\"/{*rest}\"` to match all paths";
                reader.error(span.clone(), "this route has no `path`", Some(hint.to_owned()));
            }
        }
    }
}

fn read_routes(root: &DeTable<'_>, defaults: &Rules, reader: &mut Reader<'_>) -> Vec<Route> {
    use toml::de::DeValue;
    let Some(routes) = root.get("route") else { return Vec::new() };
    let DeValue::Array(routes) = routes.get_ref() else {
        if let DeValue::Table(_) = routes.get_ref() {
            let hint = "use double brackets: `[[route]]`";
            reader.error(routes.span(), "`route` must be an array of tables", Some(hint.to_owned()));
        } else {
            reader.wrong_type::<()>("`[[route]]` tables", routes.get_ref(), routes.span());
        }
        return Vec::new();
    };
    let known: Vec<_> = RouteSelector::fields().into_iter().chain(Rules::fields()).collect();
    let mut parsed = Vec::with_capacity(routes.len());
    for route in routes {
        let DeValue::Table(table) = route.get_ref() else {
            reader.wrong_type::<()>("a table", route.get_ref(), route.span());
            continue;
        };
        reader.report_unknown_keys(table, &known);
        let selector = RouteSelector::read_fields(table, &RouteSelector::initial(), reader);
        let rules = Rules::read_fields(table, defaults, reader);
        parsed.push(Route { selector, rules, span: route.span() });
    }
    parsed
}
