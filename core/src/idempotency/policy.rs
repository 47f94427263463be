//! The idempotency settings of a route, after defaults and inheritance have been applied.
//!
//! `docs/reference/configuration.md` describes each setting for operators.

pub mod condition;
pub mod json_template;
mod key_rules;
mod match_budget;
mod placeholder;
pub mod probe_plan;
pub mod response_conditions;
pub mod risk;
pub(super) mod router_redirect;
pub mod transport;
mod upstream_status;
mod written;

use std::{fmt, str::FromStr, time::Duration};

use http::{HeaderMap, HeaderName, Method, StatusCode, uri::PathAndQuery};

use self::{
    condition::Condition,
    json_template::{JsonTemplate, json_string},
    probe_plan::{Placeholder, ProbePlan},
};
pub use self::{
    key_rules::{KeyPattern, KeyRules, KeySource},
    match_budget::MatchBudget,
    upstream_status::{
        ParseStatusError, Preset, STATUS_HEADER, StatusClass, StatusClasses, StatusPattern,
        declares_not_executed,
    },
    written::Written,
};
use super::message::{BodyField, FieldSource, JsonPointer, ParseSourceError};

/// Whether a route is protected.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Hash,
    strum::EnumString,
    strum::VariantNames,
    strum::IntoStaticStr,
    serde::Serialize,
    serde::Deserialize,
)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Deduplicate requests by key.
    Enforce,
    /// Forward every request, and count the decisions that enforce mode would make. See
    /// [`shadow`](super::shadow).
    Shadow,
    /// Forward every request and store nothing.
    Off,
}

impl Mode {
    /// Returns the value used in the configuration.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// An entry of the `scope` setting: a part of a request that identifies the caller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ScopeSource {
    /// `header:NAME`: a credential in a request header.
    Header(HeaderName),
    /// `cookie:NAME`; cookie names are case-sensitive (RFC 6265).
    Cookie(String),
    /// `query:NAME`: a credential in a query parameter.
    Query(String),
    /// `json:/POINTER`, `form:NAME` or `xml:/PATH`: a credential in the body.
    Body(BodyField),
    /// `trusted-header:NAME`: a user ID set by a trusted proxy. The header is removed if any other
    /// peer sends it.
    TrustedHeader(HeaderName),
    /// `jwt:CLAIM`: a claim of the verified Bearer token.
    Jwt(String),
    /// `client-cert`: the identity in the verified TLS client certificate.
    ClientCert,
    /// `forward-auth`: the ID that the upstream reports for the request's credentials.
    ForwardAuth,
}

impl ScopeSource {
    /// Returns whether this is `header:Authorization`.
    pub fn is_authorization(&self) -> bool {
        matches!(self, Self::Header(name) if name == http::header::AUTHORIZATION)
    }

    /// Returns the field, if this is a source in the body.
    pub fn as_body_field(&self) -> Option<&BodyField> {
        if let Self::Body(field) = self {
            Some(field)
        } else {
            None
        }
    }

    /// Returns the part before the colon in the configuration, such as `header`. It is hashed into
    /// record IDs and stored in the ID settings.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Header(_) => "header",
            Self::Cookie(_) => "cookie",
            Self::Query(_) => "query",
            Self::Body(field) => field.kind(),
            Self::TrustedHeader(_) => "trusted-header",
            Self::Jwt(_) => "jwt",
            Self::ClientCert => "client-cert",
            Self::ForwardAuth => "forward-auth",
        }
    }

    /// Returns the part after the colon in the configuration. Header names are lowercase.
    pub fn name(&self) -> &str {
        match self {
            Self::Header(name) | Self::TrustedHeader(name) => name.as_str(),
            Self::Cookie(name) | Self::Query(name) | Self::Jwt(name) => name,
            Self::Body(field) => field.source().name(),
            Self::ClientCert | Self::ForwardAuth => "",
        }
    }
}

