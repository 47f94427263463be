//! Builds the output of `oncegate explain` by applying the proxy's checks in the same order as the
//! proxy.

use std::fmt::Write;

use oncegate_core::{
    idempotency::{
        Admission, Caller, CancelHeader, FieldSource, Fingerprint, IdempotencyKey, Intent,
        InvalidRequest, PassthroughReason, Policy, RecordId, TokenRejection,
        identity::{
            caller::{VerifiedIdentity, bearer_token, compared_headers},
            echo::Echo,
            fingerprint::{format_of, selects_operation},
            key::KeyError,
            key_lookup::{KeyLookup, find_key},
            stamp::Insertion,
        },
        message::{JsonPointer, Message},
        policy::{BodyFormat, InFlight, KeySource, ScopeRules, ScopeSource, Uniqueness},
        protocol::{cancel, rejection::Rejection},
        record::reference,
    },
    routes::{HostPattern, Route, Routed},
};

use super::ExplainRequest;
use crate::{
    cli::{derive_id, output::pluralize},
    config::{Settings, format_duration, format_size},
    jwt::{self, JwksSource, KeySet},
};

const SHADOW_NOTE: &str = "forwarded unchanged and counted; the result in enforce mode would be:";
const CANCEL_NOTE: &str = "never forwarded; gets 410 cancelled where a retry would be executed";

/// What `--probe` needs to know about a protected request.
pub(super) struct Protected<'s> {
    pub(super) route: &'s Route,
    pub(super) key: IdempotencyKey,
    pub(super) record_id: RecordId,
}

/// Returns the report for `request` as text. Also returns [`Protected`] if a record ID could be
/// derived.
pub(super) fn explain<'s>(
    settings: &'s Settings,
    request: &ExplainRequest,
) -> (String, Option<Protected<'s>>) {
    // Like the proxy, try without the body first, and again with it only if `when` or the key needs
    // it.
    let mut routed = settings.routes.admit(&request.head(), None);
    let key_limit =
        (routed.admission == Admission::NeedsBody).then_some(routed.route.policy.max_request_body);
    if routed
        .body_limit
        .or(key_limit)
        .is_some_and(|limit| request.body.len() as u64 <= limit)
    {
        routed = settings
            .routes
            .admit(&request.head(), Some(&request.body[..]));
    }
    let Routed {
        route,
        admission,
        failed,
        ..
    } = routed;
    let policy = &route.policy;
    let mut report = Report::default();
    report.line(
        "request",
        format!("{} {}", request.method, printable_target(request, policy)),
    );
    report.line(
        "host",
        if request.authority.is_empty() {
            "not set (use -H 'Host: …')"
        } else {
            &request.authority
        },
    );
    let is_undecided = failed.iter().any(|failure| failure.error.is_some());
    report.line(
        "route",
        if is_undecided {
            format!("undecided; counted as {}", route.name)
        } else {
            describe_route(route)
        },
    );
    for failure in &failed {
        let result = failure.error.map_or("is false".to_owned(), |error| {
            format!("cannot be read: {error}")
        });
        report.line(
            "when",
            format!("{}: {} {result}", failure.route.name, failure.condition),
        );
    }
    report.policy(policy);

    let admission = settings
        .routes
        .check_method_override(&request.head(), admission);
    match request.cancel.admit(policy, admission) {
        Admission::Reject(rejection) => report.rejected(&rejection),
        Admission::Passthrough(reason) => report.line(
            "protected",
            format!("no: {}", passthrough_reason(reason, policy)),
        ),
        // The body was too large to be searched for a key.
        Admission::NeedsBody => {
            if !route.is_enforcing() {
                report.line("shadow", SHADOW_NOTE);
            }
            report.rejected(&Rejection::RequestTooLarge {
                limit: policy.max_request_body,
            });
        }
        Admission::Shadow(parsed_key) => {
            report.line("shadow", SHADOW_NOTE);
            match parsed_key {
                Ok(key) => report.protected(settings, request, policy, &key),
                Err(rejection) => report.rejected(&rejection),
            }
        }
        Admission::Protect(key) => report.protected(settings, request, policy, &key),
    }
    (
        report.text,
        report.operation.map(|(key, record_id)| Protected {
            route,
            key,
            record_id,
        }),
    )
}

