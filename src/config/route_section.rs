//! The keys of `[defaults]` and `[[route]]`, and the types of value that only they use.
//!
//! The declarations follow the conventions that [`file`](super::file) describes. In particular, the
//! doc comment of a field is its user documentation.

use std::collections::BTreeMap;

use http::{HeaderName, Method};
use oncegate_core::{
    idempotency::{
        FieldSource, RouteName,
        message::{JsonPointer, ParseSourceError},
        policy::{
            Anonymous, AuthorizeRequest, BodyFormat, KeyPattern, KeySource, Mode, OnStoreDown,
            ReferenceSource, ScopeSource, StatusPattern, Uniqueness,
            condition::Condition,
            probe_plan::{ProbePath, Template},
        },
    },
    routes::{HostPattern, PathTemplate},
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    types::{
        Auto, BoundedDuration, BoundedInt, BoundedSize, MismatchStatus, WhenInFlight, WhenUnknown,
        outcome::OutcomeSetting,
    },
    value::{FromText, List, Located, ParseError},
};
use crate::upstream::Target;

/// Upper bound for the body size limits. Bodies are buffered in memory, and a record must fit in
/// every store.
const MAX_BODY_BYTES: u64 = 256 << 20;

/// One `[[route]]`.
#[derive(JsonSchema)]
pub(super) struct Route {
    #[schemars(flatten)]
    pub(super) selector: RouteSelector,
    #[schemars(flatten)]
    pub(super) rules: Rules,
}

/// The keys that name a `[[route]]` and select its requests.
#[derive(Deserialize, JsonSchema)]
pub(super) struct RouteSelector {
    /// Unique route name, used in logs, metrics and records. Up to 100 printable ASCII characters.
    #[schemars(required)]
    pub(super) name: Option<Located<RouteName>>,
    /// Path template, such as `/payments`, `/accounts/{id}/transfers` or `/files/{*rest}`.
    #[schemars(required)]
    pub(super) path: Option<Located<PathTemplate>>,
    /// Host to match, such as `api.example.com` or `*.example.com`. Empty matches any host.
    pub(super) host: Located<Option<HostPattern>>,
    /// Match the path case-insensitively. Set this if the upstream does.
    #[schemars(extend("default" = false))]
    pub(super) ignore_case: Located<bool>,
    /// Conditions on the request, which must all hold: `FIELD` if it is present, or `FIELD=VALUE`.
    /// A field is `json:/POINTER`, `xml:/PATH`, `form:NAME`, `query:NAME` or `header:NAME`.
    pub(super) when: List<Condition>,
}

