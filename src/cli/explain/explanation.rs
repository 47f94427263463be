//! Builds the output of `oncegate explain` by applying the proxy's checks in the proxy's order.

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        Admission, Caller, CancelHeader, ClaimRequest, FieldSource, Fingerprint, IdempotencyKey,
        IdentifiedRequest, IdentityFailure, Intent, InvalidRequest, PassthroughReason, Policy,
        RecordId, TokenRejection, WallMillis,
        identity::{
            caller::{
                BodyCredentials, UpstreamIdentity, VerifiedIdentity, bearer_token,
                credential_headers,
            },
            coverage::Hash,
            echo::Echo,
            fingerprint::format_of,
            header_names::selects_operation,
            key::KeyError,
            key_lookup::{KeyLookup, find_key},
            stamp::Insertion,
        },
        message::{JsonPointer, Message},
        policy::{
            Anonymous, BodyFormat, BodyHeader, KeySource, OnStoreDown, ScopeRules, ScopeSource,
        },
        protocol::rejection::Rejection,
        record::reference,
    },
    routes::{FailureCause, Route, Routed},
};

use super::{
    other_headers,
    policy_summary::{self, key_source, key_sources, list},
    request::ExplainRequest,
};
use crate::{
    app::{ListenAddress, rejection_status, unsafe_text::printable},
    config::{Settings, format_duration, format_size},
    jwt::{self, JwksSource, KeySet, Trust},
    plural::pluralize,
};

const SHADOW_NOTE: &str = "forwarded unchanged and counted; the result in enforce mode would be:";
const CANCEL_NOTE: &str = "never forwarded; gets 410 cancelled where a retry would be executed";
const FORWARD_AUTH_CONDITION: &str = "the upstream accepts the credentials in the caller's lookup";
const NO_CREDENTIAL_NOTE: &str = "identifies nobody, because the request has no credential; if the \
     upstream refuses it, as with 401, the client gets that instead of the result below";
const BYPASS_CONDITION: &str =
    "the store is reachable; otherwise store_down = \"bypass\" forwards the request unprotected";

/// What `explain --probe` needs in order to send the route's probe for a protected request.
pub(super) struct Protected<'s> {
    pub(super) route: &'s Route,
    pub(super) key: IdempotencyKey,
    pub(super) record_id: RecordId,
    pub(super) body_credentials: BodyCredentials,
}

pub(super) struct Explanation<'s> {
    pub(super) text: String,
    /// `None` if the output has ended early.
    pub(super) protected: Option<Protected<'s>>,
}

/// Why the output ends without a record ID.
enum EarlyEnd {
    /// The proxy would reject the request.
    Rejected(Rejection),
    /// The proxy would forward the request unprotected, for this reason.
    PassedThrough { reason: String },
    /// The proxy would send a lookup to learn the caller's ID (`forward-auth`). `explain`
    /// does not send it, and the user has not passed the ID with `--identity`.
    MissingIdentity,
}

impl From<Rejection> for EarlyEnd {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

struct Explainer<'s, 'r> {
    settings: &'s Settings,
    request: &'r ExplainRequest,
    route: &'s Route,
    text: String,
}

/// Explains how the proxy would handle `request`.
pub(super) fn explain<'s>(settings: &'s Settings, request: &ExplainRequest) -> Explanation<'s> {
    let routed = route_request(settings, request);
    let mut explainer = Explainer {
        settings,
        request,
        route: routed.route,
        text: String::new(),
    };

    explainer.add_request();
    explainer.add_route(&routed);
    explainer.add_policy();

    let result = explainer
        .add_admission(routed.admission)
        .and_then(|key| explainer.add_operation(key));
    let protected = match result {
        Ok(protected) => Some(protected),
        Err(early_end) => {
            explainer.add_early_end(early_end);
            None
        }
    };

    Explanation {
        text: explainer.text,
        protected,
    }
}

/// Routes the request as the proxy does: first without the body, and again with it only if the body
/// is needed and small enough.
fn route_request<'s>(settings: &'s Settings, request: &ExplainRequest) -> Routed<'s> {
    let head = request.head();
    let mut routed = settings.routes.admit(&head, None);
    if limit_of_needed_body(&routed).is_none_or(|limit| request.body.len() as u64 > limit) {
        return routed;
    }

    let fields = settings.routes.read_fields(&head, &request.body);
    if routed.body_limit.is_some() || routed.route.is_enforcing() {
        return settings.routes.admit(&head, Some(&fields));
    }

    // A shadow route looks for its key while it forwards the body, so the route cannot change.
    routed.admission = routed.route.admit(&head, Some(&fields));
    routed
}

