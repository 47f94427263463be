//! The keys of `[defaults]` and `[[route]]`. A route inherits each of the [`Rules`] that it does
//! not set from `[defaults]`.

use std::{collections::BTreeMap, sync::Arc};

use http::{HeaderName, Method};
use oncegate_core::{
    idempotency::{
        RouteName,
        message::{BodyField, JsonPointer},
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

use super::outcome::OutcomeSetting;
use crate::config::{
    types::{
        BoundedDuration, BoundedInt, BoundedSize, ConflictStatus, LookupRequest, LookupService,
        MismatchStatus, OrAuto, WhenInFlight, WhenUnknown,
        fields::{EchoField, MemberPointer, ResponseField, StampField},
        json_table::JsonTable,
    },
    value::{List, Located},
};

/// Upper bound for the body size limits. Bodies are buffered in memory, and a record must fit in
/// every store.
const MAX_BODY_BYTES: u64 = 256 << 20;

/// One `[[route]]`.
#[derive(JsonSchema)]
pub(in crate::config) struct Route {
    #[schemars(flatten)]
    pub(in crate::config) selector: RouteSelector,
    #[schemars(flatten)]
    pub(in crate::config) rules: Rules,
}

/// The keys that name a `[[route]]` and select its requests.
#[derive(Deserialize, JsonSchema)]
pub(in crate::config) struct RouteSelector {
    /// Name of the route in logs, metrics and records. It must be unique. It has up to 100
    /// printable ASCII characters.
    #[schemars(required)]
    pub(in crate::config) name: Option<Located<RouteName>>,
    /// Template that the request's path must match, such as `/payments`, `/accounts/{id}/transfers`
    /// or `/files/{*rest}`.
    #[schemars(required, extend("x-text" = "name", "x-stored-as" = "path"))]
    pub(in crate::config) path: Option<Located<PathTemplate>>,
    /// Pattern that the request's host must match, such as `api.example.com` or `*.example.com`. An
    /// empty value matches any host.
    #[schemars(extend("x-text" = "name", "x-stored-as" = "host"))]
    pub(in crate::config) host: Located<Option<HostPattern>>,
    /// Whether the path is matched case-insensitively. Set this if the upstream ignores case.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = false))]
    pub(in crate::config) ignore_case: Located<bool>,
    /// Conditions that must all hold for the request. `FIELD` holds if the field is present.
    /// `FIELD=VALUE` holds if it has that value. A field is `json:/POINTER`, `xml:/PATH`,
    /// `form:NAME`, `query:NAME` or `header:NAME`. `!header:NAME` and `!query:NAME` hold if the
    /// field is absent. `FIELD~=PATTERN` holds if a regular expression matches the whole value of a
    /// `json:` or `xml:` field.
    #[schemars(extend("x-text" = "name", "x-stored-as" = "when"))]
    pub(in crate::config) when: List<Condition>,
}

/// The keys that are valid in both `[defaults]` and `[[route]]`.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct Rules {
    /// Treatment of requests. `enforce` protects them. `shadow` forwards them, and counts what
    /// `enforce` would have done. `off` only forwards them.
    #[schemars(extend("default" = "enforce"))]
    pub(in crate::config) mode: Located<Mode>,
    /// Methods to protect. A route matches only these methods.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = ["POST", "PATCH"]))]
    pub(in crate::config) methods: List<Method>,
    /// Location and format of the idempotency key.
    pub(in crate::config) key: Key,
    /// Credentials that identify the caller: `header:NAME`, `cookie:NAME`, `query:NAME`,
    /// `json:/POINTER`, `form:NAME` or `xml:/PATH` (these three need `key.uniqueness`), `jwt:CLAIM`
    /// (needs `[jwt]`), `client-cert` (needs `server.tls`), `trusted-header:NAME` (needs
    /// `server.trusted_proxies`) or `forward-auth` (needs `forward_auth`). If a request has several
    /// of them, they identify the caller together. With an empty list, all callers share their
    /// keys.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = ["header:Authorization", "header:X-API-Key"]))]
    #[schemars(extend("x-text" = "name", "x-stored-as" = "scope"))]
    pub(in crate::config) scope: List<ScopeSource>,
    /// Treatment of a request that has an idempotency key but none of the credentials in `scope`.
    /// With `reject`, it gets 400. With `share`, all such requests count as one caller. Requests
    /// with cookies are never shared.
    #[schemars(extend("default" = "reject"))]
    pub(in crate::config) anonymous: Located<Anonymous>,
    /// The upstream lookup used by `scope = ["forward-auth"]`.
    pub(in crate::config) forward_auth: ForwardAuth,
    /// Tenant and credential headers that must not differ in a retry. Common names are recognized
    /// by default.
    pub(in crate::config) caller_headers: CallerHeaders,
    /// Parts of a retry that must match the original request.
    pub(in crate::config) fingerprint: Fingerprint,
    /// Treatment of a retry that arrives while the original is running. With `reject`, it gets 409.
    /// With `wait`, it waits for the original's response.
    #[schemars(extend("default" = "reject"))]
    pub(in crate::config) in_flight: Located<WhenInFlight>,
    /// Maximum time that a concurrent retry waits with `in_flight = "wait"`.
    #[schemars(extend("default" = "10s"))]
    pub(in crate::config) wait_timeout: Located<BoundedDuration<1>>,
    /// Timeout that replaces `upstream.response_timeout` for the route's requests, with or without
    /// a key. An empty value keeps that timeout.
    pub(in crate::config) response_timeout: Located<Option<BoundedDuration<1>>>,
    /// Time for which a running request's idempotency key stays reserved, unless its instance
    /// renews the reservation. A crashed instance is detected after this time. The value must be at
    /// least 1s. It must also be at least four times `store.timeout`.
    #[schemars(extend("default" = "30s"))]
    pub(in crate::config) lease: Located<BoundedDuration<1000>>,
    /// Time to keep a record. After that, the same key executes again. Make it longer than your
    /// clients keep retrying. A change applies only to new records.
    #[schemars(extend("default" = "24h"))]
    pub(in crate::config) retention: Located<BoundedDuration<1>>,
    /// Treatment of a retry of a request whose outcome is unknown. With `hold`, it gets 409. With
    /// `retry`, it executes again. With `probe`, oncegate [queries the upstream](probes.md).
    #[schemars(extend("default" = "hold"))]
    pub(in crate::config) unknown: Located<WhenUnknown>,
    /// The upstream query used by `unknown = "probe"`. Its settings are experimental.
    pub(in crate::config) probe: Probe,
    /// Field in which oncegate adds a random UUID to each forwarded request that has a key:
    /// `json:/POINTER` or `form:NAME`. A probe or an operator can then find the request's
    /// operation. An empty value adds nothing.
    #[schemars(extend("x-text" = "name"))]
    pub(in crate::config) stamp: Located<Option<StampField>>,
    /// Values of the request to store, so that operators can identify a record. The list has up to
    /// 8 of `json:/POINTER`, `xml:/PATH`, `header:NAME`, `form:NAME`, `query:NAME`, `path` and
    /// `key`. Each value is limited to 255 bytes. Credentials are not allowed.
    #[schemars(extend("x-text" = "name"))]
    pub(in crate::config) reference: List<ReferenceSource>,
    /// Whether a record holds the request's path, without the query, until it is completed. The
    /// path is encrypted like a reference. It is omitted if `reference` has 8 entries. Set this to
    /// `false` if paths contain secrets.
    #[schemars(extend("default" = true))]
    pub(in crate::config) keep_path: Located<bool>,
    /// Which upstream statuses mean that the request was executed, was not executed, or has an
    /// unknown outcome: a table of status lists, or the preset `stripe`, `success-only` or
    /// `webhook`. Conditions can follow a preset: `["webhook", { release_if = ["body!=ok"] }]`.
    pub(in crate::config) outcome: OutcomeSetting,
    /// Status for a request that reuses the key of a different request: 422 or 409.
    #[schemars(extend("default" = 422))]
    pub(in crate::config) mismatch_status: Located<MismatchStatus>,
    /// Status that replaces every 409 that oncegate itself sends, apart from `mismatch_status`:
    /// 409, or 504 for clients that read a 409 as a failure or as a success.
    #[schemars(extend("default" = 409))]
    pub(in crate::config) conflict_status: Located<ConflictStatus>,
    /// [Template](json-templates.md#errors) that replaces the body of oncegate's errors, such as
    /// `{ code = 1, error = "{detail}" }`.
    #[schemars(extend("x-text" = "value"))]
    pub(in crate::config) error_json: JsonTable,
    /// Maximum body size of a protected request. A larger request gets 413.
    #[schemars(extend("default" = "32MiB"))]
    pub(in crate::config) max_request_body: Located<BoundedSize<0, MAX_BODY_BYTES>>,
    /// Maximum size of a stored response body. oncegate only forwards a larger response, and
    /// retries then get 409.
    #[schemars(extend("default" = "1MiB"))]
    pub(in crate::config) max_response_body: Located<BoundedSize<0, MAX_BODY_BYTES>>,
    /// Header filtering and authorization for replayed responses.
    pub(in crate::config) replay: Replay,
    /// Maximum number of concurrent executions on a route. Further requests get 503. Probes,
    /// `forward-auth` lookups, `replay.authorize` requests and bypassed requests count too. `0`
    /// means no limit. `"auto"` means 512 on a `[[route]]`. It means no limit for requests that
    /// match no route.
    #[schemars(extend("default" = "auto"))]
    pub(in crate::config) max_executions: Located<OrAuto<BoundedInt<0, 1_000_000>>>,
    /// Treatment of a request that arrives while the store is unreachable. With `reject`, it
    /// gets 503. With `bypass`, oncegate forwards it unprotected.
    #[schemars(extend("default" = "reject"))]
    pub(in crate::config) store_down: Located<OnStoreDown>,
    // This is no key, but the table of the section as the file has it.
    #[serde(skip)]
    pub(in crate::config) written: Arc<str>,
}

impl Rules {
    /// Returns the fields of the body that `scope` or `caller_headers.from_body` lists.
    pub(in crate::config) fn body_credentials(&self) -> impl Iterator<Item = Located<&BodyField>> {
        let in_scope = self.scope.value.iter().filter_map(|entry| {
            let value = entry.value.as_body_field()?;
            let span = entry.span.clone();
            Some(Located { value, span })
        });
        let for_headers = self.caller_headers.from_body.values().map(|entry| Located {
            value: &entry.value,
            span: entry.span.clone(),
        });
        in_scope.chain(for_headers)
    }
}

/// A route's `key` table: the location and format of the idempotency key.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct Key {
    /// Request header that carries the key. The setting is shorthand for
    /// `sources = ["header:NAME"]`.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = "Idempotency-Key"))]
    #[schemars(extend("x-text" = "name", "x-stored-as" = "key.sources"))]
    pub(in crate::config) header: Located<HeaderName>,
    /// Places to look for the key: `header:NAME`, `json:/POINTER`, `xml:/PATH`, `form:NAME` or
    /// `query:NAME`. oncegate uses the first one that is present. On a `[[route]]`, the last entry
    /// can be `request-hash`. A nested list combines several fields into one key. Set either this
    /// or `header`.
    #[schemars(extend("default" = ["header:Idempotency-Key"]))]
    #[schemars(extend("x-text" = "name", "x-stored-as" = "key.sources"))]
    pub(in crate::config) sources: List<KeySource>,
    /// Time after a request ends in which `request-hash` counts an identical request as a retry.
    /// That holds even if the repetition is intentional. The time that the request's upload took is
    /// added, up to `retention`.
    #[schemars(extend("default" = "10s"))]
    pub(in crate::config) window: Located<BoundedDuration<100>>,
    /// Whether a request without a key gets 400.
    #[schemars(extend("default" = false))]
    pub(in crate::config) required: Located<bool>,
    /// Whether to send the key header to the upstream. Set this to `false` if Caddy, Traefik or
    /// another Go proxy is in front of the application, because it may resend such requests. The
    /// setting applies in `enforce` mode.
    #[schemars(extend("default" = true))]
    pub(in crate::config) forward: Located<bool>,
    /// Maximum length of a key, in bytes.
    #[schemars(extend("default" = 255))]
    pub(in crate::config) max_length: Located<BoundedInt<1, 4096>>,
    /// Regular expression that the whole key must match. An empty value disables the check.
    pub(in crate::config) pattern: Located<Option<KeyPattern>>,
    /// Whether keys are unique per caller or globally. With `caller`, each caller has separate
    /// keys. With `global`, the key alone names the record, so keys must be random, or be the hash
    /// of a form with a random token. A request with any other credential then gets 409
    /// `caller-changed`. A `scope` with a credential in the body has no default.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = "caller"))]
    pub(in crate::config) uniqueness: Located<Uniqueness>,
    /// Whether the request's path is part of the record ID, so that one key can be used on several
    /// paths. A path with a dot segment or `%2F` then gets 400. `"auto"` means `true` only with
    /// `outcome = "webhook"`.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = "auto"))]
    pub(in crate::config) per_path: Located<OrAuto<bool>>,
}

