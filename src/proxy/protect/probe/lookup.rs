//! Sends the requests of one probe, and turns their responses into a [`Proof`].
//!
//! A probe makes up to three GET requests:
//!
//! 1. `probe.path` looks for the operation. With `probe.match` it is a *search*, whose response
//!    lists *elements*, one of which may be the operation.
//! 2. If that finds the operation, the control checks that the same request does not also find an
//!    operation that does not exist.
//! 3. `probe.fetch`, if it is set, gets the response to replay for the matching element.
//!
//! Some APIs report a failure inside a 2xx, which the route's `outcome.unknown_if` and
//! `outcome.release_if` recognize. No response that may report such a failure is replayed.

use std::sync::Arc;

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, header, request::Parts,
};
use oncegate_core::{
    idempotency::{
        NotStored, Overload, ProbePlan, StoredBody, StoredResponse, WallMillis,
        identity::{caller::is_csrf_header, fingerprint::selects_operation},
        message::request::filter_headers,
        policy::{
            AuthorizeRequest, Policy,
            probe_plan::{Placeholder, ProbePath, Values},
            response_conditions::{PossibleFailure, ResponseFields},
        },
        probe::{
            control::Control,
            decoy::decoy,
            verdict::{InconclusiveReason, ProbeResponse, Verdict},
        },
        record::response::{is_replayable, replayable_headers},
    },
    routes::Route,
};
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::subject::Subject;
use crate::{
    failpoint::{self, Point},
    proxy::{
        ConfigSnapshot, Proxy,
        body::{self, ResponseBuffer},
        passthrough,
        protect::auth_request,
        random::{random_pseudonym, random_token},
        reply::{self, content_coding},
        request::InboundHead,
    },
    runtime::memory_budget::MemoryBudget,
    telemetry::timestamp,
    upstream::{
        self, Upstream, UpstreamBody, UpstreamPermit,
        headers::{self, ClientHop, RequestKind},
    },
};

/// Why a probe has no result. The messages contain no value from a request or response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Inconclusive(String),
    /// The route's `outcome` conditions cannot be tested on the response that would be replayed.
    /// A check still compares that response with the real one, which shows what is wrong with it.
    #[error("{reason}")]
    UnreadableReplay {
        reason: String,
        replay: Box<StoredResponse>,
    },
    #[error("a resource limit was reached")]
    Overloaded(Overload),
}

impl Failure {
    fn inconclusive(reason: &str) -> Self {
        Self::Inconclusive(reason.to_owned())
    }

    /// Returns the failure of the request that `setting` configures.
    fn of_request(setting: &str, cause: &str) -> Self {
        Self::Inconclusive(format!("{setting}: {cause}"))
    }
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Inconclusive(reason)
    }
}

impl From<InconclusiveReason> for Failure {
    fn from(reason: InconclusiveReason) -> Self {
        Self::Inconclusive(reason.to_string())
    }
}

/// What a conclusive probe has shown.
#[must_use]
pub(crate) enum Proof {
    /// The operation was executed, and this response is to be replayed.
    Executed(StoredResponse),
    /// The operation has not been executed so far.
    NotExecuted,
}

/// The result of a probe for a client's request.
pub(super) struct Probed {
    pub(super) outcome: Result<Proof, Failure>,
    /// The verdict of the control, if there was one.
    pub(super) control: Option<Control>,
}

/// Runs the probe of `route` with the credentials of `inbound`, for a retry or a check. `permit`
/// counts its requests towards `upstream.max_connections`. A check has none, and is not counted.
pub(super) async fn run_for_client(
    proxy: &Proxy,
    config: &ConfigSnapshot,
    inbound: &InboundHead,
    route: &Arc<Route>,
    subject: Subject,
    permit: Option<&UpstreamPermit>,
) -> Probed {
    let rewrite = &|head| {
        inbound
            .rewrite_for_upstream(proxy, config, head, RequestKind::Protected)
            .ok()
    };
    let mut lookup = Lookup {
        upstream: config.probe_upstream(route),
        permit,
        memory: &proxy.memory,
        route,
        head: &inbound.parts,
        rewrite,
        trace: None,
        control: None,
    };

    let outcome = lookup.run(subject).await;
    Probed {
        outcome,
        control: lookup.control,
    }
}

