//! Prints a [`Decision`] and its [`Outcome`].

use oncegate_core::{
    idempotency::{
        Admission, FieldSource, IdentifiedRequest, Intent, PassthroughReason, PeerKind, Policy,
        Rejection, TokenRejection,
        identity::{coverage::Hash, header_names::selects_operation, key::KeyError},
        policy::{Anonymous, BodyFormat, BodyHeader, OnStoreDown, ScopeSource},
    },
    routes::{Expansions, FailureCause, Replacer, Route, Routed},
};

use super::{
    decision::{Decision, Lookup, Outcome, Protection, Values},
    other_headers,
    policy_summary::{self, key_source, key_sources, list},
    request::ExplainRequest,
};
use crate::{
    app::{ListenAddress, invalid_request, rejection_status, unsafe_text::printable},
    cli::derive_id::GivenRequest,
    config::{format_duration, format_size},
    plural::pluralize,
};

const SHADOW_NOTE: &str = "forwarded unchanged and counted; the result in enforce mode would be:";
const CANCEL_NOTE: &str = "never forwarded; gets 410 cancelled where a retry would be executed";
const FORWARD_AUTH_CONDITION: &str = "the upstream accepts the credentials in the caller's lookup";
const NO_CREDENTIAL_NOTE: &str = "identifies nobody, because the request has no credential; if the \
     upstream refuses it, as with 401, the client gets that instead of the result below";
const INCOMPLETE_LOOKUP_NOTE: &str = "not sent, because a header in forward_auth.body has no value";
const NEEDS_IDENTITY_NOTE: &str = "pass the ID that the upstream reports with --identity ID";
const UNVERIFIED_NOTE: &str =
    "the token was NOT verified: `explain` does not fetch keys from a jwt.jwks URL";
const BYPASS_CONDITION: &str =
    "the store is reachable; otherwise store_down = \"bypass\" forwards the request unprotected";

struct Page<'a> {
    request: &'a ExplainRequest<'a>,
    route: &'a Route,
    file: &'a Expansions,
    /// Finds the values from `${…}` that a request must have to match a route.
    in_request: Replacer,
    text: String,
}

pub(super) fn describe(decision: &Decision<'_>, outcome: &Outcome<'_>) -> String {
    let (request, route) = (decision.request, decision.routed.route);
    let policy = &route.policy;
    let file = &request.given.settings.routes.expansions;
    let matched = ["path", "host", "when"].map(|setting| file.of(setting));
    let mut page = Page {
        request,
        route,
        file,
        in_request: Replacer::new(matched.into_iter().flatten()),
        text: String::new(),
    };

    page.add_request();
    page.add_route(&decision.routed);
    page.lines("policy", &policy_summary::lines(policy, file));
    page.add_steps(decision);

    match outcome {
        Outcome::Protected(protection) => page.add_protection(decision, protection),
        Outcome::Rejected(rejection) => {
            let status = rejection_status(rejection, policy).as_u16();
            let (label, reason) = (rejection.label(), rejection_reason(rejection, policy, file));
            page.line(
                "protected",
                format!("rejected: {status} {label} ({reason})"),
            );
        }
        Outcome::PassedThrough(reason) => {
            page.line(
                "protected",
                format!("no: {}", describe_passthrough(*reason, policy, file)),
            );
        }
    }
    if decision.intent == Some(Intent::Cancel) {
        page.line("cancel", CANCEL_NOTE);
    }
    page.text
}