/// A route's `fingerprint` table: the parts of a retry that must match the original request.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct Fingerprint {
    /// Format in which [bodies are compared](configuration.md#how-bodies-are-compared): `auto`,
    /// `raw`, `json`, `xml`, `form`, `multipart` or `none`.
    // This default is frozen: see `docs/upgrading.md`.
    #[schemars(extend("default" = "auto"))]
    pub(in crate::config) body: Located<BodyFormat>,
    /// Parts of the body that the comparison ignores. They are JSON Pointers for `json`, paths for
    /// `xml`, and field names for `form`. In a JSON array, `*` is each element.
    #[schemars(extend("x-text" = "name", "x-stored-as" = "fingerprint.ignore"))]
    pub(in crate::config) ignore: List<String>,
    /// Headers to compare in addition to `Content-Type` and `Content-Encoding`.
    #[schemars(extend("x-text" = "name", "x-stored-as" = "fingerprint.headers"))]
    pub(in crate::config) headers: List<HeaderName>,
}

/// A route's `forward_auth` table: how to ask the upstream who the caller is.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct ForwardAuth {
    /// Request to send upstream with the caller's credentials, such as `GET /me`.
    #[schemars(extend("x-text" = "value", "x-stored-as" = "forward_auth.request"))]
    pub(in crate::config) request: Located<Option<LookupRequest>>,
    /// [Template](json-templates.md#lookups) of the body, if `request` is a `POST`.
    pub(in crate::config) body: JsonTable,
    /// Field of a 2xx response that holds the caller's ID: `json:/POINTER`, `xml:/PATH` or
    /// `header:NAME`.
    #[schemars(extend("x-text" = "name", "x-stored-as" = "forward_auth.identity"))]
    pub(in crate::config) identity: Located<Option<ResponseField>>,
    /// Credential headers that the request verifies, besides `Authorization` and `Cookie`. They are
    /// sent with it. They may change between attempts.
    #[schemars(extend("x-text" = "name", "x-stored-as" = "forward_auth.headers"))]
    pub(in crate::config) headers: List<HeaderName>,
    /// Time for which an ID is reused for identical lookups. `0s` disables the cache.
    #[schemars(extend("default" = "0s"))]
    pub(in crate::config) cache_ttl: Located<BoundedDuration<0>>,
}