/// Runs the probe of `route` as if a local client had sent `head` to `authority`, and describes its
/// steps in `trace`. `destination` is the route's lookup service, or else `api`.
pub(crate) async fn run_for_operator(
    api: &upstream::Settings,
    destination: &upstream::Settings,
    route: &Route,
    head: &Parts,
    authority: &str,
    subject: Subject,
    trace: &mut Vec<String>,
) -> Result<Proof, Failure> {
    let pseudonym = random_pseudonym();
    let hop = ClientHop {
        peer: None,
        trusted: true,
        scheme: "http",
        authority,
        pseudonym: &pseudonym,
        version: head.version,
    };
    let rewrite = &|head| headers::rewrite_request(head, &hop, RequestKind::Protected, api).ok();

    let unlimited_memory = MemoryBudget::new(u64::MAX);
    let upstream = Upstream::new(destination.clone());
    let mut lookup = Lookup {
        upstream: &upstream,
        permit: None,
        memory: &unlimited_memory,
        route,
        head,
        rewrite,
        trace: Some(trace),
        control: None,
    };

    lookup.run(subject).await
}

/// Sends the requests of one probe, for a retry, a check or `oncegate explain --probe`.
struct Lookup<'a> {
    upstream: &'a Upstream,
    permit: Option<&'a UpstreamPermit>,
    memory: &'a MemoryBudget,
    route: &'a Route,
    /// The client's request, which provides the credentials.
    head: &'a Parts,
    /// Adds the `Host` and forwarding headers to a request for the upstream.
    rewrite: &'a (dyn Fn(Parts) -> Option<Parts> + Sync),
    /// Collects a description of each request and response. It quotes their data, so it must not be
    /// logged.
    trace: Option<&'a mut Vec<String>>,
    /// The verdict of the control, once there is one.
    control: Option<Control>,
}