/// Returns the most bytes of the body that the proxy would read in order to route the request
/// again, or `None` if it does not need the body.
fn limit_of_needed_body(routed: &Routed<'_>) -> Option<u64> {
    // The body is needed to evaluate a `when` condition, or else to find the key.
    if let Some(limit_for_conditions) = routed.body_limit {
        return Some(limit_for_conditions);
    }

    let key_needs_body = routed.admission == Admission::NeedsBody;
    key_needs_body.then_some(routed.route.policy.max_request_body)
}

impl<'s> Explainer<'s, '_> {
    fn add_request(&mut self) {
        let request = self.request;

        let target = printable_target(request, &self.route.policy);
        self.line("request", format!("{} {target}", request.method));

        if request.authority.is_empty() {
            self.line("host", "not set (use -H 'Host: …')");
        } else {
            self.line("host", &request.authority);
        }
    }

    fn add_route(&mut self, routed: &Routed<'_>) {
        // A condition whose field cannot be read leaves several routes possible, and the metrics
        // count the request under `self.route`.
        let is_undecided = routed.failed.iter().any(|failure| failure.is_undecided());
        if is_undecided {
            self.line(
                "route",
                format!("undecided; counted as {}", self.route.name),
            );
        } else {
            self.line("route", describe_route(self.route));
        }

        for failure in &routed.failed {
            let result = match failure.cause {
                FailureCause::Undecided(error) => format!("cannot be read: {error}"),
                FailureCause::False => "is false".to_owned(),
            };
            let text = format!("{}: {} {result}", failure.route.name, failure.condition);
            self.line("when", text);
        }
    }

    fn add_policy(&mut self) {
        self.lines("policy", &policy_summary::lines(&self.route.policy));
    }

    /// Returns the key if the request is protected, or would be in enforce mode.
    fn add_admission(&mut self, admission: Admission) -> Result<IdempotencyKey, EarlyEnd> {
        let policy = &self.route.policy;
        let head = self.request.head();

        let admission = self.settings.routes.check_method_override(&head, admission);
        let admission = self.request.cancel.admit(policy, admission);

        match admission {
            Admission::Protect(key) => Ok(key),
            Admission::Reject(rejection) => Err(rejection.into()),
            Admission::Passthrough(reason) => {
                let reason = describe_passthrough(reason, policy);
                Err(EarlyEnd::PassedThrough { reason })
            }
            Admission::Shadow(key_or_rejection) => {
                self.line("shadow", SHADOW_NOTE);
                Ok(key_or_rejection?)
            }
            // The key depends on the body. `route_request` has already routed again with any body
            // that is small enough, so this one is too large.
            Admission::NeedsBody => {
                if !self.route.is_enforcing() {
                    self.line("shadow", SHADOW_NOTE);
                }
                let limit = policy.max_request_body;
                Err(Rejection::RequestTooLarge { limit }.into())
            }
        }
    }

    fn add_operation(&mut self, key: IdempotencyKey) -> Result<Protected<'s>, EarlyEnd> {
        let request = self.request;
        let route = self.route;
        let policy = &route.policy;

        let body = self.add_body_credentials(&key)?;
        let headers = body.headers(&request.headers);
        let Authenticated {
            mut credentials,
            token_note,
        } = authenticate(self.settings, policy, request, headers)?;
        self.add_request_values(&key);

        if policy.scope.forward_auth.is_some() {
            let lookup = self.assume_lookup(headers);
            credentials.upstream = lookup.map_err(|cause| self.unidentified(&key, cause))?;
        }
        let caller = self.identify(&key, &body, &credentials)?;
        let intent = request.cancel.intent(policy, &key, &caller);
        let intent = intent.map_err(Rejection::from)?;
        self.check_body_size()?;

        let (namespace, hash_key) = (
            &self.settings.proxy.namespace,
            &self.settings.store.hash_key,
        );
        let received = crate::cli::derive_id::receive(self.settings, request.headers.clone());
        let identified =
            IdentifiedRequest::new(policy, &received, &body, &key, &caller, namespace, hash_key);
        self.add_protection();

        if let Some(auth) = &policy.scope.forward_auth
            && credentials.upstream.is_some()
            && request.credentials.upstream.is_none()
        {
            let text = format!(
                "identified by forward-auth; `explain` does not send {}",
                auth.request
            );
            self.add_caller(&text, identified);
            return Err(EarlyEnd::MissingIdentity);
        }

        self.add_caller(
            &self.describe_caller(&caller, &body, &credentials),
            identified,
        );
        if let Some(note) = token_note {
            self.unlabelled_line(note);
        }
        self.add_hashes(identified);
        if intent == Intent::Cancel {
            self.line("cancel", CANCEL_NOTE);
        }

        Ok(Protected {
            route,
            record_id: identified.id,
            key,
            body_credentials: body,
        })
    }

    /// Returns the ID that the proxy would take from a `forward-auth` lookup that succeeds. Without
    /// `--identity`, it is a placeholder, with which the remaining checks can still be made.
    fn assume_lookup(
        &mut self,
        headers: &HeaderMap,
    ) -> Result<Option<UpstreamIdentity>, Rejection> {
        // This fails on a repeated `Authorization` header.
        bearer_token(headers)?;

        if credential_headers(&self.route.policy, headers).is_empty() {
            self.line("lookup", NO_CREDENTIAL_NOTE);
            return Ok(None);
        }

        let lookup = self.route.policy.scope.forward_auth.as_ref();
        if lookup.is_some_and(|auth| auth.body_for(headers).is_none()) {
            self.line(
                "lookup",
                "not sent, because a header in forward_auth.body has no value",
            );
            return Err(Rejection::CallerUnknown);
        }

        let given = self.request.credentials.upstream;
        Ok(given.or_else(|| Some(UpstreamIdentity::new("placeholder"))))
    }

    /// Reads the credentials in the body, and names the headers that its fields stand for.
    fn add_body_credentials(&mut self, key: &IdempotencyKey) -> Result<BodyCredentials, Rejection> {
        let request = self.request;
        let policy = &self.route.policy;
        if !policy.scope.reads_body() {
            return Ok(BodyCredentials::NONE.clone());
        }
        self.check_body_size()?;

        let fields = self.route.read_fields(&request.head(), &request.body);
        let body = BodyCredentials::read(&policy.scope, key, &fields)?;

        let describe = |BodyHeader { name, field }: &BodyHeader| {
            if request.headers.contains_key(name) {
                format!("{name} is sent as a header")
            } else if body.headers(&request.headers).contains_key(name) {
                format!("{name} is taken from {field}")
            } else {
                format!("{name} is absent, and so is {field}")
            }
        };
        let from_body = &policy.scope.caller_headers.from_body;
        let lines: Vec<String> = from_body.iter().map(describe).collect();
        self.lines("from_body", &lines);
        Ok(body)
    }

    fn check_body_size(&self) -> Result<(), Rejection> {
        let limit = self.route.policy.max_request_body;
        if self.request.body.len() as u64 > limit {
            return Err(Rejection::RequestTooLarge { limit });
        }
        Ok(())
    }

    fn add_request_values(&mut self, key: &IdempotencyKey) {
        let request = self.request;
        let policy = &self.route.policy;

        let fields = self.route.read_fields(&request.head(), &request.body);
        for found in reference::collect(&policy.reference, &request.head(), &fields, key) {
            self.line("reference", format!("{} = {}", found.source, found.value));
        }

        if let Some(field) = &policy.stamp {
            let text = match Insertion::find(field, &request.head(), &request.body) {
                Ok(_) => format!("in enforce mode, a random UUID is added as {field}"),
                Err(error) => format!("{field} is not added: {error}"),
            };
            self.line("stamp", text);
        }

        if let Some(pointer) = &policy.fingerprint.echo {
            self.line("echo", describe_echo(pointer, request));
        }
    }

    fn identify(
        &self,
        key: &IdempotencyKey,
        body: &BodyCredentials,
        credentials: &VerifiedIdentity,
    ) -> Result<Caller, EarlyEnd> {
        let (route, head) = (self.route, self.request.head());

        let caller = Caller::identify(
            &route.policy.scope,
            head.headers,
            head.query(),
            body,
            credentials,
        );
        caller.map_err(|error| self.unidentified(key, error.into()))
    }

    /// Returns what happens to the request if its caller cannot be identified.
    fn unidentified(&self, key: &IdempotencyKey, cause: Rejection) -> EarlyEnd {
        let (route, cancel) = (self.route, self.request.cancel);

        if route.forwards_unidentified(&self.request.head(), cancel, key, &cause) {
            let reason = describe_passthrough(PassthroughReason::NoCaller, &route.policy);
            return EarlyEnd::PassedThrough { reason };
        }
        cancel.on_unidentified(cause).into()
    }

    /// Says that the request is protected, and names the proxy's further conditions, which
    /// `explain` cannot check.
    fn add_protection(&mut self) {
        let policy = &self.route.policy;
        let key = describe_key(self.route, self.request);
        self.line("protected", format!("yes: {key}"));

        if let Some(condition) = describe_peer_condition(self.settings, self.request) {
            self.line("assuming", condition);
        }
        if policy.scope.forward_auth.is_some() {
            self.line("assuming", FORWARD_AUTH_CONDITION);
        }
        if policy.store_down == OnStoreDown::Bypass {
            self.line("assuming", BYPASS_CONDITION);
        }
    }

    /// Adds the `description` of the caller, and the headers that a retry must repeat.
    fn add_caller(&mut self, description: &str, request: IdentifiedRequest<'_>) {
        self.line("caller", description);

        // Tenant and credential headers that `scope` does not list are not part of the record ID. A
        // retry that changes one finds the record, but is rejected.
        let compared = request.select().names(Hash::CallerTag);
        if !compared.is_empty() {
            let names = list(&compared);
            let status = self.route.policy.conflict_status.as_u16();
            self.unlabelled_line(format!(
                "{status} caller-changed if a retry differs in {names} (see caller_headers)"
            ));
        }
    }

    /// Describes which of the credentials listed in `scope` identify the caller, without revealing
    /// their values.
    fn describe_caller(
        &self,
        caller: &Caller,
        body: &BodyCredentials,
        credentials: &VerifiedIdentity,
    ) -> String {
        let rules = &self.route.policy.scope;
        if rules.sources.is_empty() {
            return "all requests count as one caller (scope = [])".to_owned();
        }

        let present: Vec<&ScopeSource> = rules
            .sources
            .iter()
            .filter(|source| self.has_credential(source, body, credentials))
            .collect();
        if present.is_empty() {
            return "anonymous: requests without credentials count as one caller \
                    (anonymous = \"share\")"
                .to_owned();
        }

        let names: Vec<String> = present.iter().map(ToString::to_string).collect();
        let mut text = format!("identified by {}", names.join(" and "));
        if caller.uses_unverified_jwt() {
            text += ", using the issuer and user of an unverified JWT";
        }
        if present.contains(&&ScopeSource::ClientCert) {
            text += ", certificate not verified";
        }
        text
    }

    /// Returns whether the request has a credential in `source`, by trying to identify the caller
    /// with that source alone.
    fn has_credential(
        &self,
        source: &ScopeSource,
        body: &BodyCredentials,
        credentials: &VerifiedIdentity,
    ) -> bool {
        let rules = ScopeRules {
            sources: vec![source.clone()],
            ..ScopeRules::default()
        };
        let head = self.request.head();
        Caller::identify(&rules, head.headers, head.query(), body, credentials).is_ok()
    }

    fn add_hashes(&mut self, identified: IdentifiedRequest<'_>) {
        let Self { request, route, .. } = *self;

        let fingerprint =
            Fingerprint::compute(&route.policy.fingerprint, &request.head(), &request.body);
        let hashes = ClaimRequest::new(identified, fingerprint, route.name.clone(), WallMillis(0));
        self.line("fingerprint", hex::encode(hashes.fingerprint.0));
        let inputs = fingerprint_inputs(identified, request);
        self.unlabelled_line(format!("covers {inputs}"));

        self.lines("may differ", &other_headers::exemptions(identified));
        self.lines("headers", &other_headers::lines(identified, &hashes));
        self.line("record ID", hashes.id.to_string());
    }

    fn add_early_end(&mut self, early_end: EarlyEnd) {
        match early_end {
            EarlyEnd::Rejected(rejection) => {
                let reason = describe_rejection(&rejection, &self.route.policy);
                self.line("protected", format!("rejected: {reason}"));
            }
            EarlyEnd::PassedThrough { reason } => self.line("protected", format!("no: {reason}")),
            EarlyEnd::MissingIdentity => self.add_missing_identity(),
        }
    }

    fn add_missing_identity(&mut self) {
        if self.request.cancel != CancelHeader::Absent {
            self.line("cancel", CANCEL_NOTE);
        }
        self.line(
            "record ID",
            "pass the ID that the upstream reports with --identity ID",
        );
    }

    fn lines(&mut self, label: &str, lines: &[String]) {
        for (index, text) in lines.iter().enumerate() {
            if index == 0 {
                self.line(label, text);
            } else {
                self.unlabelled_line(text);
            }
        }
    }

    fn unlabelled_line(&mut self, text: impl AsRef<str>) {
        self.line("", text);
    }

    fn line(&mut self, label: &str, text: impl AsRef<str>) {
        // Paths, hosts and references come from the request.
        self.text += &format!("{label:<12} {}\n", printable(text.as_ref()));
    }
}