/// The keys that are valid in both `[defaults]` and `[[route]]`.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct Rules {
    /// `enforce` protects requests, `shadow` forwards them and counts what `enforce` would have
    /// done, and `off` only forwards.
    #[schemars(extend("default" = "enforce"))]
    pub(super) mode: Located<Mode>,
    /// Methods to protect. A route matches only these methods.
    #[schemars(extend("default" = ["POST", "PATCH"]))]
    pub(super) methods: List<Method>,
    /// Location and format of the idempotency key.
    pub(super) key: Key,
    /// Credentials that identify the caller: `header:NAME`, `cookie:NAME`, `query:NAME`,
    /// `jwt:CLAIM` (needs `[jwt]`), `client-cert` (needs `server.tls`), `trusted-header:NAME`
    /// (needs `server.trusted_proxies`) or `forward-auth` (needs `forward_auth`). If a request has
    /// several of them, they identify the caller together. With an empty list, all callers share
    /// their keys.
    #[schemars(extend("default" = ["header:Authorization", "header:X-API-Key"]))]
    pub(super) scope: List<ScopeSource>,
    /// Handling of a request that has an idempotency key but none of the credentials listed in
    /// `scope`: `reject` (400) or `share` (treat such requests as coming from one caller). Requests
    /// with cookies are never shared.
    #[schemars(extend("default" = "reject"))]
    pub(super) anonymous: Located<Anonymous>,
    /// The upstream lookup used by `scope = ["forward-auth"]`.
    pub(super) forward_auth: ForwardAuth,
    /// Tenant and credential headers that must not differ in a retry. Common names are recognized
    /// by default.
    pub(super) caller_headers: CallerHeaders,
    /// Parts of a retry that must match the original request.
    pub(super) fingerprint: Fingerprint,
    /// Handling of a duplicate while the original is running: `reject` (409) or `wait` for its
    /// response.
    #[schemars(extend("default" = "reject"))]
    pub(super) in_flight: Located<WhenInFlight>,
    /// Maximum wait with `in_flight = "wait"`.
    #[schemars(extend("default" = "10s"))]
    pub(super) wait_timeout: Located<BoundedDuration<1>>,
    /// Replaces `upstream.response_timeout` for the requests of this route, with or without a key.
    /// Empty keeps it.
    pub(super) response_timeout: Located<Option<BoundedDuration<1>>>,
    /// Time a running request's idempotency key stays reserved unless its instance renews the
    /// reservation. A crashed instance is detected after this time. At least 1s and four times
    /// `store.timeout`.
    #[schemars(extend("default" = "30s"))]
    pub(super) lease: Located<BoundedDuration<1000>>,
    /// Time a record is retained. After that, the same key executes again. Make it longer than your
    /// clients keep retrying.
    #[schemars(extend("default" = "24h"))]
    pub(super) retention: Located<BoundedDuration<1>>,
    /// Handling of a retry when the outcome is unknown: `hold` (409), `retry` (execute again) or
    /// `probe` (query the upstream).
    #[schemars(extend("default" = "hold"))]
    pub(super) unknown: Located<WhenUnknown>,
    /// The upstream lookup used by `unknown = "probe"`.
    pub(super) probe: Probe,
    /// Field in which a random UUID is added to each forwarded request that has a key, so that a
    /// probe or an operator can find its operation: `json:/POINTER` or `form:NAME`. Empty adds
    /// nothing.
    pub(super) stamp: Located<Option<StampField>>,
    /// Request values to store so that operators can identify a record: up to 8 of `json:/POINTER`,
    /// `xml:/PATH`, `header:NAME`, `form:NAME`, `query:NAME`, `path` and `key`. Each value is
    /// limited to 255 bytes. Credentials are not allowed.
    pub(super) reference: List<ReferenceSource>,
    /// Store the request path, without the query, until the record is completed. It is encrypted
    /// like a reference, and omitted if `reference` has 8 entries. Set to `false` if paths contain
    /// secrets.
    #[schemars(extend("default" = true))]
    pub(super) keep_path: Located<bool>,
    /// Which upstream statuses mean that the request was executed, was not executed, or has an
    /// unknown outcome: a table of status lists, or the preset `stripe`, `success-only` or
    /// `webhook`. Conditions can follow a preset: `["webhook", { release_if = ["body=fail"] }]`.
    pub(super) outcome: OutcomeSetting,
    /// Status returned when a key is reused for a different request: 422 or 409.
    #[schemars(extend("default" = 422))]
    pub(super) mismatch_status: Located<MismatchStatus>,
    /// Maximum body size of a protected request. Larger requests get 413.
    #[schemars(extend("default" = "32MiB"))]
    pub(super) max_request_body: Located<BoundedSize<0, MAX_BODY_BYTES>>,
    /// Maximum response body size to store. A larger response is forwarded, and retries get 409.
    #[schemars(extend("default" = "1MiB"))]
    pub(super) max_response_body: Located<BoundedSize<0, MAX_BODY_BYTES>>,
    /// Header filtering and authorization for replayed responses.
    pub(super) replay: Replay,
    /// Maximum concurrent executions per route, or `0` for no limit. Further requests get 503.
    /// Probes, `forward-auth` lookups, `replay.authorize` requests and bypassed requests count too.
    /// `"auto"` is 512 on a `[[route]]`, and no limit for requests that match no route.
    #[schemars(extend("default" = "auto"))]
    pub(super) max_executions: Located<Auto<BoundedInt<0, 1_000_000>>>,
    /// Handling of requests while the store is unreachable: `reject` (503) or `bypass` (forward
    /// unprotected).
    #[schemars(extend("default" = "reject"))]
    pub(super) store_down: Located<OnStoreDown>,
}