/// A route's `caller_headers` table: exceptions to the rule that recognizes tenant and credential
/// headers by name, and the fields that stand for such headers.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct CallerHeaders {
    /// Additional headers that must not differ in a retry. A retry in which one differs gets 409
    /// `caller-changed`.
    #[schemars(extend("x-text" = "name"))]
    pub(in crate::config) include: List<HeaderName>,
    /// Headers that may differ in a retry, although they are named like a tenant or credential
    /// header, or are compared as [other headers](other-headers.md). `Cookie` stands for all
    /// cookies.
    #[schemars(extend("x-text" = "name"))]
    pub(in crate::config) exclude: List<HeaderName>,
    /// Headers that a field of the body stands for, such as `{ "X-Token" = "json:/token" }`. A
    /// field is `json:/POINTER`, `form:NAME` or `xml:/PATH`. oncegate [identifies the
    /// caller](body-credentials.md) as if the request had those headers, and forwards it unchanged.
    #[schemars(extend("default" = {}, "x-type" = "table"))]
    #[schemars(extend("x-text" = "name", "x-stored-as" = "caller_headers.from_body"))]
    pub(in crate::config) from_body: BTreeMap<String, Located<BodyField>>,
}

/// A route's `probe` table: how to query the upstream when it is unknown whether a request was
/// executed.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct Probe {
    /// Lookup service that gets the probe's requests instead of your API: `http://HOST:PORT` or
    /// `unix:PATH`. The service receives the caller's credentials. With an empty value, the probe
    /// asks your API.
    pub(in crate::config) upstream: Located<Option<LookupService>>,
    /// Path and query of the probe, such as `/payments?reference={stamp}`. The probe uses
    /// the caller's credentials. The value can contain [placeholders](probes.md#placeholders).
    #[schemars(extend("x-text" = "value"))]
    pub(in crate::config) path: Located<Option<ProbePath>>,
    /// [Template](json-templates.md#probes) of a body, with which the probe is a `POST` instead of a
    /// `GET`.
    #[schemars(extend("x-text" = "value", "x-stored-as" = "probe.body"))]
    pub(in crate::config) body: JsonTable,
    /// Location of the array, if the response is a list: `json:/POINTER`, or `json:` for the whole
    /// body.
    pub(in crate::config) results: Located<Option<JsonPointer>>,
    /// Members that identify the operation's element, and the
    /// [state of a success](probes.md#failed-and-pending-operations), such as
    /// `{ "/reference" = "{stamp}", "/status" = "paid" }`. Without `results`, they are members of
    /// the whole body. See [When `match` is required](probes.md#when-match-is-required).
    #[serde(rename = "match")]
    #[schemars(extend("default" = {}, "x-type" = "table", "x-text" = "value"))]
    pub(in crate::config) conditions: BTreeMap<String, Located<Template>>,
    /// Member that tells when an element was created or changed, such as `/created_at`. Its value
    /// is in RFC 3339 format or in Unix seconds. An element from before the first attempt is then
    /// not taken for the operation.
    pub(in crate::config) timestamp: Located<Option<MemberPointer>>,
    /// Field that holds the number of results on all pages: `header:NAME` or `json:/POINTER`. If it
    /// is set, a complete list without the operation means "not executed". Otherwise, only an empty
    /// list means that.
    pub(in crate::config) total: Located<Option<ResponseField>>,
    /// Path whose response is replayed instead of the element, such as `/payments/{result:/id}`.
    #[schemars(extend("x-text" = "value"))]
    pub(in crate::config) fetch: Located<Option<ProbePath>>,
    /// [Template](json-templates.md#probes) that is replayed instead of the element, such as
    /// `{ id = "{result:/id}" }`.
    #[schemars(extend("x-text" = "value"))]
    pub(in crate::config) response: JsonTable,
    /// Status of the replay, from 200 to 203. With `0`, it has the status of the probe's response.
    /// With 201, its `Location` is the path of `fetch`.
    #[schemars(extend("default" = 0))]
    pub(in crate::config) status: Located<BoundedInt<0, 599>>,
    /// Statuses that mean that the operation was executed or, with `match`, that the search
    /// succeeded.
    #[schemars(extend("default" = [200]))]
    pub(in crate::config) executed: List<StatusPattern>,
    /// Statuses that mean that the operation was not executed. They are not used with `match`.
    #[schemars(extend("default" = [404]))]
    pub(in crate::config) not_executed: List<StatusPattern>,
    /// Time for which the outcome must have been unknown before the verdict "not executed" lets a
    /// [retry execute](probes.md#when-a-retry-executes-again). The time must outlast the upstream's
    /// longest request. With an empty value, a probe only confirms executions.
    pub(in crate::config) settle: Located<Option<BoundedDuration<0>>>,
    /// Whether to test the probe. "Executed" then counts only if a [control](probes.md#the-control)
    /// with random values does not get that verdict too. "Not executed" counts only if this
    /// instance's [checks allow it](probes.md#when-checks-let-a-retry-execute).
    #[schemars(extend("default" = true))]
    pub(in crate::config) verify: Located<bool>,
}

