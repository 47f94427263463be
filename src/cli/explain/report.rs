//! Builds the output of `oncegate explain` by applying the proxy's checks in the proxy's order.
//!
//! Each line has a label and a text. The output has these parts:
//!
//! 1. The request.
//! 2. Its route, and the `when` conditions (on the request's content) that ruled out other routes.
//! 3. The route's policy.
//! 4. The route's *admission*: whether it protects the request, rejects it, passes it through, or
//!    observes it in shadow mode.
//! 5. The values that oncegate takes from the request or adds to it, such as references.
//! 6. The key, the caller, the fingerprint and the record ID.
//!
//! If a check in parts 4 to 6 leaves the request without a record ID, an [`EarlyEnd`] says why, and
//! replaces the remaining lines.
//!
//! ```text
//! request      POST /api/payments/7
//! host         api.example.com
//! route        pay (*.example.com/api/payments/{id})
//! policy       mode enforce, methods POST
//!              …
//! protected    yes: idempotency-key carries a key of 8 bytes
//! caller       identified by header:authorization
//! …
//! ```

use oncegate_core::{
    idempotency::{
        Admission, Caller, CancelHeader, FieldSource, Fingerprint, IdempotencyKey, Intent, Policy,
        RecordId,
        identity::{
            caller::{VerifiedIdentity, compared_headers},
            key_lookup::{KeyLookup, find_key},
            stamp::Insertion,
        },
        policy::KeySource,
        protocol::rejection::Rejection,
        record::reference,
    },
    routes::{FailureCause, Route, Routed},
};

use super::{
    caller::{Authenticated, authenticate, describe_caller},
    fingerprint::{describe_echo, fingerprint_inputs},
    policy_summary::{self, key_source, list},
    reasons::{describe_passthrough, describe_rejection},
    request::ExplainRequest,
};
use crate::{
    cli::{derive_id, output::pluralize},
    config::{Settings, format_duration},
};

const SHADOW_NOTE: &str = "forwarded unchanged and counted; the result in enforce mode would be:";
const CANCEL_NOTE: &str = "never forwarded; gets 410 cancelled where a retry would be executed";

/// What `explain --probe` needs in order to send the route's probe for a protected request.
pub(super) struct Protected<'s> {
    pub(super) route: &'s Route,
    pub(super) key: IdempotencyKey,
    pub(super) record_id: RecordId,
}

/// The result of [`explain`].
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
    /// The proxy would send `auth_request` to learn the caller's ID (`forward-auth`). `explain`
    /// does not send it, and the user has not passed the ID with `--identity`.
    MissingIdentity { auth_request: String },
}

impl From<Rejection> for EarlyEnd {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// The operation that a protected request stands for.
struct Operation {
    caller: Caller,
    record_id: RecordId,
    /// Whether the request executes the operation or, with `Idempotency-Cancel`, cancels it.
    intent: Intent,
}

/// An explanation that is being written.
struct Report<'s, 'r> {
    settings: &'s Settings,
    request: &'r ExplainRequest,
    route: &'s Route,
    text: String,
}

/// Explains how the proxy would handle `request`.
pub(super) fn explain<'s>(settings: &'s Settings, request: &ExplainRequest) -> Explanation<'s> {
    let routed = route_request(settings, request);
    let mut report = Report {
        settings,
        request,
        route: routed.route,
        text: String::new(),
    };

    report.add_request();
    report.add_route(&routed);
    report.add_policy();

    let result = report
        .add_admission(routed.admission)
        .and_then(|key| report.add_operation(key));
    let protected = match result {
        Ok(protected) => Some(protected),
        Err(early_end) => {
            report.add_early_end(early_end);
            None
        }
    };

    Explanation {
        text: report.text,
        protected,
    }
}

/// Routes the request as the proxy does: first without the body, and again with it only if the body
/// is needed and small enough.
fn route_request<'s>(settings: &'s Settings, request: &ExplainRequest) -> Routed<'s> {
    let head = request.head();
    let without_body = settings.routes.admit(&head, None);

    match limit_of_needed_body(&without_body) {
        Some(limit) if request.body.len() as u64 <= limit => {
            let fields = settings.routes.read_fields(&head, &request.body);
            settings.routes.admit(&head, Some(&fields))
        }
        Some(_) | None => without_body,
    }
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