/// A route's `key` table: the location and format of the idempotency key.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct Key {
    /// Name of the request header that carries the key. Shorthand for `sources = ["header:NAME"]`.
    #[schemars(extend("default" = "Idempotency-Key"))]
    pub(super) header: Located<HeaderName>,
    /// Places to look for the key: `header:NAME`, `json:/POINTER`, `xml:/PATH`, `form:NAME`,
    /// `query:NAME` or, as the last entry on a `[[route]]`, `request-hash`. The first one present
    /// is used. A nested list combines several fields into one key. Set either this or `header`.
    #[schemars(extend("default" = ["header:Idempotency-Key"]))]
    pub(super) sources: List<KeySource>,
    /// With `request-hash`, how long after a request ends an identical one is a duplicate, even if
    /// it is intentional.
    #[schemars(extend("default" = "10s"))]
    pub(super) window: Located<BoundedDuration<100>>,
    /// Reject requests without a key with 400.
    #[schemars(extend("default" = false))]
    pub(super) required: Located<bool>,
    /// Send the key header to the upstream. Set to `false` if Caddy, Traefik or another Go proxy is
    /// in front of the application, because it may resend such requests. Applies in `enforce` mode.
    #[schemars(extend("default" = true))]
    pub(super) forward: Located<bool>,
    /// Maximum key length in bytes.
    #[schemars(extend("default" = 255))]
    pub(super) max_length: Located<BoundedInt<1, 4096>>,
    /// Regular expression that the whole key must match. Empty disables the check.
    pub(super) pattern: Located<Option<KeyPattern>>,
    /// `caller` gives each caller separate keys. With `global`, the key alone names the record and
    /// any other credential gets 409 `caller-changed`; keys must then be random.
    #[schemars(extend("default" = "caller"))]
    pub(super) uniqueness: Located<Uniqueness>,
    /// Put the request path into the record ID, so that one key can be used on several paths. A
    /// path with a dot segment or `%2F` then gets 400. `"auto"` is `true` only with
    /// `outcome = "webhook"`.
    #[schemars(extend("default" = "auto"))]
    pub(super) per_path: Located<Auto<bool>>,
}

/// A route's `fingerprint` table: the parts of a retry that must match the original request.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct Fingerprint {
    /// Body comparison mode: `auto`, `raw`, `json`, `xml`, `form`, `multipart` or `none`.
    #[schemars(extend("default" = "auto"))]
    pub(super) body: Located<BodyFormat>,
    /// Body parts to exclude from the comparison: JSON Pointers for `json`, paths for `xml`, field
    /// names for `form`.
    pub(super) ignore: List<String>,
    /// Headers to compare in addition to `Content-Type` and `Content-Encoding`.
    pub(super) headers: List<HeaderName>,
}