impl fmt::Display for ScopeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClientCert | Self::ForwardAuth => f.write_str(self.kind()),
            Self::Header(_)
            | Self::Cookie(_)
            | Self::Query(_)
            | Self::Body(_)
            | Self::TrustedHeader(_)
            | Self::Jwt(_) => {
                write!(f, "{}:{}", self.kind(), self.name())
            }
        }
    }
}

/// How to handle a request that has none of the credentials listed in `scope`.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    strum::AsRefStr,
    strum::EnumString,
    strum::VariantNames,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Anonymous {
    /// Respond with 400 `caller-unknown`.
    #[default]
    Reject,
    /// Treat all such requests as one caller. Requests with a cookie are still rejected, because it
    /// may identify a user.
    Share,
}

/// The set of requests within which an idempotency key is unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum Uniqueness {
    /// The same key from two callers names two records.
    #[default]
    Caller,
    /// The key alone names the record. Any caller but the first gets 409 `caller-changed`.
    Global,
}

impl fmt::Display for Uniqueness {
    /// Uses the configuration syntax. The ID settings store these names, so they must never change.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Caller => "caller",
            Self::Global => "global",
        };
        f.pad(name)
    }
}

/// A bodiless request, such as `GET /me`, that checks a caller's credentials. A 2xx response
/// accepts them.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{method} {target}")]
pub struct AuthorizeRequest {
    /// `GET` or `HEAD`, or `POST` for a lookup with a body.
    pub method: Method,
    /// Path and query.
    pub target: PathAndQuery,
}

/// How to ask the upstream who the caller is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardAuth {
    /// The request to send with the caller's credentials.
    pub request: Written<AuthorizeRequest>,
    /// The body of that request. It is present if and only if the method is `POST`.
    pub body: Option<JsonTemplate>,
    /// The header or JSON member of a 2xx response that contains the caller's ID.
    pub identity: FieldSource,
    /// The credential headers that the upstream checks, besides `Authorization` and `Cookie`.
    pub headers: Vec<HeaderName>,
    /// How long an ID is reused for an identical request. Zero disables the cache.
    pub cache_ttl: Duration,
}

impl ForwardAuth {
    /// Returns the body of the lookup that carries `headers`, which is empty for a `GET`. Returns
    /// `None` if the header of a placeholder is missing, empty, repeated or not UTF-8.
    pub fn body_for(&self, headers: &HeaderMap) -> Option<String> {
        let Some(template) = &self.body else {
            return Some(String::new());
        };

        let head = super::Message {
            headers,
            query: "",
            body: &[],
        };
        let filled = template.fill(|slot| {
            if let Placeholder::Field(field) = &slot.placeholder
                && let Ok(Some(value)) = field.extract(&head)
                && !value.is_empty()
            {
                return Ok(json_string(&value));
            }
            Err(())
        });
        filled.ok()
    }
}

/// Adjusts which headers the caller tag covers, and which therefore must not differ in a retry.
///
/// By default, the tag covers each header whose name suggests a tenant or credential, such as
/// `X-Tenant-Id`, even if `scope` does not list it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallerHeaders {
    /// Headers that are covered whatever their name. This list takes precedence over `exclude`.
    pub include: Vec<HeaderName>,
    /// Headers that are left out despite their name, also from the
    /// [other headers](super::identity::other_headers).
    pub exclude: Vec<HeaderName>,
    /// Whether cookies are covered if the key source is `request-hash`, which uses the fingerprint
    /// as the key. Two users who send the same request then have the same key, and cookies may be
    /// all that tells them apart.
    pub compares_cookies: bool,
    /// The headers that a field of the body can stand for, sorted by name. They are covered like
    /// those in `include`, unless a verified identity replaces them.
    pub from_body: Vec<BodyHeader>,
}

/// An entry of `caller_headers.from_body`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{name} = {field}")]
pub struct BodyHeader {
    /// The header that oncegate takes the request to have.
    pub name: HeaderName,
    /// The field that has its value.
    pub field: BodyField,
}