impl Lookup<'_> {
    /// Runs the probe, and repeats it with the quoted key if it finds nothing.
    async fn run(&mut self, mut subject: Subject) -> Result<Proof, Failure> {
        let Some(plan) = self.route.policy.probe() else {
            return Err(Failure::inconclusive("the route has no probe"));
        };

        let proof = self.look_up(plan, &subject).await?;

        // A client may send its key in quotes, as in `Idempotency-Key: "abc"`. The first lookup was
        // for `abc`, but the upstream received the quotes and may have stored them.
        let quoted_key = subject.quoted_key.take();
        if let Proof::NotExecuted = proof
            && let Some(quoted_key) = quoted_key
        {
            subject.values.insert(Placeholder::Key, quoted_key);
            return self.look_up(plan, &subject).await;
        }

        Ok(proof)
    }

    /// Looks for the operation, and confirms a find with the control.
    async fn look_up(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<Proof, Failure> {
        let values = &|placeholder: &Placeholder| subject.values.get(placeholder).cloned();
        let fetched = self.get_probe_path(plan, values).await?;
        let response = fetched.response();

        if let Some(trace) = &mut self.trace
            && let Some(search) = &plan.search
            && let Some(body) = response.body
        {
            trace.extend(search.describe_closest(body, values));
        }

        let element = match plan.verdict(subject.started_at, values, &response)? {
            Verdict::Executed(element) => element,
            Verdict::NotExecuted => return Ok(Proof::NotExecuted),
        };

        self.run_control(plan, subject).await?;

        if plan.search.is_none() {
            rule_out_empty_result(&response)?;
        }

        // The response to replay is that of `probe.fetch`, or else the matching element of
        // `probe.results`, or else the probe's own.
        let has_results = plan
            .search
            .as_ref()
            .is_some_and(|search| search.results.is_some());
        let found = match (element, plan.fetch()) {
            (Some(element), Some(fetch)) => {
                let found = self.fetch(plan, fetch, element, values).await?;
                self.accept_for_replay(plan, "probe.fetch", found)?
            }
            (Some(element), None) if has_results => {
                self.accept_for_replay(plan, "probe.results", fetched.with_element(element))?
            }
            (Some(_), None) | (None, _) => fetched,
        };

        Ok(Proof::Executed(self.to_replay(plan, found)))
    }

    /// Returns the response to `probe.path`, unless its body may report a failure.
    async fn get_probe_path(
        &mut self,
        plan: &ProbePlan,
        values: Values<'_>,
    ) -> Result<Fetched, Failure> {
        let target = plan.path.target(values)?;
        let fetched = self.get(plan, "probe.path", &target).await?;

        // Without a search, this response is also the one to replay.
        if plan.search.is_none() {
            return self.accept_for_replay(plan, "probe.path", fetched);
        }

        match fetched.rule_out_failure(&self.route.policy) {
            Ok(()) => Ok(fetched),
            Err(failure) => Err(Failure::Inconclusive(format!("probe.path: {failure}"))),
        }
    }

    /// Returns `fetched` unless its body may report a failure. Messages refer to it as `setting`.
    fn accept_for_replay(
        &self,
        plan: &ProbePlan,
        setting: &str,
        fetched: Fetched,
    ) -> Result<Fetched, Failure> {
        let Err(failure) = fetched.rule_out_failure(&self.route.policy) else {
            return Ok(fetched);
        };

        let reason = format!("{setting}: {failure}");
        match failure {
            PossibleFailure::Matches(_) => Err(Failure::Inconclusive(reason)),
            PossibleFailure::Unreadable(_) | PossibleFailure::NoDocument => {
                let replay = Box::new(self.to_replay(plan, fetched));
                Err(Failure::UnreadableReplay { reason, replay })
            }
        }
    }

    /// Returns the response to store and replay for `found`.
    fn to_replay(&self, plan: &ProbePlan, found: Fetched) -> StoredResponse {
        let StoredBody::Full {
            bytes,
            mut trailers,
        } = found.body
        else {
            // The operation was executed, but the body is too large to store. Retries get
            // `response-not-stored`. The probe's own status is omitted, because it would be
            // reported as that of the original response.
            return StoredResponse {
                status: plan.status,
                headers: Vec::new(),
                body: found.body,
            };
        };

        let rules = &self.route.policy.replay;
        trailers.retain(|(name, _)| {
            is_replayable(name, rules) && !reply::is_idempotency_header(name.as_str())
        });

        let mut headers = found.headers;
        reply::strip_idempotency_headers(&mut headers);

        StoredResponse {
            status: Some(plan.status.unwrap_or(found.status)),
            headers: replayable_headers(&headers, rules),
            body: StoredBody::Full { bytes, trailers },
        }
    }

    /// Repeats the probe with random values in place of those that identify `subject`, and fails if
    /// it finds that too. Does nothing if `probe.verify` is off, or the probe has no such value.
    async fn run_control(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<(), Failure> {
        let key_rules = &self.route.policy.key;
        let has_identifying_value = plan
            .placeholders()
            .any(|placeholder| placeholder.identifies_operation(key_rules));
        if !plan.verify || !has_identifying_value {
            return Ok(());
        }

        let random = random_token().0;
        let values = &|placeholder: &Placeholder| {
            let value = subject.values.get(placeholder)?;
            if placeholder.identifies_operation(key_rules) {
                Some(decoy(value, random))
            } else {
                Some(value.clone())
            }
        };

        if let Some(trace) = &mut self.trace {
            trace.push("control: the same probe for an operation that does not exist".to_owned());
        }
        let target = plan.path.target(values)?;
        let fetched = self.get(plan, "control", &target).await?;

        let mut control = plan.control(subject.started_at, values, &fetched.response())?;
        if let Err(failure) = fetched.rule_out_failure(&self.route.policy) {
            // The control's body may report an error, so it cannot show absence. If it said
            // "executed", it shows nothing, and the probe is inconclusive.
            control = control
                .despite_failure()
                .ok_or_else(|| format!("control: {failure}"))?;
        }

        // An API that refuses the client's credentials inside a 200 does so for any operation.
        // That is no fault of the probe, so it must not be reported as a failed control.
        if control == Control::Executed && fetched.has_failure_header(&self.route.policy) {
            let reason = "control: a header matches outcome.unknown_if or outcome.release_if";
            return Err(Failure::inconclusive(reason));
        }
        self.control = Some(control);

        match control {
            Control::NotExecuted | Control::Inconclusive => Ok(()),
            Control::Executed => Err(Failure::inconclusive(
                "the control also says \"executed\"; correct probe.path, or set probe.match",
            )),
        }
    }

    /// Returns the response that `probe.fetch`, which is `path`, gets for the matching `element`.
    async fn fetch(
        &mut self,
        plan: &ProbePlan,
        path: &ProbePath,
        element: &RawValue,
        values: Values<'_>,
    ) -> Result<Fetched, Failure> {
        let values_with_result = |placeholder: &Placeholder| {
            if let Placeholder::Result(pointer) = placeholder {
                pointer.scalar(element)
            } else {
                values(placeholder)
            }
        };
        let target = path.target(&values_with_result)?;

        let mut fetched = self.get(plan, "probe.fetch", &target).await?;
        // `send` leaves the body unread for any status that is not in `probe.executed`.
        if fetched.body == StoredBody::NotLoaded {
            let status = fetched.status.as_u16();
            let reason = format!("probe.fetch: status {status} is not in probe.executed");
            return Err(Failure::Inconclusive(reason));
        }

        // A 201 identifies the new resource in `Location` (RFC 9110 §15.3.2).
        if plan.status == Some(StatusCode::CREATED)
            && let Ok(location) = HeaderValue::from_str(location_to_store(path, &target))
        {
            // If the header map is full, the replay has no `Location`.
            let _ = fetched.headers.try_insert(header::LOCATION, location);
        }

        Ok(fetched)
    }

    /// Sends a GET with the caller's credentials and waits up to `response_timeout`. Messages refer
    /// to the target as `setting`.
    async fn get(
        &mut self,
        plan: &ProbePlan,
        setting: &str,
        target: &str,
    ) -> Result<Fetched, Failure> {
        let settings = self.upstream.settings();
        if let Some(trace) = &mut self.trace
            && let Some(upstream) = settings.targets.first()
        {
            trace.push(format!("GET {upstream}{target}"));
        }

        let head = self.build_head(plan, setting, target)?;
        let result = timeout(settings.response_timeout, self.send(plan, setting, head)).await;
        failpoint::hit(Point::ProbeResponse);

        result.unwrap_or_else(|_| {
            let cause = "no complete response within response_timeout";
            Err(Failure::of_request(setting, cause))
        })
    }

    /// Builds the head of a GET for `target`, with the caller's credentials.
    fn build_head(&self, plan: &ProbePlan, setting: &str, target: &str) -> Result<Parts, Failure> {
        let policy = &self.route.policy;
        let cannot_forward =
            || Failure::of_request(setting, "the client's headers cannot be forwarded");

        let Ok(target) = target.parse() else {
            return Err(Failure::of_request(setting, "too long"));
        };
        let endpoint = AuthorizeRequest {
            method: Method::GET,
            target,
        };
        let mut head = auth_request::with_credentials(self.head, policy, &endpoint)
            .ok_or_else(cannot_forward)?;

        // Without its CSRF token, a session can count as anonymous, and the search would then find
        // nothing.
        let is_needed = |name: &HeaderName| is_csrf_header(name) || selects_data(policy, name);
        head.headers
            .extend(filter_headers(&self.head.headers, is_needed));

        let mut head = (self.rewrite)(head).ok_or_else(cannot_forward)?;

        // A cached "not found" would cause the operation to be executed again.
        let no_cache = HeaderValue::from_static("no-cache");
        head.headers.insert(header::CACHE_CONTROL, no_cache);

        if plan.search.is_some() {
            let json = HeaderValue::from_static("application/json");
            head.headers.entry(header::ACCEPT).or_insert(json);

            // The search cannot read compressed results.
            head.headers.remove(header::ACCEPT_ENCODING);
        }

        Ok(head)
    }

    /// Sends the request. Reads the response body only if the status is in `probe.executed`.
    async fn send(
        &mut self,
        plan: &ProbePlan,
        setting: &str,
        head: Parts,
    ) -> Result<Fetched, Failure> {
        failpoint::hit(Point::ProbeRequest);

        let request = Box::new(Request::from_parts(head, body::full(Bytes::new())));
        let response = match passthrough::send(self.upstream, self.permit, request).await {
            Ok(response) => response,
            Err(error) => {
                // The error names the API's setting, even if the request went to a lookup service.
                let mut cause = error.to_string();
                if plan.upstream.is_some() {
                    cause = cause.replace("upstream.url", "probe.upstream");
                }
                return Err(Failure::of_request(setting, &cause));
            }
        };
        let received_at = timestamp::now();
        let (head, body) = response.into_parts();

        if let Some(trace) = &mut self.trace {
            trace.push(format!("status {}", head.status.as_u16()));
            for location in head.headers.get_all(header::LOCATION) {
                let location = String::from_utf8_lossy(location.as_bytes());
                trace.push(format!("Location: {location}"));
            }
        }

        let body = if plan.is_executed_status(head.status) {
            self.read_body(setting, body).await?
        } else {
            StoredBody::NotLoaded
        };

        Ok(Fetched {
            status: head.status,
            headers: head.headers,
            body,
            received_at,
        })
    }

    /// Buffers `body`, or returns [`StoredBody::NotStored`] if it exceeds `max_response_body`.
    async fn read_body(&self, setting: &str, body: UpstreamBody) -> Result<StoredBody, Failure> {
        let limit = self.route.policy.max_response_body;
        let stall_timeout = self.upstream.settings().response_timeout;

        let mut buffer = ResponseBuffer::new(body, limit, self.memory);
        let end = buffer.read_to_end(stall_timeout).await;
        let bytes = buffer.take_bytes();

        // The buffer reports the same error for the size limit and for the memory budget, so the
        // amount that was read tells them apart. If nothing was read, `Content-Length` exceeded the
        // limit. If more than the limit was read, the body did.
        let stopped_within_limit = !bytes.is_empty() && bytes.len() as u64 <= limit;

        match end {
            Ok(()) => Ok(StoredBody::Full {
                bytes,
                trailers: buffer.trailers,
            }),
            Err(NotStored::Broken) => {
                let cause = "the response body was truncated";
                Err(Failure::of_request(setting, cause))
            }
            // The body was not too large, so the memory budget ran out.
            Err(_) if stopped_within_limit => Err(Failure::Overloaded(Overload::BodyMemory)),
            Err(reason) => Ok(StoredBody::NotStored(reason)),
        }
    }
}

/// Fails if the body of a probe that decides by its status is an empty result.
///
/// An endpoint may answer a lookup that finds nothing with 200 and an empty result, which by its
/// status means "executed". The control normally detects that. But its random value can be longer
/// than the real one, and the API's router may refuse it with a 404 before it reaches the endpoint.
/// The control then passes.
fn rule_out_empty_result(response: &ProbeResponse<'_>) -> Result<(), Failure> {
    let trimmed_body = response.body.map(<[u8]>::trim_ascii);
    if matches!(trimmed_body, Some(b"null" | b"[]")) {
        let reason = "probe.path: the body is an empty result; set probe.match";
        return Err(Failure::inconclusive(reason));
    }
    Ok(())
}

/// Returns the `Location` for the resource at `target`, which was built from `path`.
///
/// A value from the request may be a credential, which must not be stored. The query is therefore
/// omitted if `path` contains such a value.
fn location_to_store<'t>(path: &ProbePath, target: &'t str) -> &'t str {
    let has_request_field = path
        .0
        .placeholders()
        .any(|placeholder| matches!(placeholder, Placeholder::Field(_)));

    match target.split_once('?') {
        Some((without_query, _query)) if has_request_field => without_query,
        Some(_) | None => target,
    }
}