/// A route's `probe` table: how to query the upstream when it is unknown whether a request was
/// executed.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct Probe {
    /// Lookup service that gets the probe's requests instead of your API: `http://HOST:PORT` or
    /// `unix:PATH`. It receives the caller's credentials. Empty asks your API.
    pub(super) upstream: Located<Option<LookupService>>,
    /// Path and query to `GET` with the caller's credentials, such as
    /// `/payments?reference={stamp}`. The placeholders are `{stamp}`, `{since}`, `{key}`,
    /// `{record_id}`, the route's parameters, `{json:/POINTER}`, `{xml:/PATH}`, `{form:NAME}`,
    /// `{query:NAME}` and `{header:NAME}`.
    pub(super) path: Located<Option<ProbePath>>,
    /// If the response is a list, its array: `json:/POINTER`, or `json:` for the whole body.
    pub(super) results: Located<Option<JsonPointer>>,
    /// The members that identify the operation's element, or its object if there is no `results`,
    /// such as `{ "/reference" = "{stamp}" }`. Required with `results`, with `timestamp`, and with
    /// a placeholder in the query unless `upstream` is set.
    #[serde(rename = "match")]
    #[schemars(extend("default" = {}, "x-type" = "table"))]
    pub(super) conditions: BTreeMap<String, Located<Template>>,
    /// The member that tells when an element was created or changed, such as `/created_at`, in
    /// RFC 3339 format or Unix seconds. An element from before the first attempt is then not taken
    /// for the operation.
    pub(super) timestamp: Located<Option<MemberPointer>>,
    /// The number of results on all pages: `header:NAME` or `json:/POINTER`. With it, a complete
    /// list without the operation means not executed. Without it, only an empty list does.
    pub(super) total: Located<Option<ResponseField>>,
    /// Path whose response is replayed instead of the element, such as `/payments/{result:/id}`.
    pub(super) fetch: Located<Option<ProbePath>>,
    /// Status to replay, from 200 to 203, or `0` to keep the status of the probe's response. With
    /// 201, the path of `fetch` is sent in `Location`.
    #[schemars(extend("default" = 0))]
    pub(super) status: Located<BoundedInt<0, 599>>,
    /// Statuses that mean the operation was executed, or with `match` that the lookup succeeded.
    #[schemars(extend("default" = [200]))]
    pub(super) executed: List<StatusPattern>,
    /// Statuses that mean the operation was not executed. Not used with `match`.
    #[schemars(extend("default" = [404]))]
    pub(super) not_executed: List<StatusPattern>,
    /// Lets a retry execute if the probe reports "not executed" and the outcome has been unknown
    /// for this long. It must outlast the upstream's longest request. If empty, a probe only
    /// confirms executions.
    pub(super) settle: Located<Option<BoundedDuration<0>>>,
    /// Test the probe. "Executed" counts only if a control with random values does not get it too.
    /// "Not executed" counts only if a check, at most every 10 seconds, has found a just executed
    /// operation on this instance, and none has missed in the last hour.
    #[schemars(extend("default" = true))]
    pub(super) verify: Located<bool>,
}

/// A route's `replay` table: how stored responses are filtered, authorized and adapted.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct Replay {
    /// Additional headers to omit from replays. Per-response headers such as `Set-Cookie` are
    /// omitted by default.
    pub(super) drop_headers: List<HeaderName>,
    /// Headers to replay even though they are omitted by default, such as `Set-Cookie`.
    pub(super) keep_headers: List<HeaderName>,
    /// Request sent upstream with the caller's credentials before each replay, such as `GET /me`. A
    /// non-2xx response is returned instead of the replay. Empty disables the check.
    pub(super) authorize: Located<Option<AuthorizeRequest>>,
    /// JSON field that may differ in a retry and is copied into its replay, such as `json:/id` for
    /// JSON-RPC. Empty disables this.
    pub(super) echo: Located<Option<EchoField>>,
}

/// A route's `forward_auth` table: how to ask the upstream who the caller is.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct ForwardAuth {
    /// Request sent upstream with the caller's credentials, such as `GET /me`.
    pub(super) request: Located<Option<AuthorizeRequest>>,
    /// Location of the caller's ID in a 2xx response: `json:/POINTER`, `xml:/PATH` or
    /// `header:NAME`.
    pub(super) identity: Located<Option<ResponseField>>,
    /// Credential headers that this request verifies, besides `Authorization` and `Cookie`. They
    /// are sent with it and may change between attempts.
    pub(super) headers: List<HeaderName>,
    /// Time for which an ID is reused for identical credentials. `0s` disables the cache.
    #[schemars(extend("default" = "5s"))]
    pub(super) cache_ttl: Located<BoundedDuration<0>>,
}

/// A route's `caller_headers` table: exceptions to the rule that recognizes tenant and credential
/// headers by name.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct CallerHeaders {
    /// Additional headers that must not differ in a retry. A difference gets 409 `caller-changed`.
    pub(super) include: List<HeaderName>,
    /// Headers that may differ in a retry, although they are named like a tenant or credential
    /// header.
    pub(super) exclude: List<HeaderName>,
}