impl<'s> Report<'s, '_> {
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

    /// Adds the selected route, and the `when` conditions that kept others from being selected.
    fn add_route(&mut self, routed: &Routed<'_>) {
        // `failed` has the `when` conditions that did not hold. Each is false, or is undecided
        // because its field cannot be read, for example from malformed JSON. An undecided condition
        // leaves several routes possible, and the metrics count the request under `self.route`.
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
        let lines = policy_summary::lines(&self.route.policy);
        for (index, text) in lines.iter().enumerate() {
            if index == 0 {
                self.line("policy", text);
            } else {
                self.unlabelled_line(text);
            }
        }
    }

    /// Adds part 4 of the output. Returns the key if the request is protected, or would be in
    /// enforce mode.
    fn add_admission(&mut self, admission: Admission) -> Result<IdempotencyKey, EarlyEnd> {
        let policy = &self.route.policy;
        let head = self.request.head();

        // After routing, the proxy has two more reasons to reject a request. The first is a header
        // such as `X-HTTP-Method-Override` that names a method whose `key.required` it would evade.
        let admission = self.settings.routes.check_method_override(&head, admission);
        // The second is `Idempotency-Cancel` on a request that is not protected, because a
        // cancellation must never be forwarded.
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

    /// Adds parts 5 and 6 of the output, which describe the operation of a protected request.
    fn add_operation(&mut self, key: IdempotencyKey) -> Result<Protected<'s>, EarlyEnd> {
        let request = self.request;
        let route = self.route;
        let scope = &route.policy.scope;

        // `token_note` says whether the request's JWT was verified, if `scope` requires one.
        let Authenticated {
            credentials,
            token_note,
        } = authenticate(self.settings, &route.policy, request)?;
        self.add_request_values(&key);

        // `credentials.upstream` is the caller's ID that the user has passed with `--identity`.
        let has_identity_flag = request.credentials.upstream.is_some();
        if let Some(auth) = &scope.forward_auth
            && !has_identity_flag
        {
            let auth_request = auth.request.to_string();
            return Err(EarlyEnd::MissingIdentity { auth_request });
        }
        let operation = self.identify(&key, &credentials)?;

        self.add_protected_line();
        let caller = describe_caller(scope, &operation.caller, request, &credentials);
        self.add_caller(&caller);
        if let Some(note) = token_note {
            self.unlabelled_line(note);
        }
        self.add_fingerprint();
        self.line("record ID", operation.record_id.to_string());
        if operation.intent == Intent::Cancel {
            self.line("cancel", CANCEL_NOTE);
        }

        Ok(Protected {
            route,
            key,
            record_id: operation.record_id,
        })
    }

    /// Adds the request's references, its stamp and its *echo*: the value, such as a JSON-RPC `id`,
    /// that a replay copies from the retry into the stored response.
    fn add_request_values(&mut self, key: &IdempotencyKey) {
        let request = self.request;
        let policy = &self.route.policy;

        let fields = self.route.read_fields(&request.head(), &request.body);
        for found in reference::collect(&policy.reference, &request.head(), &fields, key) {
            self.line("reference", format!("{} = {}", found.source, found.value));
        }

        if let Some(field) = &policy.stamp {
            // `Insertion::find` looks for the place in the request where the stamp would go.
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

    /// Identifies the request's operation. Adds no line.
    ///
    /// # Errors
    /// Fails if the caller cannot be identified, the body is too large, or the request is a
    /// cancellation that the route, the key or the caller does not allow.
    fn identify(
        &self,
        key: &IdempotencyKey,
        credentials: &VerifiedIdentity,
    ) -> Result<Operation, Rejection> {
        let request = self.request;
        let policy = &self.route.policy;
        let head = request.head();

        let identified = derive_id::caller_and_id(
            self.settings,
            policy,
            head.headers,
            head.query(),
            credentials,
            key,
        );
        // A request without credentials is normally rejected as `caller-unknown`. If it is a
        // cancellation, `on_unidentified` reports instead that only a verified caller can cancel.
        let (caller, record_id) =
            identified.map_err(|error| request.cancel.on_unidentified(error.into()))?;

        let limit = policy.max_request_body;
        if request.body.len() as u64 > limit {
            return Err(Rejection::RequestTooLarge { limit });
        }

        let intent = request.cancel.intent(policy, key, &caller)?;
        Ok(Operation {
            caller,
            record_id,
            intent,
        })
    }

    /// Adds the line `protected yes`, which says where the key comes from.
    fn add_protected_line(&mut self) {
        let key = describe_key(self.route, self.request);
        self.line("protected", format!("yes: {key}"));
    }

    /// Adds the `description` of the caller, and the headers that a retry must repeat.
    fn add_caller(&mut self, description: &str) {
        self.line("caller", description);

        // Tenant and credential headers that `scope` does not list, such as `X-Tenant-Id`, are not
        // part of the record ID. A retry that changes one finds the record, but is refused.
        let compared = compared_headers(&self.route.policy.scope, &self.request.headers);
        if !compared.is_empty() {
            let names = list(&compared);
            let status = self.route.policy.conflict_status.as_u16();
            self.unlabelled_line(format!(
                "{status} caller-changed if a retry differs in {names} (see caller_headers)"
            ));
        }
    }

    fn add_fingerprint(&mut self) {
        let request = self.request;
        let policy = &self.route.policy;

        // `keyed` replaces the hash with its HMAC if `store.hash_key` is set.
        let fingerprint = Fingerprint::compute(&policy.fingerprint, &request.head(), &request.body)
            .keyed(&self.settings.store.hash_key);
        self.line("fingerprint", hex::encode(fingerprint.0));
        let inputs = fingerprint_inputs(policy, request);
        self.unlabelled_line(format!("covers {inputs}"));
    }

    /// Adds the last lines of an output that has no record ID.
    fn add_early_end(&mut self, early_end: EarlyEnd) {
        match early_end {
            EarlyEnd::Rejected(rejection) => {
                let reason = describe_rejection(&rejection, &self.route.policy);
                self.line("protected", format!("rejected: {reason}"));
            }
            EarlyEnd::PassedThrough { reason } => self.line("protected", format!("no: {reason}")),
            EarlyEnd::MissingIdentity { auth_request } => self.add_missing_identity(&auth_request),
        }
    }

    fn add_missing_identity(&mut self, auth_request: &str) {
        self.add_protected_line();
        self.add_caller(&format!(
            "identified by forward-auth; `explain` does not send {auth_request}"
        ));
        if self.request.cancel != CancelHeader::Absent {
            self.line("cancel", "pass --identity ID to see whether it is honoured");
        }
        self.line(
            "record ID",
            "pass the ID that the upstream reports with --identity ID",
        );
    }

    /// Appends a line that continues the previous one.
    fn unlabelled_line(&mut self, text: impl AsRef<str>) {
        self.line("", text);
    }

    fn line(&mut self, label: &str, text: impl AsRef<str>) {
        // Paths and hosts are untrusted. Replace control characters to prevent terminal escape
        // injection.
        let printable = text.as_ref().replace(char::is_control, "\u{fffd}");
        self.text += &format!("{label:<12} {printable}\n");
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
    let lookup = find_key(
        &policy.key,
        &policy.fingerprint,
        &request.head(),
        Some(&fields),
    );

    if let Ok(KeyLookup::Found(key, source)) = lookup
        && matches!(source, KeySource::Field(_) | KeySource::Combined(_))
    {
        let length = pluralize(key.as_str().len(), "byte");
        return format!("{} carries a key of {length}", key_source(source));
    }

    // No field of the request holds the key, so the key is a hash of the request itself.
    format!(
        "by request-hash; an identical request is a duplicate until {} after this one ends",
        format_duration(policy.key.window)
    )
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
name = "ask"
path = "/ask"
unknown = "probe"
probe = { path = "/ask/{key}", executed = [200, "3xx"], settle = "2m" }
"#;

    const AUTH: &str = "Authorization: Bearer hunter2";
    const HOST: &str = "Host: api.example.com";

    fn report_for(method: &str, target: &str, headers: &[&str], data: Option<&str>) -> String {
        let loaded =
            config::parse(CONFIG, "oncegate.toml", Path::new(""), &|_| None).expect("a valid file");
        let headers: Vec<String> = headers.iter().map(ToString::to_string).collect();
        let request = ExplainRequest::parse(method, target, &headers, data).expect("a request");

        explain(&loaded.settings, &request).text
    }

    #[track_caller]
    fn assert_line(report: &str, label: &str, text: &str) {
        let line = format!("{label:<12} {text}");
        assert!(
            report.lines().any(|actual| actual == line),
            "no line {line:?} in\n{report}"
        );
    }

    #[test]
    fn report_shows_probe_settings() {
        let headers = [HOST, AUTH, "Idempotency-Key: s3cret-1"];
        let report = report_for("POST", "/ask", &headers, None);

        assert_line(
            &report,
            "",
            "in_flight reject, unknown probe, store_down reject, conflict_status 409",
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

    /// Returns the hash on the line with this label, and asserts that it has 64 hex digits.
    #[track_caller]
    fn hash_in<'a>(report: &'a str, label: &str) -> &'a str {
        let after_label = report.lines().find_map(|line| line.strip_prefix(label));
        let hash = after_label.expect("the line").trim();

        assert_eq!(hash.len(), 64, "{hash}");
        assert!(hash.bytes().all(|byte| byte.is_ascii_hexdigit()), "{hash}");
        hash
    }

    #[test]
    fn protected_request_report_is_complete_and_omits_secrets() {
        let headers = [HOST, AUTH, "Idempotency-Key: s3cret-1"];
        let report = report_for("POST", "/api/payments/7?x=1", &headers, Some("{}"));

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
            assert_line(&report, label, text);
        }

        let covered = "x-tenant, body (2 bytes, as json without /at; raw if parsing fails)";
        assert!(report.contains(covered), "{report}");
        assert_ne!(
            hash_in(&report, "fingerprint"),
            hash_in(&report, "record ID")
        );

        for secret in ["hunter2", "s3cret"] {
            assert!(!report.contains(secret), "{report}");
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
            let report = report_for(method, "/api/payments/7", headers, body);
            assert_line(&report, "protected", expected);
        }
    }

    #[test]
    fn url_sets_host_and_control_characters_are_replaced() {
        let url = "http://a.example.com/api/payments/7";
        let report = report_for("POST", url, &[AUTH, "Idempotency-Key: k"], None);
        assert_line(&report, "host", "a.example.com");

        let report = report_for("POST", "/", &["Host: \u{9b}31m"], None);
        let is_printable = |character: char| character == '\n' || !character.is_control();
        assert!(report.chars().all(is_printable), "{report:?}");
    }
}