impl Probe {
    /// Returns whether `match` is set, so that the answer is in the body and not in the status.
    pub(in crate::config) fn is_search(&self) -> bool {
        !self.conditions.is_empty()
    }
}

/// A route's `replay` table: how stored responses are filtered, authorized and adapted.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct Replay {
    /// Additional headers to omit from replays. By default, replays omit per-response headers such
    /// as `Set-Cookie`.
    pub(in crate::config) drop_headers: List<HeaderName>,
    /// Headers to keep in replays, even if they are omitted by default, like `Set-Cookie`.
    pub(in crate::config) keep_headers: List<HeaderName>,
    /// Request to send upstream with the caller's credentials before each replay, such as
    /// `GET /me`. Only a 2xx allows the replay. The client gets a 4xx or 5xx instead, but never a
    /// redirect. An empty value disables the check.
    #[schemars(extend("x-text" = "value", "x-stored-as" = "replay.authorize"))]
    pub(in crate::config) authorize: Located<Option<AuthorizeRequest>>,
    /// JSON field that may differ in a retry, such as `json:/id` for JSON-RPC. oncegate copies it
    /// from the retry into the replay. An empty value disables this.
    #[schemars(extend("x-text" = "name"))]
    pub(in crate::config) echo: Located<Option<EchoField>>,
}
