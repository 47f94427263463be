//! Chooses the requests of one probe, and turns their responses into a [`Proof`].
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
//! `outcome.release_if` recognize. A response whose body may report one is not replayed.

use std::sync::Arc;

use http::{HeaderValue, StatusCode, header, request::Parts};
use oncegate_core::{
    idempotency::{
        Overload, ProbePlan, StoredBody, StoredResponse,
        policy::{
            probe_plan::{Placeholder, ProbePath, Values},
            response_conditions::PossibleFailure,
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

use super::{
    requester::{Fetched, Requester},
    subject::Subject,
};
use crate::{
    proxy::{
        ConfigSnapshot, Proxy,
        random::{random_pseudonym, random_token},
        reply,
        request::InboundHead,
    },
    runtime::memory_budget::MemoryBudget,
    upstream::{
        self, Upstream, UpstreamPermit,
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
    pub(super) fn of_request(setting: &str, cause: &str) -> Self {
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
    let requester = Requester {
        upstream: config.probe_upstream(route),
        permit,
        memory: &proxy.memory,
        route,
        head: &inbound.parts,
        rewrite,
        trace: None,
    };
    let mut lookup = Lookup {
        requester,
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
    let requester = Requester {
        upstream: &upstream,
        permit: None,
        memory: &unlimited_memory,
        route,
        head,
        rewrite,
        trace: Some(trace),
    };
    let mut lookup = Lookup {
        requester,
        control: None,
    };

    lookup.run(subject).await
}

/// One probe, for a retry, a check or `oncegate explain --probe`.
struct Lookup<'a> {
    requester: Requester<'a>,
    /// The verdict of the control, once there is one.
    control: Option<Control>,
}

impl Lookup<'_> {
    /// Runs the probe, and repeats it with the quoted key if it finds nothing.
    async fn run(&mut self, mut subject: Subject) -> Result<Proof, Failure> {
        let Some(plan) = self.requester.route.policy.probe() else {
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

        if let Some(trace) = &mut self.requester.trace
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
        let fetched = self.requester.get(plan, "probe.path", &target).await?;

        // Without a search, this response is also the one to replay.
        if plan.search.is_none() {
            return self.accept_for_replay(plan, "probe.path", fetched);
        }

        match fetched.rule_out_failure(&self.requester.route.policy) {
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
        let Err(failure) = fetched.rule_out_failure(&self.requester.route.policy) else {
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

        let rules = &self.requester.route.policy.replay;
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
        let key_rules = &self.requester.route.policy.key;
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

        if let Some(trace) = &mut self.requester.trace {
            trace.push("control: the same probe for an operation that does not exist".to_owned());
        }
        let target = plan.path.target(values)?;
        let fetched = self.requester.get(plan, "control", &target).await?;

        let mut control = plan.control(subject.started_at, values, &fetched.response())?;
        if let Err(failure) = fetched.rule_out_failure(&self.requester.route.policy) {
            // The control's body may report an error, so it cannot show absence. If it said
            // "executed", it shows nothing, and the probe is inconclusive.
            control = control
                .despite_failure()
                .ok_or_else(|| format!("control: {failure}"))?;
        }

        // An API that refuses the client's credentials inside a 200 does so for any operation.
        // That is no fault of the probe, so it must not be reported as a failed control.
        if control == Control::Executed && fetched.has_failure_header(&self.requester.route.policy)
        {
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

        let mut fetched = self.requester.get(plan, "probe.fetch", &target).await?;
        // `get` leaves the body unread for any status that is not in `probe.executed`.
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