/// How a route identifies callers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScopeRules {
    /// The credentials listed in `scope`. Those present in a request together identify its caller.
    /// If the list is empty, all requests count as one caller.
    pub sources: Vec<ScopeSource>,
    /// How to handle a request that has none of the credentials listed in `scope`.
    pub anonymous: Anonymous,
    /// `key.uniqueness`: whether the caller is part of the record ID.
    pub uniqueness: Uniqueness,
    /// The `forward_auth` settings. They are present if and only if `sources` contains
    /// [`ScopeSource::ForwardAuth`].
    pub forward_auth: Option<ForwardAuth>,
    /// Which headers the caller tag covers. Only `from_body` affects record IDs.
    pub caller_headers: CallerHeaders,
}

impl ScopeRules {
    /// Returns whether `scope` has a `jwt:` entry, which requires a verified JWT.
    pub fn requires_jwt(&self) -> bool {
        self.sources
            .iter()
            .any(|source| matches!(source, ScopeSource::Jwt(_)))
    }

    /// Returns whether `scope` has `name` as a `header:` or a `trusted-header:`.
    pub(crate) fn lists_header(&self, name: &HeaderName) -> bool {
        use ScopeSource::{Header, TrustedHeader};

        let mut sources = self.sources.iter();
        sources.any(|source| matches!(source, Header(own) | TrustedHeader(own) if own == name))
    }

    /// Returns `forward_auth.headers`.
    pub fn lookup_headers(&self) -> &[HeaderName] {
        self.forward_auth.as_ref().map_or(&[], |auth| &auth.headers)
    }

    /// Returns the fields of the body that `scope` or `caller_headers.from_body` lists.
    pub fn body_fields(&self) -> impl Iterator<Item = &BodyField> {
        let for_headers = self.caller_headers.from_body.iter();
        self.body_sources()
            .chain(for_headers.map(|header| &header.field))
    }

    /// Returns the fields of the body that `scope` itself lists.
    pub fn body_sources(&self) -> impl Iterator<Item = &BodyField> {
        self.sources.iter().filter_map(ScopeSource::as_body_field)
    }

    /// Returns the fields of the body that stand for a header that `scope` lists.
    pub fn fields_for_scope_headers(&self) -> impl Iterator<Item = &BodyField> {
        let headers = self.caller_headers.from_body.iter();
        headers
            .filter(|header| {
                self.sources
                    .contains(&ScopeSource::Header(header.name.clone()))
            })
            .map(|header| &header.field)
    }

    /// Returns whether the caller can be identified only after the body has been read.
    pub fn reads_body(&self) -> bool {
        self.body_fields().next().is_some()
    }

    /// Returns the field that `caller_headers.from_body` has for the header `name`.
    pub fn field_for_header(&self, name: &HeaderName) -> Option<&BodyField> {
        let mut headers = self.caller_headers.from_body.iter();
        let header = headers.find(|header| header.name == name)?;
        Some(&header.field)
    }

    /// Returns the names of the query parameters listed in `scope`.
    pub fn query_names(&self) -> impl Iterator<Item = &str> {
        self.sources
            .iter()
            .filter(|source| matches!(source, ScopeSource::Query(_)))
            .map(ScopeSource::name)
    }

    /// Returns the names of the `jwt:CLAIM` entries.
    pub fn claim_names(&self) -> Vec<&str> {
        self.sources
            .iter()
            .filter(|source| matches!(source, ScopeSource::Jwt(_)))
            .map(ScopeSource::name)
            .collect()
    }
}

/// How a body is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum BodyFormat {
    /// `Multipart` for a multipart body, `Json` for a JSON object or array of up to 64 KiB, and
    /// `Raw` for any other.
    Auto,
    /// Byte for byte.
    Raw,
    /// Ignores member order and whitespace. Numbers must match byte for byte.
    Json,
    /// Compares the bytes outside the ignored elements and attributes.
    Xml,
    /// Compares decoded fields, stably sorted by name.
    Form,
    /// Compares the parts and ignores the boundary.
    Multipart,
    /// Ignores the body.
    None,
}