/// Returns the path and query. Omits a query that may contain the key or a credential.
fn printable_target(request: &ExplainRequest, policy: &Policy) -> String {
    let may_have_key = policy
        .key
        .fields()
        .any(|field| matches!(field, FieldSource::Query(_)));
    let may_have_credential = policy.scope.query_names().next().is_some();

    match request.target.split_once('?') {
        Some((path, _query)) if may_have_key || may_have_credential => format!("{path}?…"),
        Some(_) | None => request.target.clone(),
    }
}

fn describe_route(route: &Route) -> String {
    // Only the default route has no path template.
    if route.template().is_none() {
        return "no [[route]] matches, using [defaults]".to_owned();
    }

    let matcher = &route.matcher;
    let mut pattern = match &matcher.host {
        Some(host) => format!("{host}{}", matcher.path),
        None => matcher.path.to_string(),
    };
    if !matcher.when.is_empty() {
        pattern += &format!(" when {}", list(&matcher.when));
    }
    format!("{} ({pattern})", route.name.0)
}

/// Describes the source of a protected request's key, without revealing the key.
fn describe_key(route: &Route, request: &ExplainRequest) -> String {
    let policy = &route.policy;
    let fields = route.read_fields(&request.head(), &request.body);
    let lookup = find_key(policy, &request.head(), Some(&fields));

    if let Ok(KeyLookup::Found(key, source)) = lookup
        && matches!(source, KeySource::Field(_) | KeySource::Combined(_))
    {
        let length = pluralize(key.as_str().len(), "byte");
        return format!("{} carries a key of {length}", key_source(source));
    }

    // No field of the request holds the key, so the key is a hash of the request itself.
    format!(
        "by request-hash; an identical request is a retry until {} after this one ends",
        format_duration(policy.key.window)
    )
}

