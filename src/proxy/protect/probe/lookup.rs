//! Sends the requests of one probe, and turns their responses into a [`Proof`].
//!
//! A probe makes up to three GET requests:
//!
//! 1. `probe.path` looks for the operation. With `probe.match` it is a *search*, whose response
//!    lists *elements*, one of which may be the operation.
//! 2. If that finds the operation, the control checks that the same request does not also find an
//!    operation that does not exist.
//! 3. `probe.fetch`, if it is set, gets the response to replay for the matching element.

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
            control::{self, Control},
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
        protect::{auth_request, claim},
        reply::{self, content_coding},
        request::InboundHead,
    },
    runtime::memory_budget::MemoryBudget,
    telemetry::timestamp,
    upstream::{
        self, Upstream, UpstreamPermit,
        headers::{self, ClientHop, RequestKind},
    },
};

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

/// Runs the probe of `route` with the credentials of `inbound`, for a retry or a check.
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
    let (pseudonym, memory) = (&claim::random_pseudonym(), &MemoryBudget::new(u64::MAX));
    let hop = ClientHop {
        peer: None,
        trusted: true,
        scheme: "http",
        authority,
        pseudonym,
        version: head.version,
    };
    let rewrite = &|head| headers::rewrite_request(head, &hop, RequestKind::Protected, api).ok();
    let upstream = &Upstream::new(destination.clone());
    Lookup {
        upstream,
        permit: None,
        memory,
        route,
        head,
        rewrite,
        trace: Some(trace),
        control: None,
    }
    .run(subject)
    .await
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

    fn response(&self) -> ProbeResponse<'_> {
        let body = if let StoredBody::Full { bytes, .. } = &self.body {
            Some(&bytes[..])
        } else {
            None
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

impl Lookup<'_> {
    /// Runs the probe, and repeats it with the quoted key if it finds nothing.
    async fn run(&mut self, mut subject: Subject) -> Result<Proof, Failure> {
        let plan = self
            .route
            .policy
            .probe()
            .ok_or_else(|| "the route has no probe".to_owned())?;
        match (
            self.look_up(plan, &subject).await?,
            subject.quoted_key.take(),
        ) {
            // The upstream received the quotes, and may have stored them.
            (Proof::NotExecuted, Some(quoted)) => {
                subject.values.insert(Placeholder::Key, quoted);
                self.look_up(plan, &subject).await
            }
            (outcome, _) => Ok(outcome),
        }
    }

    /// Looks for the operation. The response to replay is that of `probe.fetch`, or else the
    /// matching element of `probe.results`, or else the probe's own.
    async fn look_up(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<Proof, Failure> {
        let values = &|placeholder: &Placeholder| subject.values.get(placeholder).cloned();
        let target = plan.path.target(values)?;
        let fetched = self.get(plan, "probe.path", &target).await?;

        let is_replayed = plan.search.is_none();
        let fetched = if is_replayed {
            self.accept_for_replay(plan, "probe.path", fetched)?
        } else {
            fetched
                .rule_out_failure(&self.route.policy)
                .map_err(|failure| format!("probe.path: {failure}"))?;
            fetched
        };

        let response = fetched.response();
        if let (Some(trace), Some(search), Some(body)) =
            (&mut self.trace, &plan.search, response.body)
        {
            trace.extend(search.describe_closest(body, values));
        }

        let verdict = plan.verdict(subject.started_at, values, &response)?;
        let Verdict::Executed(element) = verdict else {
            return Ok(Proof::NotExecuted);
        };
        self.run_control(plan, subject).await?;

        // A control misses this if a router answers 404 to its longer value, and the lookup never
        // sees it.
        let trimmed_body = response.body.map(<[u8]>::trim_ascii);
        if plan.search.is_none() && matches!(trimmed_body, Some(b"null" | b"[]")) {
            let reason = "probe.path: the body is an empty result; set probe.match";
            return Err(reason.to_owned().into());
        }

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
        Ok(Proof::Executed(self.replay(plan, found)))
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
        Err(match failure {
            PossibleFailure::Matches(_) => Failure::Inconclusive(reason),
            PossibleFailure::Unreadable(_) | PossibleFailure::NoDocument => {
                Failure::UnreadableReplay {
                    reason,
                    replay: Box::new(self.replay(plan, fetched)),
                }
            }
        })
    }

    /// Returns the response to store and replay for `found`.
    fn replay(&self, plan: &ProbePlan, found: Fetched) -> StoredResponse {
        let stored = self.replayable(found);

        StoredResponse {
            status: plan.status.or(stored.status),
            ..stored
        }
    }

    /// Repeats the probe with random values in place of those that identify `subject`, and fails if
    /// it finds that too.
    async fn run_control(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<(), Failure> {
        let (key, random) = (&self.route.policy.key, claim::random_token().0);
        if !plan.verify
            || !plan
                .placeholders()
                .any(|placeholder| placeholder.identifies_operation(key))
        {
            return Ok(());
        }
        let values = &|placeholder: &Placeholder| {
            let value = subject.values.get(placeholder)?;
            Some(if placeholder.identifies_operation(key) {
                control::decoy(value, random)
            } else {
                value.clone()
            })
        };
        if let Some(trace) = &mut self.trace {
            trace.push("control: the same probe for an operation that does not exist".to_owned());
        }
        let fetched = self
            .get(plan, "control", &plan.path.target(values)?)
            .await?;

        let mut control = plan.control(subject.started_at, values, &fetched.response())?;
        if let Err(failure) = fetched.rule_out_failure(&self.route.policy) {
            control = control
                .despite_failure()
                .ok_or_else(|| format!("control: {failure}"))?;
        }
        self.control = Some(control);

        match control {
            Control::NotExecuted | Control::Inconclusive => Ok(()),
            Control::Executed => {
                let reason =
                    "the control also says \"executed\"; correct probe.path, or set probe.match";
                Err(reason.to_owned().into())
            }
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
        let target = path.target(&|placeholder| {
            let Placeholder::Result(pointer) = placeholder else {
                return values(placeholder);
            };
            pointer.scalar(element)
        })?;
        let mut fetched = self.get(plan, "probe.fetch", &target).await?;
        if fetched.body == StoredBody::NotLoaded {
            return Err(format!(
                "probe.fetch: status {} is not in probe.executed",
                fetched.status.as_u16()
            )
            .into());
        }
        // A 201 identifies the new resource in `Location` (RFC 9110 §15.3.2). A value from the
        // request may be a credential, which must not be stored, so a query with one is omitted.
        let has_field = path
            .0
            .placeholders()
            .any(|placeholder| matches!(placeholder, Placeholder::Field(_)));
        let location = target
            .split_once('?')
            .filter(|_| has_field)
            .map_or(target.as_str(), |(path, _)| path);
        if let (Some(StatusCode::CREATED), Ok(location)) =
            (plan.status, HeaderValue::from_str(location))
        {
            let _ = fetched.headers.try_insert(header::LOCATION, location);
        }
        Ok(fetched)
    }

    fn replayable(
        &self,
        Fetched {
            status,
            mut headers,
            body,
            ..
        }: Fetched,
    ) -> StoredResponse {
        let rules = &self.route.policy.replay;
        let StoredBody::Full {
            bytes,
            mut trailers,
        } = body
        else {
            // The operation was executed, but the body is too large to store. Retries get
            // `response-not-stored`. The status is omitted because it is the probe's, and would be
            // reported as that of the original response.
            return StoredResponse {
                status: None,
                headers: Vec::new(),
                body,
            };
        };
        trailers.retain(|(name, _)| {
            is_replayable(name, rules) && !reply::is_idempotency_header(name.as_str())
        });
        reply::strip_idempotency_headers(&mut headers);
        let headers = replayable_headers(&headers, rules);
        StoredResponse {
            status: Some(status),
            headers,
            body: StoredBody::Full { bytes, trailers },
        }
    }

    /// Sends a GET with the caller's credentials and waits up to `response_timeout`. Messages refer
    /// to the target as `setting`.
    async fn get(
        &mut self,
        plan: &ProbePlan,
        setting: &str,
        target: &str,
    ) -> Result<Fetched, Failure> {
        let fail = |cause: &str| Failure::Inconclusive(format!("{setting}: {cause}"));
        let url_setting = if plan.upstream.is_some() {
            "probe.upstream"
        } else {
            "upstream.url"
        };
        let (policy, settings) = (&self.route.policy, self.upstream.settings());
        if let (Some(trace), Some(upstream)) = (&mut self.trace, settings.targets.first()) {
            trace.push(format!("GET {upstream}{target}"));
        }
        let endpoint = AuthorizeRequest {
            method: Method::GET,
            target: target.parse().map_err(|_| fail("too long"))?,
        };
        let head =
            auth_request::with_credentials(self.head, policy, &endpoint).and_then(|mut head| {
                // Without its CSRF token, a session can count as anonymous, and the search would
                // then find nothing.
                head.headers
                    .extend(filter_headers(&self.head.headers, |name| {
                        is_csrf_header(name) || selects_data(policy, name)
                    }));
                (self.rewrite)(head)
            });
        let mut head = head.ok_or_else(|| fail("the client's headers cannot be forwarded"))?;
        // A cached miss would execute the operation again.
        head.headers
            .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        if plan.search.is_some() {
            head.headers
                .entry(header::ACCEPT)
                .or_insert(HeaderValue::from_static("application/json"));
            // The results are not decompressed.
            head.headers.remove(header::ACCEPT_ENCODING);
        }
        let call = async {
            failpoint::hit(Point::ProbeRequest);
            let request = Box::new(Request::from_parts(head, body::full(Bytes::new())));
            let sent = passthrough::send(self.upstream, self.permit, request).await;
            let (head, body) = sent
                .map_err(|error| fail(&error.to_string().replace("upstream.url", url_setting)))?
                .into_parts();
            let (status, headers, received_at) = (head.status, head.headers, timestamp::now());
            if let Some(trace) = &mut self.trace {
                let locations = headers.get_all(header::LOCATION).iter();
                trace.push(format!("status {}", status.as_u16()));
                trace.extend(locations.map(|value| {
                    format!("Location: {}", String::from_utf8_lossy(value.as_bytes()))
                }));
            }
            if !plan.is_executed_status(status) {
                return Ok(Fetched {
                    status,
                    headers,
                    body: StoredBody::NotLoaded,
                    received_at,
                });
            }
            let mut buffer = ResponseBuffer::new(body, policy.max_response_body, self.memory);
            let body = match (
                buffer.read_to_end(settings.response_timeout).await,
                buffer.take_bytes(),
            ) {
                (Ok(()), bytes) => StoredBody::Full {
                    bytes,
                    trailers: buffer.trailers,
                },
                (Err(NotStored::Broken), _) => return Err(fail("the response body was truncated")),
                // Reading stopped within `max_response_body`, so the memory budget ran out. An
                // empty prefix is excluded: it means that `Content-Length` exceeded the limit, and
                // nothing was read.
                (Err(_), prefix)
                    if (1..=policy.max_response_body).contains(&(prefix.len() as u64)) =>
                {
                    return Err(Failure::Overloaded(Overload::BodyMemory));
                }
                (Err(reason), _) => StoredBody::NotStored(reason),
            };
            Ok(Fetched {
                status,
                headers,
                body,
                received_at,
            })
        };
        let result = timeout(settings.response_timeout, call).await;
        failpoint::hit(Point::ProbeResponse);
        result.map_err(|_| fail("no complete response within response_timeout"))?
    }
}