impl BodyFormat {
    /// Returns whether this is one specific syntax, in which every body is expected to be written.
    pub fn names_a_format(self) -> bool {
        match self {
            Self::Json | Self::Xml | Self::Form | Self::Multipart => true,
            Self::Auto | Self::Raw | Self::None => false,
        }
    }
}

impl fmt::Display for BodyFormat {
    /// Uses the configuration syntax. The ID settings store these names, so they must never change.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Auto => "auto",
            Self::Raw => "raw",
            Self::Json => "json",
            Self::Xml => "xml",
            Self::Form => "form",
            Self::Multipart => "multipart",
            Self::None => "none",
        };
        f.pad(name)
    }
}

/// The configurable parts of the request fingerprint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintRules {
    /// How the body is normalized before hashing.
    pub body: BodyFormat,
    /// Parts of the body to exclude: JSON Pointers for `Json`, paths for `Xml`, field names for
    /// `Form`.
    pub ignore: Vec<String>,
    /// Additional headers to include.
    pub headers: Vec<HeaderName>,
    /// Whether [`BodyFormat::Auto`] normalizes JSON, which it does only up to 64 KiB.
    ///
    /// A retry that is formatted differently can cross that limit and get another fingerprint.
    /// Usually it is then rejected. With the key source `request-hash`, the fingerprint is the key,
    /// so the retry would execute again. This is therefore false on a route with that source.
    pub detects_json: bool,
    /// `replay.echo`: a JSON field, such as the `id` of JSON-RPC, that changes in each attempt. The
    /// fingerprint omits its value, and a replay gets the value that the retry sent.
    pub echo: Option<JsonPointer>,
    /// The credentials whose values the fingerprint omits, because a retry may have renewed them.
    /// The caller tag covers each of them, unless a verified identity replaces it.
    pub credentials: Vec<BodyField>,
}

/// How to handle a retry while the first request is executing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InFlight {
    /// Respond with 409 immediately.
    Reject,
    /// Wait for the first request to finish.
    Wait {
        /// How long to wait before responding with 409.
        timeout: Duration,
    },
}

impl InFlight {
    /// Returns how long a retry may wait, which is zero for `Reject`.
    pub fn wait_timeout(self) -> Duration {
        match self {
            Self::Reject => Duration::ZERO,
            Self::Wait { timeout } => timeout,
        }
    }
}

/// How to handle a retry when the outcome of the first request is unknown.
#[derive(Clone, Debug, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "kebab-case")]
pub enum OnUnknown {
    /// Respond with 409 `outcome-unknown`.
    Hold,
    /// Claim the key again and send the retry to the upstream.
    Retry,
    /// Query the upstream for the outcome.
    Probe(ProbePlan),
}

/// How to handle a request when the store is unavailable and no claim was written.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, strum::AsRefStr, strum::EnumString, strum::VariantNames,
)]
#[strum(serialize_all = "kebab-case")]
pub enum OnStoreDown {
    /// Respond with 503 `store-unavailable`.
    Reject,
    /// Forward the request unprotected, and mark the response as bypassed.
    Bypass,
}

/// Header filtering and authorization for replayed responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayRules {
    /// Headers to omit, besides those that are omitted by default, such as `Date` and `Set-Cookie`.
    pub drop_headers: Vec<HeaderName>,
    /// Headers to replay even though they are omitted by default.
    pub keep_headers: Vec<HeaderName>,
    /// An optional upstream request that checks the caller's credentials before each replay.
    pub authorize: Option<Written<AuthorizeRequest>>,
}

/// An entry of the `reference` setting. `FromStr` and `Display` use the configuration syntax.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ReferenceSource {
    /// A header, a query parameter or a field of the body.
    Field(FieldSource),
    /// `path`: the request path as sent, without the query.
    #[display("path")]
    Path,
    /// `key`: the idempotency key, if the client sent one.
    #[display("key")]
    Key,
}

impl FromStr for ReferenceSource {
    type Err = ParseSourceError;