/// Says which peers may send the request's trusted headers. Returns `None` if it has none, or if
/// every peer is trusted.
///
/// The trusted headers of other routes count too, because the proxy removes them on every route.
fn describe_peer_condition(settings: &Settings, request: &ExplainRequest) -> Option<String> {
    let proxy = &settings.proxy;
    let networks = match proxy.listen {
        ListenAddress::Tcp(_) => list(&proxy.trusted_proxies),
        ListenAddress::Unix(_) => return None,
    };

    let sent: Vec<_> = request
        .headers
        .keys()
        .filter(|name| proxy.trusted_headers.contains(name))
        .collect();
    if sent.is_empty() {
        return None;
    }

    Some(format!(
        "the peer is in server.trusted_proxies ({networks}); {} is accepted from no other",
        list(&sent)
    ))
}

struct Authenticated {
    /// Despite the name of its type, this may hold an unverified JWT. `token_note` says so.
    credentials: VerifiedIdentity,
    /// Says whether the JWT was verified. `None` if `scope` requires no JWT.
    token_note: Option<&'static str>,
}

/// Reads the request's JWT, if `scope` requires one. If `jwt.jwks` is a URL, the signing keys are
/// not fetched and the token is only decoded.
fn authenticate(
    settings: &Settings,
    policy: &Policy,
    request: &ExplainRequest,
    headers: &HeaderMap,
) -> Result<Authenticated, Rejection> {
    let mut credentials = request.credentials.clone();
    if !policy.scope.requires_jwt() {
        return Ok(Authenticated {
            credentials,
            token_note: None,
        });
    }

    let Some(token) = bearer_token(headers)? else {
        return Err(Rejection::CallerUnverified(TokenRejection::Missing));
    };
    let Some(jwt_settings) = &settings.jwt else {
        return Err(Rejection::IdentityUnavailable(IdentityFailure::NoKeys));
    };

    let (claims, note) = match &jwt_settings.trust {
        Trust::Secret(secret) => (
            secret.verify(token, &jwt_settings.rules),
            "the token is verified",
        ),
        Trust::Jwks(JwksSource::File(path)) => {
            let text = std::fs::read(path)
                .map_err(|_| Rejection::IdentityUnavailable(IdentityFailure::NoKeys))?;
            let keys = KeySet::parse(&text)
                .map_err(|_| Rejection::IdentityUnavailable(IdentityFailure::NoKeys))?;
            let claims = jwt::verify(token, &keys, &jwt_settings.rules);
            (claims, "the token is verified")
        }
        Trust::Jwks(JwksSource::Url(_)) => {
            let claims = jwt::unverified_jwks_claims(token);
            let note =
                "the token was NOT verified: `explain` does not fetch keys from a jwt.jwks URL";
            (claims, note)
        }
    };
    credentials.token = Some(claims.map_err(jwt::VerifyError::Rejected)?);

    Ok(Authenticated {
        credentials,
        token_note: Some(note),
    })
}