/// Returns the path and query. Omits a query that may contain the key or a credential.
fn printable_target(request: &ExplainRequest, policy: &Policy) -> String {
    let has_key = policy
        .key
        .fields()
        .any(|field| matches!(field, FieldSource::Query(_)));
    match request.target.split_once('?') {
        Some((path, _)) if has_key || policy.scope.query_names().next().is_some() => {
            format!("{path}?…")
        }
        Some(_) | None => request.target.clone(),
    }
}

/// Returns the name of a header, or any other source as it is configured.
fn key_source(source: &KeySource) -> String {
    source
        .as_header()
        .map_or_else(|| source.to_string(), ToString::to_string)
}

fn key_sources(policy: &Policy) -> String {
    policy
        .key
        .sources
        .iter()
        .map(key_source)
        .collect::<Vec<_>>()
        .join(" or ")
}

/// Describes the source of a protected request's key, without revealing the key.
fn describe_key(policy: &Policy, request: &ExplainRequest) -> String {
    match find_key(
        &policy.key,
        &policy.fingerprint,
        &request.head(),
        Some(&request.body[..]),
    ) {
        Ok(KeyLookup::Found(key, source @ (KeySource::Field(_) | KeySource::Combined(_)))) => {
            format!(
                "{} carries a key of {}",
                key_source(source),
                pluralize(key.as_str().len(), "byte")
            )
        }
        Ok(_) | Err(_) => format!(
            "by request-hash; an identical request is a duplicate until {} after this one ends",
            format_duration(policy.key.window)
        ),
    }
}

fn describe_route(route: &Route) -> String {
    if route.template().is_none() {
        return "no [[route]] matches, using [defaults]".to_owned();
    }
    let host = route
        .matcher
        .host
        .as_ref()
        .map(HostPattern::to_string)
        .unwrap_or_default();
    let when = if route.matcher.when.is_empty() {
        ""
    } else {
        &format!(" when {}", list(&route.matcher.when))
    };
    format!("{} ({host}{}{when})", route.name.0, route.matcher.path)
}

/// The text so far. Each method appends lines, and an empty label continues the previous section.
#[derive(Default)]
struct Report {
    text: String,
    /// Set once the record ID has been derived.
    operation: Option<(IdempotencyKey, RecordId)>,
}

impl Report {
    fn line(&mut self, label: &str, text: impl AsRef<str>) {
        // Paths and hosts are untrusted. Replace control characters to prevent terminal escape
        // injection.
        let text: String = text
            .as_ref()
            .chars()
            .map(|c| if c.is_control() { '\u{fffd}' } else { c })
            .collect();
        let _ = writeln!(self.text, "{label:<12} {text}");
    }