impl Page<'_> {
    fn add_request(&mut self) {
        let request = self.request;

        let target = self.conceal(&printable_target(request, &self.route.policy));
        self.line("request", format!("{} {target}", request.method));

        if request.authority.is_empty() {
            self.line("host", "not set (use -H 'Host: …')");
        } else {
            self.line("host", self.conceal(&request.authority));
        }
        self.line("peer", describe_peer(&request.given, self.file));
    }

    /// Conceals a part of the request. A short path or host is recognized only as a whole.
    fn conceal(&self, text: &str) -> String {
        let (start, rest) = text.split_at(text.find(['?', ':']).unwrap_or(text.len()));
        match self.file.name(start) {
            written if written != start => written + &self.in_request.replace(rest),
            _ => self.in_request.replace(text),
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

    fn add_steps(&mut self, decision: &Decision<'_>) {
        let is_shadowed = match &decision.routed.admission {
            Admission::Shadow(_) => true,
            Admission::NeedsBody => !self.route.is_enforcing(),
            Admission::Protect(_) | Admission::Reject(_) | Admission::Passthrough(_) => false,
        };
        if is_shadowed {
            self.line("shadow", SHADOW_NOTE);
        }

        let Some(values) = &decision.values else {
            return;
        };
        let describe = |BodyHeader { name, field }: &BodyHeader| {
            let field = self.file.name(field);
            if self.request.head().headers.contains_key(name) {
                format!("{name} is sent as a header")
            } else if values.caller_headers.contains_key(name) {
                format!("{name} is taken from {field}")
            } else {
                format!("{name} is absent, and so is {field}")
            }
        };
        let from_body = &self.route.policy.scope.caller_headers.from_body;
        let lines: Vec<String> = from_body.iter().map(describe).collect();
        self.lines("from_body", &lines);
        self.add_request_values(values);

        match decision.lookup {
            Some(Lookup::NoCredential) => self.line("lookup", NO_CREDENTIAL_NOTE),
            Some(Lookup::Incomplete) => self.line("lookup", INCOMPLETE_LOOKUP_NOTE),
            Some(Lookup::Unanswered) | None => {}
        }
    }

    fn add_request_values(&mut self, values: &Values) {
        let policy = &self.route.policy;

        for found in &values.references {
            let (source, value) = (self.file.name(&found.source), self.conceal(&found.value));
            self.line("reference", format!("{source} = {value}"));
        }

        if let (Some(field), Some(insertion)) = (&policy.stamp, &values.stamp) {
            let name = self.file.name(field);
            let text = match insertion {
                Ok(_) => format!("in enforce mode, a random UUID is added as {name}"),
                Err(error) => format!("{name} is not added: {error}"),
            };
            self.line("stamp", text);
        }

        if let Some(pointer) = &policy.fingerprint.echo {
            let field = self.file.name(pointer.as_str());
            let text = if values.echo.is_some() {
                format!("the fingerprint ignores the value of json:{field}, and a replay gets it")
            } else {
                format!("none: json:{field} is not a readable string or number of up to 255 bytes")
            };
            self.line("echo", text);
        }
    }

    fn add_protection(&mut self, decision: &Decision<'_>, protection: &Protection<'_>) {
        let policy = &self.route.policy;
        let identified = self.request.given.identified(policy, &protection.identity);
        let key = describe_key(policy, protection, self.file);
        self.line("protected", format!("yes: {key}"));

        // The proxy has these further conditions, which `explain` cannot check.
        if policy.scope.forward_auth.is_some() {
            self.line("assuming", FORWARD_AUTH_CONDITION);
        }
        if policy.store_down == OnStoreDown::Bypass {
            self.line("assuming", BYPASS_CONDITION);
        }

        if let Some(auth) = &policy.scope.forward_auth
            && decision.lookup == Some(Lookup::Unanswered)
        {
            let lookup = &auth.request;
            let caller = format!("identified by forward-auth; `explain` does not send {lookup}");
            self.add_caller(&caller, identified);
            return self.line("record ID", NEEDS_IDENTITY_NOTE);
        }

        self.add_caller(&self.describe_caller(protection), identified);
        match decision.is_token_verified {
            Some(true) => self.unlabelled_line("the token is verified"),
            Some(false) => self.unlabelled_line(UNVERIFIED_NOTE),
            None => {}
        }
        self.add_hashes(identified, protection);
    }

    /// Adds the `description` of the caller, and the headers that a retry must repeat.
    fn add_caller(&mut self, description: &str, request: IdentifiedRequest<'_>) {
        self.line("caller", description);

        // Tenant and credential headers that `scope` does not list are not part of the record ID. A
        // retry that changes one finds the record, but is rejected.
        let compared = request.select().names(Hash::CallerTag);
        if !compared.is_empty() {
            let names = self.file.list(&compared, " ");
            let status = self.route.policy.conflict_status.as_u16();
            self.unlabelled_line(format!(
                "{status} caller-changed if a retry differs in {names} (see caller_headers)"
            ));
        }
    }

    /// Describes which of the credentials listed in `scope` identify the caller, without revealing
    /// their values.
    fn describe_caller(&self, protection: &Protection<'_>) -> String {
        if self.route.policy.scope.sources.is_empty() {
            return "all requests count as one caller (scope = [])".to_owned();
        }

        let present = &protection.scope_sources;
        if present.is_empty() {
            return "anonymous: requests without credentials count as one caller \
                    (anonymous = \"share\")"
                .to_owned();
        }

        let mut text = format!("identified by {}", self.file.list(present, " and "));
        if protection.identity.caller.uses_unverified_jwt() {
            text += ", using the issuer and user of an unverified JWT";
        }
        if present.contains(&&ScopeSource::ClientCert) {
            text += ", certificate not verified";
        }
        text
    }

    fn add_hashes(&mut self, identified: IdentifiedRequest<'_>, protection: &Protection<'_>) {
        let (claim, file) = (&protection.claim, self.file);

        self.line("fingerprint", hex::encode(claim.fingerprint.0));
        let inputs = fingerprint_inputs(identified, self.request, protection.body_format);
        self.unlabelled_line(format!("covers {inputs}"));

        self.lines("may differ", &other_headers::exemptions(identified, file));
        self.lines("headers", &other_headers::lines(identified, claim, file));
        self.line("record ID", claim.id.to_string());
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
fn printable_target(request: &ExplainRequest<'_>, policy: &Policy) -> String {
    let may_have_key = policy
        .key
        .fields()
        .any(|field| matches!(field, FieldSource::Query(_)));
    let may_have_credential = policy.scope.query_names().next().is_some();

    match request.target.as_str().split_once('?') {
        Some((path, _query)) if may_have_key || may_have_credential => format!("{path}?…"),
        Some(_) | None => request.target.to_string(),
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
fn describe_key(policy: &Policy, protection: &Protection<'_>, file: &Expansions) -> String {
    if let Some(source) = protection.key_source {
        let length = pluralize(protection.identity.key.as_str().len(), "byte");
        return format!("{} carries a key of {length}", key_source(source, file));
    }

    format!(
        "by request-hash; an identical request is a retry until {} after this one ends",
        format_duration(policy.key.window)
    )
}

/// Says which peer is assumed, and which of the request's headers oncegate reads from no other.
fn describe_peer(request: &GivenRequest<'_>, file: &Expansions) -> String {
    let (proxy, received) = (&request.settings.proxy, &request.received);
    let peer = match (&proxy.listen, received.peer) {
        (ListenAddress::Unix(_), _) => {
            return "trusted, like every peer on a Unix socket".to_owned();
        }
        (_, PeerKind::Trusted) => format!(
            "in server.trusted_proxies ({})",
            list(&proxy.trusted_proxies)
        ),
        (_, PeerKind::Local | PeerKind::Untrusted) => "127.0.0.1, and not trusted".to_owned(),
    };

    let mut hidden = Vec::from_iter(received.parts.headers.keys());
    hidden.retain(|name| PeerKind::Local.hides(name, &proxy.trusted_headers));
    match file.list(&hidden, " ").as_str() {
        "" => format!("assumed to be {peer}"),
        names => format!("assumed to be {peer}; {names} is accepted from no other"),
    }
}

fn fingerprint_inputs(
    identified: IdentifiedRequest<'_>,
    request: &ExplainRequest<'_>,
    format: BodyFormat,
) -> String {
    let file = &request.given.settings.routes.expansions;
    let rules = &identified.policy.fingerprint;
    let mut parts = vec!["method, host, path and query, Content-Type, Content-Encoding".to_owned()];

    // A configured header counts even by its absence.
    let mut selectors = identified.select().names(Hash::Fingerprint);
    selectors.retain(|name| selects_operation(name.as_str()) && !rules.headers.contains(name));
    let headers = Vec::from_iter(rules.headers.iter().chain(selectors));
    if !headers.is_empty() {
        parts.push(file.list(&headers, " "));
    }

    let bytes = pluralize(request.given.body.len(), "byte");
    let ignored = if rules.ignore.is_empty() {
        String::new()
    } else {
        format!(" without {}", file.list(&rules.ignore, " "))
    };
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
        parts.push(format!(
            "but no value of {}",
            file.list(&rules.credentials, " ")
        ));
    }

    parts.join(", ")
}

/// Explains a rejection. Rejections that need a running proxy or a store never occur in `explain`,
/// so only their label is returned.
fn rejection_reason(rejection: &Rejection, policy: &Policy, file: &Expansions) -> String {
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
        Rejection::RequestInvalid(invalid) => invalid_request(*invalid),
        Rejection::CallerUnverified(reason) => match reason {
            TokenRejection::Missing => {
                "the route's `scope` requires a Bearer token, but the request has none"
            }
            TokenRejection::Invalid(reason) => &format!("the token is invalid: {reason}"),
            TokenRejection::MissingClaim => &format!(
                "the token's {} claim is missing, empty, or not a string or integer",
                file.list(policy.scope.claim_names(), " or ")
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

fn describe_passthrough(reason: PassthroughReason, policy: &Policy, file: &Expansions) -> String {
    match reason {
        PassthroughReason::Off => "mode = \"off\"".to_owned(),
        PassthroughReason::Method => format!("the method is not one of {}", list(&policy.methods)),
        PassthroughReason::Preflight => "CORS preflight requests are always forwarded".to_owned(),
        PassthroughReason::Grpc => "gRPC is never protected".to_owned(),
        PassthroughReason::NotObserved => "shadow mode did not wait for the body".to_owned(),
        PassthroughReason::NoCaller => format!(
            "request-hash needs a caller, but the credential in `scope` ({}) is missing, repeated \
             or split",
            file.list(&policy.scope.sources, " ")
        ),
        // An `Undecided` request has no key either, and none of its possible routes requires one.
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            let sources = key_sources(&policy.key.sources, file);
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
    use crate::{cli::explain::Args, config};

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
        let args = Args {
            method: method.to_owned(),
            target: target.to_owned(),
            headers: headers.iter().map(ToString::to_string).collect(),
            data: data.map(str::to_owned),
            ..Args::default()
        };
        let request = ExplainRequest::parse(&args, &loaded.settings).expect("a request");

        let (decision, outcome) = Decision::make(&request);
        describe(&decision, &outcome)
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
            ("peer", "assumed to be 127.0.0.1, and not trusted"),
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
                "rejected: 400 request-invalid (a method override cannot be used for an operation \
                 that requires idempotency)",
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