fn describe_echo(pointer: &JsonPointer, request: &ExplainRequest) -> String {
    let field = pointer.as_str();
    let message = Message::request(&request.head(), &request.body);

    if Echo::find(pointer, &message).is_some() {
        format!("the fingerprint ignores the value of json:{field}, and a replay gets it")
    } else {
        format!("none: json:{field} is not a readable string or number of up to 255 bytes")
    }
}

fn fingerprint_inputs(identified: IdentifiedRequest<'_>, request: &ExplainRequest) -> String {
    let rules = &identified.policy.fingerprint;
    let mut parts = vec!["method, host, path and query, Content-Type, Content-Encoding".to_owned()];

    // A configured header counts even by its absence.
    let mut selectors = identified.select().names(Hash::Fingerprint);
    selectors.retain(|name| selects_operation(name.as_str()) && !rules.headers.contains(name));
    let headers = Vec::from_iter(rules.headers.iter().chain(selectors));
    if !headers.is_empty() {
        parts.push(list(&headers));
    }

    let bytes = pluralize(request.body.len(), "byte");
    let ignored = if rules.ignore.is_empty() {
        String::new()
    } else {
        format!(" without {}", list(&rules.ignore))
    };
    // This is the configured format, except that `Auto` becomes `Json` if it detects JSON.
    let format = format_of(rules, &request.headers, &request.body);
    let body = match format {
        BodyFormat::Auto => format!("body ({bytes}, raw unless multipart)"),
        BodyFormat::Raw => format!("body ({bytes}, raw)"),
        kind @ (BodyFormat::Json | BodyFormat::Xml | BodyFormat::Form) => {
            format!("body ({bytes}, as {kind}{ignored}; raw if parsing fails)")
        }
        BodyFormat::Multipart => format!("body ({bytes}, as multipart; raw if parsing fails)"),
        BodyFormat::None => "not the body".to_owned(),
    };
    parts.push(body);
    if !rules.credentials.is_empty() && format != BodyFormat::None {
        parts.push(format!("but no value of {}", list(&rules.credentials)));
    }

    parts.join(", ")
}