    fn policy(&mut self, policy: &Policy) {
        let mode = policy.mode.as_str();
        let key = &policy.key;
        let required = if key.required { "required" } else { "optional" };
        self.line(
            "policy",
            format!("mode {mode}, methods {}", list(&policy.methods)),
        );
        self.line(
            "",
            format!(
                "key {} {required}, at most {} bytes",
                key_sources(policy),
                key.max_length
            ),
        );
        let (scope, anonymous) = (
            list_or(&policy.scope.sources, "[]"),
            policy.scope.anonymous.as_ref(),
        );
        self.line("", format!("scope {scope}, anonymous {anonymous}"));
        self.caller_rules(&policy.scope);
        let in_flight = match policy.in_flight {
            InFlight::Reject => "reject".to_owned(),
            InFlight::Wait { timeout } => format!("wait {}", format_duration(timeout)),
        };
        let (unknown, store_down) = (policy.unknown.as_ref(), policy.store_down.as_ref());
        self.line(
            "",
            format!("in_flight {in_flight}, unknown {unknown}, store_down {store_down}"),
        );
        if let Some(plan) = policy.probe() {
            let (executed, not_executed) = (
                list_or(&plan.executed, "none"),
                list_or(&plan.not_executed, "none"),
            );
            let service = plan
                .upstream
                .as_ref()
                .map(|url| format!(" at {url}"))
                .unwrap_or_default();
            self.line(
                "",
                format!("probe GET {}{service}, executed {executed}", plan.path.0),
            );
            let rule =
                plan.search
                    .as_ref()
                    .map_or(format!("not_executed {not_executed}"), |search| {
                        let conditions = search
                            .conditions
                            .iter()
                            .map(|entry| format!("{} = {}", entry.pointer.as_str(), entry.value));
                        format!("match {}", conditions.collect::<Vec<_>>().join(" and "))
                    });
            let settle = plan.settle.map_or(
                "not set, so the probe only confirms".to_owned(),
                format_duration,
            );
            self.line("", format!("{rule}, settle {settle}"));
        }
        let (lease, retention) = (
            format_duration(policy.lease),
            format_duration(policy.retention),
        );
        self.line("", format!("lease {lease}, retention {retention}"));
        let (request, response) = (
            format_size(policy.max_request_body),
            format_size(policy.max_response_body),
        );
        self.line(
            "",
            format!("max_request_body {request}, max_response_body {response}"),
        );
        if let Some(authorize) = &policy.replay.authorize {
            self.line("", format!("replay.authorize {authorize}"));
        }
        if let Some(echo) = &policy.fingerprint.echo {
            self.line("", format!("replay.echo json:{}", echo.as_str()));
        }
        if !policy.reference.is_empty() {
            self.line("", format!("reference {}", list(&policy.reference)));
        }
        if !key.forward {
            self.line(
                "",
                "key.forward false: in enforce mode, the upstream does not receive the key header",
            );
        }
        if policy.max_executions > 0 {
            self.line("", format!("max_executions {}", policy.max_executions));
        }
        if cancel::check_route(policy).is_ok() {
            self.line("", "a verified caller can send Idempotency-Cancel");
        }
    }

    fn caller_rules(&mut self, rules: &ScopeRules) {
        if let Some(auth) = &rules.forward_auth {
            let ttl = format_duration(auth.cache_ttl);
            self.line(
                "",
                format!(
                    "forward_auth {}, identity {}, cache_ttl {ttl}",
                    auth.request, auth.identity
                ),
            );
        }
        if rules.uniqueness == Uniqueness::Global {
            self.line(
                "",
                "key.uniqueness global: the record ID does not depend on the caller",
            );
        }
    }

    fn compared_headers(&mut self, rules: &ScopeRules, request: &ExplainRequest) {
        let names = compared_headers(rules, &request.headers);
        if !names.is_empty() {
            self.line(
                "",
                format!(
                    "409 caller-changed if a retry differs in {} (see caller_headers)",
                    list(&names)
                ),
            );
        }
    }