/// The response to one of a probe's requests.
struct Fetched {
    status: StatusCode,
    headers: HeaderMap,
    /// [`StoredBody::NotLoaded`] unless the status is in `probe.executed`.
    body: StoredBody,
    received_at: WallMillis,
}

impl Fetched {
    /// Returns a response whose body is one `element` of these search results.
    fn with_element(&self, element: &RawValue) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );

        Self {
            status: StatusCode::OK,
            headers,
            body: StoredBody::Full {
                bytes: element.get().to_owned().into(),
                trailers: Vec::new(),
            },
            received_at: self.received_at,
        }
    }

    /// Applies the route's `outcome` conditions to the body, if the status is in `probe.executed`.
    fn rule_out_failure(&self, policy: &Policy) -> Result<(), PossibleFailure> {
        if !policy.outcome_reads_body() {
            return Ok(());
        }

        let content = match &self.body {
            StoredBody::Full { bytes, .. } => content_coding::decode_small(&self.headers, bytes),
            StoredBody::NotStored(_) => None,
            // The status alone decides, so a 404 with an error in its body still shows absence.
            StoredBody::NotLoaded => return Ok(()),
        };
        let fields = ResponseFields {
            headers: &self.headers,
            content: content.as_deref(),
        };
        policy.rule_out_probe_failure(self.status, fields)
    }

    /// Returns whether one of the route's `outcome` conditions on a header matches.
    fn has_failure_header(&self, policy: &Policy) -> bool {
        let only_headers = ResponseFields {
            headers: &self.headers,
            content: None,
        };
        policy.class_by_conditions(only_headers).is_some()
    }

    /// Returns the response in the form that a verdict needs.
    fn response(&self) -> ProbeResponse<'_> {
        let body = match &self.body {
            StoredBody::Full { bytes, .. } => Some(&bytes[..]),
            StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
        };

        ProbeResponse {
            status: self.status,
            headers: &self.headers,
            body,
            received_at: self.received_at,
        }
    }
}

/// Returns whether a probe sends the client's header `name` because it is in `fingerprint.headers`.
/// Such a header can select the data, as `X-Sandbox` does. Those that describe the client's body or
/// would change a GET are left out.
fn selects_data(policy: &Policy, name: &HeaderName) -> bool {
    let first_word = name.as_str().split_once(['-', '_']).map(|(word, _)| word);
    let describes_body = first_word == Some("content");
    let changes_get =
        first_word == Some("if") || name == header::RANGE || selects_operation(name.as_str());
    let is_withheld_key = !policy.key.forward && policy.key.headers().any(|key| key == name);

    policy.fingerprint.headers.contains(name) && !describes_body && !changes_get && !is_withheld_key
}