/// Returns the status, problem type and reason of a rejection, such as `400 key-missing (…)`.
fn describe_rejection(rejection: &Rejection, policy: &Policy) -> String {
    let status = rejection_status(rejection, policy).as_u16();
    let reason = rejection_reason(rejection, policy);
    format!("{status} {} ({reason})", rejection.label())
}

/// Explains a rejection. Rejections that need a running proxy or a store never occur in `explain`,
/// so only their label is returned.
fn rejection_reason(rejection: &Rejection, policy: &Policy) -> String {
    let reason = match rejection {
        Rejection::KeyMissing => "the route has key.required = true, but the request has no key",
        Rejection::KeyInvalid(KeyError::Pattern) => "the key does not match key.pattern",
        Rejection::KeyInvalid(error) => &format!("the key is invalid: {error}"),
        Rejection::CallerUnknown if policy.scope.anonymous == Anonymous::Share => {
            "anonymous = \"share\" does not apply to a request with cookies or an unnamed \
             certificate"
        }
        Rejection::CallerUnknown if policy.scope.reads_body() => {
            "the request has no credential listed in `scope`; add one with --data or -H"
        }
        Rejection::CallerUnknown => {
            "the request has no credential listed in `scope`; add one with -H or --client-cert"
        }
        Rejection::SplitCookie => {
            "a cookie listed in `scope` is split into chunks, and identifies nobody; use \
             forward-auth"
        }
        Rejection::RequestInvalid(invalid) => match invalid {
            InvalidRequest::HopByHopAbuse => {
                "the Connection header lists a header that must reach the upstream, or is too long"
            }
            InvalidRequest::AmbiguousCredential | InvalidRequest::RepeatedCookie => {
                "a credential listed in `scope` appears more than once"
            }
            InvalidRequest::BodyCredential(error) => error.description(),
            InvalidRequest::MethodOverride => {
                "a method-override header selects a method that requires a key"
            }
            InvalidRequest::Grpc => {
                "the route requires a key, but gRPC requests cannot be protected"
            }
            InvalidRequest::BodyBroken => "the body is incomplete or malformed",
            InvalidRequest::Http(message) => message,
        },
        Rejection::CallerUnverified(reason) => match reason {
            TokenRejection::Missing => {
                "the route's `scope` requires a Bearer token, but the request has none"
            }
            TokenRejection::Invalid(reason) => &format!("the token is invalid: {reason}"),
            TokenRejection::MissingClaim => &format!(
                "the token's {} claim is missing, empty, or not a string or integer",
                policy.scope.claim_names().join(" or ")
            ),
        },
        Rejection::CancelUnsupported(reason) => &reason.to_string(),
        Rejection::IdentityUnavailable(_) => "cannot load the JWT signing keys",
        Rejection::RequestTooLarge { limit } => &format!(
            "the body is larger than max_request_body = {}",
            format_size(*limit)
        ),
        Rejection::CallerChanged
        | Rejection::RequestTimeout
        | Rejection::KeyReused
        | Rejection::InProgress { .. }
        | Rejection::OutcomeUnknown { .. }
        | Rejection::WindowEnded
        | Rejection::ResponseNotStored { .. }
        | Rejection::Cancelled
        | Rejection::StoreUnavailable
        | Rejection::TooManyConflicts
        | Rejection::RecordDisappeared
        | Rejection::Overloaded(_)
        | Rejection::UpstreamUnreachable
        | Rejection::Draining => rejection.label(),
    };
    reason.to_owned()
}

