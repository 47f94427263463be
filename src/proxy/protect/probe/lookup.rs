//! Chooses the requests of one probe, and turns their responses into a [`Proof`].
//!
//! A probe runs for one of three purposes:
//!
//! - A retry has met an unknown outcome.
//! - A *check* tests the probe, by looking for an operation that has just succeeded.
//! - An operator runs `oncegate explain --probe`.
//!
//! A [`ProbePlan`] holds the route's `probe` settings, and a [`Subject`] has the values for their
//! placeholders, such as `{key}`. A *lookup* makes up to three GET requests from them:
//!
//! 1. `probe.path` looks for the operation, and its status decides. With `probe.match` it is a
//!    *search* instead: its body lists JSON *elements*, one of which may be the operation.
//! 2. If that finds the operation, the control checks that the same request does not also find an
//!    operation that does not exist.
//! 3. `probe.fetch`, if it is set, gets the response to replay for the matching element.
//!
//! An *API error* is an error inside a 2xx, such as a 200 with `{"error": "busy"}`. The route's
//! `outcome.unknown_if` and `outcome.release_if` recognize one. `Fetched::rule_out_failure` fails
//! if a body has one or cannot be tested for one, and such a response is never replayed.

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
    /// No response has proved either verdict, for this reason.
    #[error("{0}")]
    Inconclusive(String),
    /// The response that would be replayed cannot be tested for an API error, so the probe is
    /// inconclusive too. Only a check uses `replay`: it compares it with the operation's original
    /// response, which may show the operator what is wrong.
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

    /// Returns the failure of one request. `label` names it, such as `probe.path` or `control`.
    pub(super) fn of_request(label: &str, cause: &str) -> Self {
        Self::Inconclusive(format!("{label}: {cause}"))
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
    let mut probe = Probe {
        requester,
        control: None,
    };

    let outcome = probe.run(subject).await;
    Probed {
        outcome,
        control: probe.control,
    }
}

/// Runs the probe of `route` as if a local client had sent `head` to the host `authority`, and adds
/// lines for the operator to `trace` that describe each step.
///
/// The requests go to `destination`, which is the route's lookup service or else the upstream.
/// Either way, their headers are rewritten with the upstream's settings, `api`.
pub(crate) async fn run_for_operator(
    api: &upstream::Settings,
    destination: &upstream::Settings,
    route: &Route,
    head: &Parts,
    authority: &str,
    subject: Subject,
    trace: &mut Vec<String>,
) -> Result<Proof, Failure> {
    let via_name = random_pseudonym();
    let hop = ClientHop {
        peer: None,
        trusted: true,
        scheme: "http",
        authority,
        pseudonym: &via_name,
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
    let mut probe = Probe {
        requester,
        control: None,
    };

    probe.run(subject).await
}

/// A probe in progress.
struct Probe<'a> {
    requester: Requester<'a>,
    /// The verdict of the control, once there is one.
    control: Option<Control>,
}

impl Probe<'_> {
    /// Makes one lookup, and a second if it finds nothing and the client sent its key in quotes.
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

    /// Makes one lookup: `probe.path`, and if that finds the operation, the control and any
    /// `probe.fetch`.
    async fn look_up(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<Proof, Failure> {
        let values = &|placeholder: &Placeholder| subject.values.get(placeholder).cloned();
        let fetched = self.get_probe_path(plan, values).await?;
        let response = fetched.response();

        // The operator is shown the element that comes closest to `probe.match`.
        if let Some(trace) = &mut self.requester.trace
            && let Some(search) = &plan.search
            && let Some(body) = response.body
        {
            trace.extend(search.describe_closest(body, values));
        }

        // Only a search has an element.
        let element = match plan.verdict(subject.started_at, values, &response)? {
            Verdict::Executed(element) => element,
            Verdict::NotExecuted => return Ok(Proof::NotExecuted),
        };

        self.run_control(plan, subject).await?;

        if plan.search.is_none() {
            rule_out_empty_result(&response)?;
        }

        // `probe.results` says where in the body the elements are.
        let has_results_setting = plan
            .search
            .as_ref()
            .is_some_and(|search| search.results.is_some());
        let found = match (element, plan.fetch()) {
            // The response to `probe.fetch` is replayed.
            (Some(element), Some(fetch_path)) => {
                let found = self.fetch(plan, fetch_path, element, values).await?;
                self.accept_for_replay(plan, "probe.fetch", found)?
            }
            // The matching element is replayed, without the rest of the body.
            (Some(element), None) if has_results_setting => {
                self.accept_for_replay(plan, "probe.results", fetched.with_element(element))?
            }
            // The whole response is replayed. `get_probe_path` has ruled out an API error in it.
            (Some(_), None) | (None, _) => fetched,
        };

        Ok(Proof::Executed(self.to_replay(plan, found)))
    }

    /// Returns the response to `probe.path`, unless it may have an API error.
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
            Err(error) => Err(Failure::Inconclusive(format!("probe.path: {error}"))),
        }
    }

    /// Returns `fetched` unless it may have an API error. Messages refer to it as `label`.
    fn accept_for_replay(
        &self,
        plan: &ProbePlan,
        label: &str,
        fetched: Fetched,
    ) -> Result<Fetched, Failure> {
        let Err(api_error) = fetched.rule_out_failure(&self.requester.route.policy) else {
            return Ok(fetched);
        };

        let reason = format!("{label}: {api_error}");
        match api_error {
            PossibleFailure::Matches(_) => Err(Failure::Inconclusive(reason)),
            PossibleFailure::Unreadable(_) | PossibleFailure::NoDocument => {
                let replay = Box::new(self.to_replay(plan, fetched));
                Err(Failure::UnreadableReplay { reason, replay })
            }
        }
    }

    /// Returns the response to store and replay for `found`. `probe.status`, if it is set, replaces
    /// the status, for example to replay the 200 of a GET as a 201.
    fn to_replay(&self, plan: &ProbePlan, found: Fetched) -> StoredResponse {
        let StoredBody::Full {
            bytes,
            mut trailers,
        } = found.body
        else {
            // The operation was executed, but the body is too large to store. Retries get the error
            // `response-not-stored`, which reports the stored status as that of the original
            // response. The status of the GET is therefore not stored.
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

    /// Requests `probe.path` with a *decoy*, a random value in the same format, in place of each
    /// value that identifies the operation. Fails if that says "executed" too, or if its response
    /// tests nothing. Does nothing if `probe.verify` is off, or the probe has no such value.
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
        if let Err(api_error) = fetched.rule_out_failure(&self.requester.route.policy) {
            // An API error may be the only cause of the verdict. "Not executed" therefore becomes
            // `Control::Inconclusive`. "Executed" becomes `None`, which ends the probe.
            control = control
                .despite_failure()
                .ok_or_else(|| format!("control: {api_error}"))?;
        }

        // An API error can also be in a header, as when a 200 refuses the client's credentials.
        // That does not show that the probe is wrong, so this returns before setting
        // `self.control`, which goes into the route's report.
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

    /// Requests `path`, the value of `probe.fetch`. A `Placeholder::Result` in it is filled from
    /// the search's matching `element`.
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

/// Fails if the body is `null` or `[]`. This is for a probe that is not a search.
///
/// An endpoint may answer a lookup that finds nothing with 200 and an empty result, which by its
/// status means "executed". The control normally detects that. But a decoy can be longer than the
/// real value, and the API's router may refuse it with a 404 before it reaches the endpoint. The
/// control then detects nothing.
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