    /// Explains a request that has a valid key. It can still be rejected because of its caller or
    /// its size.
    fn protected(
        &mut self,
        settings: &Settings,
        request: &ExplainRequest,
        policy: &Policy,
        key: &IdempotencyKey,
    ) {
        let (credentials, token_note) = match authenticate(settings, policy, request) {
            Ok(authenticated) => authenticated,
            Err(rejection) => return self.rejected(&rejection),
        };
        for found in reference::collect(&policy.reference, &request.head(), &request.body, key) {
            self.line("reference", format!("{} = {}", found.source, found.value));
        }
        if let Some(field) = &policy.stamp {
            match Insertion::find(field, &request.head(), &request.body) {
                Ok(_) => self.line(
                    "stamp",
                    format!("in enforce mode, a random UUID is added as {field}"),
                ),
                Err(error) => self.line("stamp", format!("{field} is not added: {error}")),
            }
        }
        if let Some(pointer) = &policy.fingerprint.echo {
            self.line("echo", describe_echo(pointer, request));
        }
        if let (Some(auth), None) = (&policy.scope.forward_auth, request.credentials.upstream) {
            self.line(
                "protected",
                format!("yes: {}", describe_key(policy, request)),
            );
            self.line(
                "caller",
                format!(
                    "identified by forward-auth; `explain` does not send {}",
                    auth.request
                ),
            );
            self.compared_headers(&policy.scope, request);
            if request.cancel != CancelHeader::Absent {
                self.line("cancel", "pass --identity ID to see whether it is honoured");
            }
            return self.line(
                "record ID",
                "pass the ID that the upstream reports with --identity ID",
            );
        }
        let (head, limit) = (request.head(), policy.max_request_body);
        let derived = derive_id::caller_and_id(
            settings,
            policy,
            head.headers,
            head.query(),
            &credentials,
            key,
        );
        let (caller, record_id) = match derived {
            Ok(_) if request.body.len() as u64 > limit => {
                return self.rejected(&Rejection::RequestTooLarge { limit });
            }
            Ok(derived) => derived,
            Err(error) => return self.rejected(&request.cancel.on_unidentified(error.into())),
        };
        let intent = match request.cancel.intent(policy, key, &caller) {
            Ok(intent) => intent,
            Err(refusal) => return self.rejected(&refusal.into()),
        };

        self.line(
            "protected",
            format!("yes: {}", describe_key(policy, request)),
        );
        self.line(
            "caller",
            describe_caller(&policy.scope, &caller, request, &credentials),
        );
        self.compared_headers(&policy.scope, request);
        if !token_note.is_empty() {
            self.line("", token_note);
        }
        let fingerprint = Fingerprint::compute(&policy.fingerprint, &head, &request.body);
        self.line(
            "fingerprint",
            hex::encode(fingerprint.keyed(&settings.store.hash_key).0),
        );
        self.line(
            "",
            format!("covers {}", fingerprint_inputs(policy, request)),
        );
        self.line("record ID", record_id.to_string());
        if intent == Intent::Cancel {
            self.line("cancel", CANCEL_NOTE);
        }
        self.operation = Some((key.clone(), record_id));
    }

    fn rejected(&mut self, rejection: &Rejection) {
        let status = if matches!(rejection, Rejection::RequestTooLarge { .. }) {
            413
        } else if matches!(rejection, Rejection::CallerUnverified(_)) {
            401
        } else if matches!(rejection, Rejection::IdentityUnavailable) {
            503
        } else {
            400
        };
        self.line(
            "protected",
            format!(
                "rejected: {status} {} ({})",
                rejection.label(),
                rejection_reason(rejection)
            ),
        );
    }
}

/// Explains a rejection. Rejections that need a running proxy or a store never occur in `explain`,
/// so only their label is returned.
fn rejection_reason(rejection: &Rejection) -> String {
    let reason = match rejection {
        Rejection::KeyMissing => "the route has key.required = true, but the request has no key",
        Rejection::KeyInvalid(KeyError::Pattern) => "the key does not match key.pattern",
        Rejection::KeyInvalid(error) => &format!("the key is invalid: {error}"),
        Rejection::CallerUnknown => {
            "the request has no credential listed in `scope`; add one with -H or --client-cert"
        }
        Rejection::RequestInvalid(invalid) => match invalid {
            InvalidRequest::HopByHopAbuse => {
                "the Connection header lists a header that must reach the upstream, or is too long"
            }
            InvalidRequest::DuplicateCredential => {
                "a credential listed in `scope` appears more than once"
            }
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
            TokenRejection::MissingClaim => {
                "the JWT claim that identifies the caller is missing, or is not a string or integer"
            }
        },
        Rejection::CancelUnsupported(refusal) => &refusal.to_string(),
        Rejection::IdentityUnavailable => "cannot load the JWT signing keys",
        Rejection::RequestTooLarge { limit } => &format!(
            "the body is larger than max_request_body = {}",
            format_size(*limit)
        ),
        Rejection::CallerChanged
        | Rejection::RequestTimeout
        | Rejection::KeyReused
        | Rejection::InProgress { .. }
        | Rejection::OutcomeUnknown { .. }
        | Rejection::ResponseNotStored { .. }
        | Rejection::Cancelled
        | Rejection::StoreUnavailable
        | Rejection::Overloaded(_)
        | Rejection::Draining => rejection.label(),
    };
    reason.to_owned()
}