    fn from_str(text: &str) -> Result<Self, ParseSourceError> {
        match text {
            "path" => Ok(Self::Path),
            "key" => Ok(Self::Key),
            _ => text.parse().map(Self::Field),
        }
    }
}

/// The idempotency settings of one route.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// Whether the route is enforced, observed or unprotected.
    pub mode: Mode,
    /// The methods that are protected.
    pub methods: Vec<Method>,
    /// Where to find the key and how to validate it.
    pub key: KeyRules,
    /// How to identify the caller.
    pub scope: ScopeRules,
    /// Which parts of a request must match in a retry.
    pub fingerprint: FingerprintRules,
    /// How to handle a retry while the first request is executing.
    pub in_flight: InFlight,
    /// How long a claim stays valid without renewal.
    pub lease: Duration,
    /// How long a record is stored after its last write.
    pub retention: Duration,
    /// How to handle a retry when the outcome is unknown.
    pub unknown: OnUnknown,
    /// The field in which a [stamp](super::identity::stamp) is added to forwarded requests.
    pub stamp: Option<FieldSource>,
    /// The parts of a request that are stored to identify its record.
    pub reference: Vec<ReferenceSource>,
    /// Whether the request's path is stored as one more reference, until the record is completed.
    /// A record has room for only a few references, so this is false, whatever the configuration
    /// says, if `reference` uses them all.
    pub keep_path: bool,
    /// Which response statuses store the response, release the key or leave the outcome unknown.
    pub outcome: StatusClasses,
    /// Conditions under which a response releases the key, although `outcome` would store it.
    pub release_if: Vec<Condition>,
    /// Conditions under which a response leaves the outcome unknown, although `outcome` would store
    /// it.
    pub unknown_if: Vec<Condition>,
    /// The status for a key that is reused with another fingerprint: 422 or 409.
    pub mismatch_status: StatusCode,
    /// The status for a retry that can be neither executed nor replayed: 409 or 504.
    pub conflict_status: StatusCode,
    /// The body of the route's problems, in place of a problem document.
    pub error_json: Option<Written<JsonTemplate>>,
    /// The largest protected request body, in bytes.
    pub max_request_body: u64,
    /// The largest response body that is stored for replay, in bytes.
    pub max_response_body: u64,
    /// Header filtering and authorization for replays.
    pub replay: ReplayRules,
    /// How long a client waits for the response head, and then for each chunk of a body that is
    /// being buffered.
    pub response_timeout: Duration,
    /// The maximum number of concurrent executions, or 0 for no limit.
    pub max_executions: usize,
    /// How to handle requests while the store is unavailable.
    pub store_down: OnStoreDown,
    /// `store.allow_eviction`.
    pub store_may_evict: bool,
}

impl Policy {
    /// Returns whether `method` is one of the protected methods, ignoring case.
    ///
    /// Methods are case-sensitive (RFC 9110 §9.1), but some servers treat `post` as `POST`, which
    /// must not bypass protection.
    pub(crate) fn has_method(&self, method: &Method) -> bool {
        self.methods
            .iter()
            .any(|listed| listed.as_str().eq_ignore_ascii_case(method.as_str()))
    }

    /// Returns whether `release_if` or `unknown_if` needs the body of a response.
    pub fn outcome_reads_body(&self) -> bool {
        let mut conditions = self.release_if.iter().chain(&self.unknown_if);
        conditions.any(|condition| condition.field.reads_body())
    }

    /// Returns the probe settings, if `unknown = "probe"`.
    pub fn probe(&self) -> Option<&ProbePlan> {
        match &self.unknown {
            OnUnknown::Probe(plan) => Some(plan),
            OnUnknown::Hold | OnUnknown::Retry => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::ScopeSource;

    #[test]
    fn scope_source_displays_in_config_syntax() {
        let header = ScopeSource::Header(HeaderName::from_static("x-api-key"));
        assert_eq!(header.to_string(), "header:x-api-key");

        let cookie = ScopeSource::Cookie("Session".into());
        assert_eq!(cookie.to_string(), "cookie:Session");
    }
}