impl FromText for Condition {
    const EXPECTED: &'static str =
        "a condition like \"json:/errors\" or \"json:/error/code=THROTTLED\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        text.parse()
            .map_err(|hint: String| ParseError::new("invalid condition").hint(hint))
    }
}

/// The location of a value in a response.
#[derive(Clone)]
pub(super) struct ResponseField(pub(super) FieldSource);

impl FromText for ResponseField {
    const EXPECTED: &'static str = "a source like \"json:/id\" or \"header:X-User-Id\"";
    const PATTERN: &'static str = "^((json|xml):/.*|header:.+)?$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text.parse::<FieldSource>() {
            Ok(source @ (FieldSource::Header(_) | FieldSource::Json(_) | FieldSource::Xml(_))) => {
                Ok(Self(source))
            }
            Err(
                error @ (ParseSourceError::HeaderName
                | ParseSourceError::Pointer
                | ParseSourceError::XmlPath),
            ) => Err(ParseError::new(error.to_string())),
            Ok(_) | Err(_) => {
                let message = "expected `json:/POINTER`, `xml:/PATH` or `header:NAME`";
                Err(ParseError::new(message).hint("for example `json:/id`"))
            }
        }
    }
}

/// The value of `replay.echo`.
#[derive(Clone)]
pub(super) struct EchoField(pub(super) JsonPointer);

impl FromText for EchoField {
    const EXPECTED: &'static str = "a field like \"json:/id\"";
    const PATTERN: &'static str = "^json:/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Ok(FieldSource::Json(pointer)) = text.parse() else {
            let hint = "name a field of the JSON request and response, for example `json:/id`";
            return Err(ParseError::new("expected `json:/POINTER`").hint(hint));
        };

        Ok(Self(pointer))
    }
}

/// The value of `stamp`.
#[derive(Clone)]
pub(super) struct StampField(pub(super) FieldSource);

impl FromText for StampField {
    const EXPECTED: &'static str = "a field like \"json:/reference\"";
    const PATTERN: &'static str = "^(json:/.*|form:.+)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text.parse() {
            Ok(source @ (FieldSource::Json(_) | FieldSource::Form(_))) => Ok(Self(source)),
            Ok(FieldSource::Query(_)) => {
                let message =
                    "a stamp cannot be in the query: a redirect would hand it to the client";
                Err(ParseError::new(message).hint("use `json:/POINTER` or `form:NAME`"))
            }
            Ok(FieldSource::Header(_) | FieldSource::Xml(_) | FieldSource::Body)
            | Err(ParseSourceError::UnknownKind | ParseSourceError::HeaderName) => {
                let hint = "name a field that the upstream stores, for example `json:/reference`";
                Err(ParseError::new("expected `json:/POINTER` or `form:NAME`").hint(hint))
            }
            Err(error) => Err(ParseError::new(error.to_string())),
        }
    }
}

/// The value of `probe.upstream`.
#[derive(Clone)]
pub(super) struct LookupService(pub(super) Target);

impl FromText for LookupService {
    const EXPECTED: &'static str =
        "one URL like \"http://127.0.0.1:9500\" or \"unix:/run/lookup.sock\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match Target::parse(text)? {
            Target::Tls { .. } => {
                let hint = "run the lookup service next to oncegate, and use `http://HOST:PORT` \
                            or `unix:PATH`";
                Err(ParseError::new("`probe.upstream` does not support TLS").hint(hint))
            }
            target @ (Target::Tcp { .. } | Target::Unix(_)) => Ok(Self(target)),
        }
    }
}

/// The value of `probe.timestamp`.
#[derive(Clone)]
pub(super) struct MemberPointer(pub(super) JsonPointer);

impl FromText for MemberPointer {
    const EXPECTED: &'static str = "a JSON Pointer like \"/created_at\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Ok(pointer) = JsonPointer::parse(text) else {
            let hint = "start with `/`, as in \"/created_at\"";
            return Err(ParseError::new("invalid JSON Pointer").hint(hint));
        };

        Ok(Self(pointer))
    }
}