fn passthrough_reason(reason: PassthroughReason, policy: &Policy) -> String {
    match reason {
        PassthroughReason::Off => "mode = \"off\"".to_owned(),
        PassthroughReason::Method => format!("the method is not one of {}", list(&policy.methods)),
        PassthroughReason::Preflight => "CORS preflight requests are always forwarded".to_owned(),
        PassthroughReason::Grpc => "gRPC is never protected".to_owned(),
        PassthroughReason::NotObserved => "shadow mode did not wait for the body".to_owned(),
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            let noun = if policy.key.headers().count() == policy.key.sources.len() {
                "header"
            } else {
                "value"
            };
            format!(
                "the request has no {} {noun}, and the key is optional",
                key_sources(policy)
            )
        }
    }
}

/// Returns the request's credentials and a note on whether its JWT was verified. The note is empty
/// if `scope` requires no JWT. If `jwt.jwks` is a URL, the signing keys are not fetched and the
/// token is only decoded.
fn authenticate(
    settings: &Settings,
    policy: &Policy,
    request: &ExplainRequest,
) -> Result<(VerifiedIdentity, &'static str), Rejection> {
    if !policy.scope.requires_jwt() {
        return Ok((request.credentials.clone(), ""));
    }
    let token = bearer_token(&request.headers)?
        .ok_or(Rejection::CallerUnverified(TokenRejection::Missing))?;
    let (claims, token_note) = match settings
        .jwt
        .as_ref()
        .map(|identity| (&identity.jwks, &identity.rules))
    {
        Some((JwksSource::File(path), rules)) => {
            let text = std::fs::read(path).map_err(|_| Rejection::IdentityUnavailable)?;
            let keys = KeySet::parse(&text).map_err(|_| Rejection::IdentityUnavailable)?;
            (jwt::verify(token, &keys, rules), "the token is verified")
        }
        Some((JwksSource::Url(_), _)) => (
            jwt::unverified_claims(token),
            "the token was NOT verified: `explain` does not fetch keys from a jwt.jwks URL",
        ),
        None => return Err(Rejection::IdentityUnavailable),
    };
    Ok((
        VerifiedIdentity {
            token: Some(claims.map_err(jwt::VerifyError::Rejected)?),
            ..request.credentials.clone()
        },
        token_note,
    ))
}