fn describe_passthrough(reason: PassthroughReason, policy: &Policy) -> String {
    match reason {
        PassthroughReason::Off => "mode = \"off\"".to_owned(),
        PassthroughReason::Method => format!("the method is not one of {}", list(&policy.methods)),
        PassthroughReason::Preflight => "CORS preflight requests are always forwarded".to_owned(),
        PassthroughReason::Grpc => "gRPC is never protected".to_owned(),
        PassthroughReason::NotObserved => "shadow mode did not wait for the body".to_owned(),
        PassthroughReason::NoCaller => format!(
            "request-hash needs a caller, but the credential in `scope` ({}) is missing, repeated \
             or split",
            list(&policy.scope.sources)
        ),
        // An `Undecided` request has no key either, and none of its possible routes requires one.
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            let sources = key_sources(policy);
            // The message says "header" only if all of the key's sources are headers.
            let has_only_headers = policy.key.headers().count() == policy.key.sources.len();
            let noun = if has_only_headers { "header" } else { "value" };
            format!("the request has no {sources} {noun}, and the key is optional")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config;

    const CONFIG: &str = r#"
[upstream]
url = "http://127.0.0.1:9000"

[[route]]
name = "pay"
path = "/api/payments/{id}"
host = "*.example.com"
methods = ["POST"]
key = { required = true, pattern = "[a-z0-9-]+" }
scope = ["header:Authorization", "cookie:sid"]
fingerprint = { body = "json", ignore = ["/at"], headers = ["X-Tenant"] }
unknown = "retry"
in_flight = "wait"
conflict_status = 504
retention = "7d"
max_request_body = "10B"

[[route]]
name = "rpc"
path = "/rpc"
replay.echo = "json:/id"

[[route]]
name = "lookup"
path = "/lookup"
scope = ["forward-auth"]
forward_auth = { request = "GET /me", identity = "json:/id" }

[[route]]
name = "bypass"
path = "/bypass"
store_down = "bypass"

[[route]]
name = "ask"
path = "/ask"
unknown = "probe"
probe = { path = "/ask/{key}", executed = [200, "3xx"], settle = "2m" }
"#;

    const AUTH: &str = "Authorization: Bearer hunter2";
    const HOST: &str = "Host: api.example.com";

    fn explanation_for(method: &str, target: &str, headers: &[&str], data: Option<&str>) -> String {
        let loaded =
            config::parse(CONFIG, "oncegate.toml", Path::new(""), &|_| None).expect("a valid file");
        let headers: Vec<String> = headers.iter().map(ToString::to_string).collect();
        let request = ExplainRequest::parse(method, target, &headers, data).expect("a request");

        explain(&loaded.settings, &request).text
    }

    #[track_caller]
    fn assert_line(explanation: &str, label: &str, text: &str) {
        let line = format!("{label:<12} {text}");
        assert!(
            explanation.lines().any(|actual| actual == line),
            "no line {line:?} in\n{explanation}"
        );
    }

    #[test]
    fn explanation_names_the_conditions_that_it_cannot_check() {
        let headers = [HOST, AUTH, "Idempotency-Key: k"];
        let explanation = |path| explanation_for("POST", path, &headers, None);

        assert_line(&explanation("/lookup"), "assuming", FORWARD_AUTH_CONDITION);
        assert_line(&explanation("/bypass"), "assuming", BYPASS_CONDITION);
        assert!(!explanation("/ask").contains("assuming"));
    }

    #[test]
    fn explanation_shows_probe_settings() {
        let headers = [HOST, AUTH, "Idempotency-Key: s3cret-1"];
        let explanation = explanation_for("POST", "/ask", &headers, None);

        assert_line(
            &explanation,
            "",
            "in_flight reject, unknown probe, store_down reject, conflict_status 409",
        );
        assert_line(&explanation, "", "probe GET /ask/{key}, executed 200 3xx");
        assert_line(&explanation, "", "not_executed 404, settle 2m");
    }

    #[test]
    fn explanation_names_a_header_that_selects_the_operation() {
        let headers = [HOST, AUTH, "Idempotency-Key: k", "SOAPAction: pay"];
        let explanation = explanation_for("POST", "/ask", &headers, None);

        assert!(
            explanation.contains("Content-Encoding, soapaction, body"),
            "{explanation}"
        );
    }

    #[test]
    fn explanation_says_that_auto_has_detected_json() {
        let content_type = "Content-Type: application/json";
        let headers = [HOST, AUTH, "Idempotency-Key: k", content_type];
        let explanation = explanation_for("POST", "/ask", &headers, Some("{}"));

        assert!(
            explanation.contains("body (2 bytes, as json;"),
            "{explanation}"
        );
    }

    #[test]
    fn explanation_says_whether_a_value_is_echoed() {
        let headers = [HOST, AUTH, "Idempotency-Key: k"];
        let explanation = |body| explanation_for("POST", "/rpc", &headers, Some(body));

        let echoed = explanation(r#"{"id":1}"#);
        assert_line(&echoed, "", "replay.echo json:/id");
        assert!(echoed.contains("ignores the value of json:/id"), "{echoed}");
        assert_eq!(echoed, explanation(r#"{"id":2}"#));

        let not_echoed = explanation(r#"{"id":null}"#);
        assert!(not_echoed.contains("none: json:/id"), "{not_echoed}");
    }

    /// Returns the hash on the line with this label, and asserts that it has 64 hex digits.
    #[track_caller]
    fn hash_in<'a>(explanation: &'a str, label: &str) -> &'a str {
        let after_label = explanation
            .lines()
            .find_map(|line| line.strip_prefix(label));
        let hash = after_label.expect("the line").trim();

        assert_eq!(hash.len(), 64, "{hash}");
        assert!(hash.bytes().all(|byte| byte.is_ascii_hexdigit()), "{hash}");
        hash
    }

    #[test]
    fn protected_request_explanation_is_complete_and_omits_secrets() {
        let headers = [HOST, AUTH, "Idempotency-Key: s3cret-1"];
        let explanation = explanation_for("POST", "/api/payments/7?x=1", &headers, Some("{}"));

        for (label, text) in [
            ("request", "POST /api/payments/7?x=1"),
            ("host", "api.example.com"),
            ("route", "pay (*.example.com/api/payments/{id})"),
            ("policy", "mode enforce, methods POST"),
            ("", "key idempotency-key required, at most 255 bytes"),
            (
                "",
                "scope header:authorization cookie:sid, anonymous reject",
            ),
            (
                "",
                "in_flight wait 10s, unknown retry, store_down reject, conflict_status 504",
            ),
            ("", "lease 30s, retention 7d"),
            ("protected", "yes: idempotency-key carries a key of 8 bytes"),
            ("caller", "identified by header:authorization"),
        ] {
            assert_line(&explanation, label, text);
        }

        let covered = "x-tenant, body (2 bytes, as json without /at; raw if parsing fails)";
        assert!(explanation.contains(covered), "{explanation}");
        assert_ne!(
            hash_in(&explanation, "fingerprint"),
            hash_in(&explanation, "record ID")
        );

        for secret in ["hunter2", "s3cret"] {
            assert!(!explanation.contains(secret), "{explanation}");
        }
    }

    #[test]
    fn rejections_and_passthroughs_include_reason() {
        let key = "Idempotency-Key: k";
        // Each case has the method, the headers, the body and the expected `protected` line. The
        // last two cases get the default route, because `pay` matches neither GET nor a request
        // without its host.
        let cases: [(&str, &[&str], Option<&str>, &str); 7] = [
            (
                "POST",
                &[HOST, AUTH],
                None,
                "rejected: 400 key-missing (the route has key.required = true, but the request has \
                 no key)",
            ),
            (
                "POST",
                &[HOST, AUTH, "Idempotency-Key: K!"],
                None,
                "rejected: 400 key-invalid (the key does not match key.pattern)",
            ),
            (
                "POST",
                &[HOST, key],
                None,
                "rejected: 400 caller-unknown (the request has no credential listed in `scope`; \
                 add one with -H or --client-cert)",
            ),
            (
                "POST",
                &[HOST, AUTH, key],
                Some("12345678901"),
                "rejected: 413 request-too-large (the body is larger than max_request_body = 10B)",
            ),
            (
                "PUT",
                &[HOST, AUTH, "X-HTTP-Method-Override: post"],
                None,
                "rejected: 400 request-invalid (a method-override header selects a method that \
                 requires a key)",
            ),
            (
                "GET",
                &[HOST],
                None,
                "no: the method is not one of POST PATCH",
            ),
            (
                "POST",
                &[AUTH],
                None,
                "no: the request has no idempotency-key header, and the key is optional",
            ),
        ];

        for (method, headers, body, expected) in cases {
            let explanation = explanation_for(method, "/api/payments/7", headers, body);
            assert_line(&explanation, "protected", expected);
        }
    }

    #[test]
    fn url_sets_host_and_control_characters_are_replaced() {
        let url = "http://a.example.com/api/payments/7";
        let explanation = explanation_for("POST", url, &[AUTH, "Idempotency-Key: k"], None);
        assert_line(&explanation, "host", "a.example.com");

        let explanation = explanation_for("POST", "/", &["Host: \u{9b}31m"], None);
        let is_printable = |character: char| character == '\n' || !character.is_control();
        assert!(explanation.chars().all(is_printable), "{explanation:?}");
    }
}