/// Describes which of the credentials listed in `scope` identify the caller, without revealing
/// their values.
fn describe_caller(
    rules: &ScopeRules,
    caller: &Caller,
    request: &ExplainRequest,
    credentials: &VerifiedIdentity,
) -> String {
    if rules.sources.is_empty() {
        return "all requests count as one caller (scope = [])".to_owned();
    }
    // To find the credentials that the request contains, try to identify the caller with each one
    // alone.
    let is_present = |source: &&ScopeSource| {
        let alone = ScopeRules {
            sources: vec![(*source).clone()],
            ..ScopeRules::default()
        };
        Caller::identify(
            &alone,
            &request.headers,
            request.head().query(),
            credentials,
        )
        .is_ok()
    };
    let present: Vec<_> = rules.sources.iter().filter(is_present).collect();
    if present.is_empty() {
        return "anonymous: requests without credentials count as one caller (anonymous = \"share\")".to_owned();
    }
    let jwt = if caller.uses_unverified_jwt() {
        ", using the issuer and user of an unverified JWT"
    } else {
        ""
    };
    let certificate_note = if present.contains(&&ScopeSource::ClientCert) {
        ", certificate not verified"
    } else {
        ""
    };
    let present: Vec<_> = present.into_iter().map(ToString::to_string).collect();
    format!(
        "identified by {}{jwt}{certificate_note}",
        present.join(" and ")
    )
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

fn fingerprint_inputs(policy: &Policy, request: &ExplainRequest) -> String {
    let rules = &policy.fingerprint;
    let mut parts = vec!["method, host, path and query, Content-Type, Content-Encoding".to_owned()];

    let mut headers = rules.headers.clone();
    for name in request.headers.keys() {
        if selects_operation(name.as_str()) && !headers.contains(name) {
            headers.push(name.clone());
        }
    }
    if !headers.is_empty() {
        parts.push(list(&headers));
    }

    let bytes = pluralize(request.body.len(), "byte");
    let ignored = if rules.ignore.is_empty() {
        String::new()
    } else {
        format!(" without {}", list(&rules.ignore))
    };
    let format = format_of(rules, &request.headers, &request.body);
    parts.push(match format {
        BodyFormat::Auto => format!("body ({bytes}, raw unless multipart)"),
        BodyFormat::Raw => format!("body ({bytes}, raw)"),
        kind @ (BodyFormat::Json | BodyFormat::Xml | BodyFormat::Form) => {
            format!("body ({bytes}, as {kind}{ignored}; raw if parsing fails)")
        }
        BodyFormat::Multipart => format!("body ({bytes}, as multipart; raw if parsing fails)"),
        BodyFormat::None => "not the body".to_owned(),
    });

    parts.join(", ")
}

fn list_or(items: &[impl ToString], if_empty: &str) -> String {
    if items.is_empty() {
        if_empty.to_owned()
    } else {
        list(items)
    }
}

fn list(items: &[impl ToString]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ")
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
retention = "7d"
max_request_body = "10B"

[[route]]
name = "rpc"
path = "/rpc"
replay.echo = "json:/id"

[[route]]
name = "ask"
path = "/ask"
unknown = "probe"
probe = { path = "/ask/{key}", executed = [200, "3xx"], settle = "2m" }
"#;

    fn report_for(method: &str, target: &str, headers: &[&str], data: Option<&str>) -> String {
        let loaded =
            config::parse(CONFIG, "oncegate.toml", Path::new(""), &|_| None).expect("a valid file");
        let headers: Vec<String> = headers.iter().map(ToString::to_string).collect();
        let request = ExplainRequest::parse(method, target, &headers, data).expect("a request");
        explain(&loaded.settings, &request).0
    }

    #[test]
    fn report_shows_probe_settings() {
        let report = report_for(
            "POST",
            "/ask",
            &[HOST, AUTH, "Idempotency-Key: s3cret-1"],
            None,
        );
        assert_line(
            &report,
            "",
            "in_flight reject, unknown probe, store_down reject",
        );
        assert_line(&report, "", "probe GET /ask/{key}, executed 200 3xx");
        assert_line(&report, "", "not_executed 404, settle 2m");
    }

    #[test]
    fn report_names_a_header_that_selects_the_operation() {
        let headers = [HOST, AUTH, "Idempotency-Key: k", "SOAPAction: pay"];
        let report = report_for("POST", "/ask", &headers, None);

        assert!(
            report.contains("Content-Encoding, soapaction, body"),
            "{report}"
        );
    }

    #[test]
    fn report_says_that_auto_has_detected_json() {
        let content_type = "Content-Type: application/json";
        let headers = [HOST, AUTH, "Idempotency-Key: k", content_type];
        let report = report_for("POST", "/ask", &headers, Some("{}"));

        assert!(report.contains("body (2 bytes, as json;"), "{report}");
    }

    #[test]
    fn report_says_whether_a_value_is_echoed() {
        let headers = [HOST, AUTH, "Idempotency-Key: k"];
        let report = |body| report_for("POST", "/rpc", &headers, Some(body));

        let echoed = report(r#"{"id":1}"#);
        assert_line(&echoed, "", "replay.echo json:/id");
        assert!(echoed.contains("ignores the value of json:/id"), "{echoed}");
        assert_eq!(echoed, report(r#"{"id":2}"#));

        let not_echoed = report(r#"{"id":null}"#);
        assert!(not_echoed.contains("none: json:/id"), "{not_echoed}");
    }

    #[track_caller]
    fn assert_line(report: &str, label: &str, text: &str) {
        let line = format!("{label:<12} {text}");
        assert!(
            report.lines().any(|actual| actual == line),
            "no line {line:?} in\n{report}"
        );
    }

    const AUTH: &str = "Authorization: Bearer hunter2";
    const HOST: &str = "Host: api.example.com";

    #[test]
    fn protected_request_report_is_complete_and_omits_secrets() {
        let report = report_for(
            "POST",
            "/api/payments/7?x=1",
            &[HOST, AUTH, "Idempotency-Key: s3cret-1"],
            Some("{}"),
        );
        assert_line(&report, "request", "POST /api/payments/7?x=1");
        assert_line(&report, "host", "api.example.com");
        assert_line(&report, "route", "pay (*.example.com/api/payments/{id})");
        assert_line(&report, "policy", "mode enforce, methods POST");
        assert_line(
            &report,
            "",
            "key idempotency-key required, at most 255 bytes",
        );
        assert_line(
            &report,
            "",
            "scope header:authorization cookie:sid, anonymous reject",
        );
        assert_line(
            &report,
            "",
            "in_flight wait 10s, unknown retry, store_down reject",
        );
        assert_line(&report, "", "lease 30s, retention 7d");
        assert_line(
            &report,
            "protected",
            "yes: idempotency-key carries a key of 8 bytes",
        );
        assert_line(&report, "caller", "identified by header:authorization");
        assert!(
            report.contains("x-tenant, body (2 bytes, as json without /at; raw if parsing fails)"),
            "{report}"
        );
        for secret in ["hunter2", "s3cret"] {
            assert!(!report.contains(secret), "{report}");
        }
        let hex = |label: &str| {
            let line = report
                .lines()
                .find_map(|line| line.strip_prefix(label))
                .expect("the line")
                .trim()
                .to_owned();
            assert!(
                line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit()),
                "{line}"
            );
            line
        };
        assert_ne!(hex("fingerprint"), hex("record ID"));
    }

    #[test]
    fn rejections_and_passthroughs_include_reason() {
        let key = "Idempotency-Key: k";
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
        for (method, headers, data, text) in cases {
            assert_line(
                &report_for(method, "/api/payments/7", headers, data),
                "protected",
                text,
            );
        }
    }

    #[test]
    fn url_sets_host_and_control_characters_are_replaced() {
        let report = report_for(
            "POST",
            "http://a.example.com/api/payments/7",
            &[AUTH, "Idempotency-Key: k"],
            None,
        );
        assert_line(&report, "host", "a.example.com");
        let report = report_for("POST", "/", &["Host: \u{9b}31m"], None);
        assert!(
            report.chars().all(|c| c == '\n' || !c.is_control()),
            "{report:?}"
        );
    }

    #[test]
    fn invalid_arguments_fail_without_echoing_headers() {
        let line = ["Authorization hunter2".to_owned()];
        let error = ExplainRequest::parse("POST", "/", &line, None).expect_err("not a header");
        assert_eq!(
            error.text,
            "error: header 1 is not of the form 'Name: value'\n"
        );
        for (method, target) in [
            ("PO ST", "/"),
            ("POST", "payments"),
            ("POST", "example.com:80"),
            ("POST", "*"),
        ] {
            let error = ExplainRequest::parse(method, target, &[], None).expect_err("refused");
            assert_eq!(error.exit, crate::cli::Exit::Usage, "{method} {target}");
        }
    }
}
