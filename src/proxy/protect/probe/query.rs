//! Chooses the requests of one probe, and turns their responses into a [`Proof`].
//!
//! A [`ProbePlan`] holds the route's `probe` settings, and a [`Subject`] has the values for their
//! placeholders, such as `{key}`. A *query* requests `probe.path`, and is of one of two kinds:
//!
//! - **By status.** For example, `GET /orders/{key}` gets 200 or 404. The status decides whether
//!   the operation was executed, and the response is the one to replay.
//! - **A search**, if `probe.match` is set. For example, `GET /orders` lists JSON *elements*, and
//!   the one that satisfies `probe.match` is the operation.

use std::sync::Arc;

use http::{HeaderValue, StatusCode, header};
use oncegate_core::{
    idempotency::{
        ProbePlan, StoredBody, StoredResponse,
        message::RawJson,
        policy::{
            Policy, Written,
            probe_plan::{Placeholder, ProbePath, ProbeRequest, Search, Values},
        },
        probe::{
            control::Control,
            decoy::decoy,
            verdict::{InconclusiveReason, Verdict},
        },
        record::response::{is_replayable, replayable_headers},
    },
    routes::Route,
};

use super::{
    Failure, Proof,
    requester::{Fetched, Requester},
    subject::Subject,
};
use crate::proxy::random::random_token;

pub(super) struct Probe<'a> {
    pub(super) requester: Requester<'a>,
    /// The verdict of the control, once there is one. The route's report needs it even if the probe
    /// fails, so it is not part of the [`Proof`].
    control: Option<Control>,
}

impl<'a> Probe<'a> {
    pub(super) fn new(requester: Requester<'a>) -> Self {
        Self {
            requester,
            control: None,
        }
    }

    pub(super) fn control(&self) -> Option<Control> {
        self.control
    }

    /// Makes one query, and a second if it finds nothing and the client sent its key in quotes.
    pub(super) async fn run(&mut self, mut subject: Subject) -> Result<Proof, Failure> {
        let Some(plan) = self.requester.route.policy.probe() else {
            return Err(Failure::inconclusive("the route has no probe"));
        };

        let proof = self.look_up(plan, &subject).await?;

        // A client may send its key in quotes, as in `Idempotency-Key: "abc"`. The first query was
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

    async fn look_up(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<Proof, Failure> {
        match &plan.search {
            None => self.look_up_by_status(plan, subject).await,
            Some(search) => self.look_up_by_search(plan, search, subject).await,
        }
    }

    async fn look_up_by_status(
        &mut self,
        plan: &ProbePlan,
        subject: &Subject,
    ) -> Result<Proof, Failure> {
        let route = self.requester.route;
        let policy = &route.policy;
        let values = &|placeholder: &Placeholder| subject.values.get(placeholder).cloned();

        let request = plan.request(values, &subject.literals)?;
        let fetched = self.requester.ask(plan, "probe.path", request).await?;
        let fetched = without_api_error(route, "probe.path", fetched).await?;

        let response = fetched.response();
        match plan.verdict(subject.started_at, values, &response) {
            Ok(Verdict::Executed(_)) => {}
            Ok(Verdict::NotExecuted) => return Ok(Proof::NotExecuted),
            Err(reason) => return Err(self.failure(plan, subject, reason).await),
        }

        self.pass_control(plan, subject).await?;
        rule_out_empty_result(&fetched)?;

        Ok(Proof::Executed(to_stored(policy, plan, fetched)))
    }

    async fn look_up_by_search(
        &mut self,
        plan: &ProbePlan,
        search: &Search,
        subject: &Subject,
    ) -> Result<Proof, Failure> {
        let route = self.requester.route;
        let policy = &route.policy;
        let values = &|placeholder: &Placeholder| subject.values.get(placeholder).cloned();

        let request = plan.request(values, &subject.literals)?;
        let results = self.requester.ask(plan, "probe.path", request).await?;
        let results = without_api_error(route, "probe.path", results).await?;

        // `oncegate explain --probe` shows the element that comes closest to `probe.match`.
        let response = results.response();
        if let Some(trace) = &mut self.requester.trace
            && let Some(body) = response.body
        {
            trace.extend(search.describe_closest(body, values));
        }

        let element = match plan.verdict(subject.started_at, values, &response) {
            Ok(Verdict::Executed(element)) => element,
            Ok(Verdict::NotExecuted) => return Ok(Proof::NotExecuted),
            Err(reason) => return Err(self.failure(plan, subject, reason).await),
        };

        self.pass_control(plan, subject).await?;

        let to_replay = match (element, &search.fetch) {
            // `probe.fetch` is a further request, such as `GET /orders/{result:/id}`. Its response
            // is replayed instead of the element.
            (Some(element), Some(fetch_path)) => {
                let fetched = self.fetch(plan, fetch_path, element, values).await?;
                without_api_error(route, "probe.fetch", fetched).await?
            }
            (Some(element), None) if let Some(template) = &search.response => {
                let json = template.expanded().fill_from_element(element)?;
                let built = results.with_json(json, policy.max_response_body);
                without_api_error(route, "probe.response", built).await?
            }
            // `probe.results` points to a list in the body. Only the matching element is replayed.
            (Some(element), None) if search.results.is_some() => {
                let only_element =
                    results.with_json(element.text().to_owned(), policy.max_response_body);
                without_api_error(route, "probe.results", only_element).await?
            }
            // Without `probe.results`, the whole body is the element, and an API error in it is
            // already ruled out. `element` is `None` only in a query by status.
            (Some(_), None) | (None, _) => results,
        };

        Ok(Proof::Executed(to_stored(policy, plan, to_replay)))
    }

    /// Converts the `reason` for which a query proves nothing. Another state shows that the probe
    /// can find the operation, so it needs a control, as "executed" does.
    async fn failure(
        &mut self,
        plan: &ProbePlan,
        subject: &Subject,
        reason: InconclusiveReason,
    ) -> Failure {
        let is_other_state = matches!(
            reason,
            InconclusiveReason::OtherState | InconclusiveReason::NotSucceeded
        );
        if !is_other_state || !has_control(&self.requester.route.policy, plan) {
            return reason.into();
        }

        match self.pass_control(plan, subject).await {
            Ok(()) => Failure::OtherState(reason),
            Err(failure) => failure,
        }
    }

    async fn pass_control(&mut self, plan: &ProbePlan, subject: &Subject) -> Result<(), Failure> {
        if !has_control(&self.requester.route.policy, plan) {
            return Ok(());
        }

        let verdict = self.run_control(plan, subject).await?;
        self.control = Some(verdict);

        match verdict {
            // Both show that the probe does not say "executed" about every operation.
            Control::NotExecuted | Control::Inconclusive => Ok(()),
            Control::Executed => Err(Failure::inconclusive(
                "the control also says \"executed\"; correct probe.path, or set probe.match",
            )),
        }
    }

    /// Requests `path`, the value of `probe.fetch`. A placeholder such as `{result:/id}` in it is
    /// filled from the search's matching `element`.
    async fn fetch(
        &mut self,
        plan: &ProbePlan,
        path: &Written<ProbePath>,
        element: RawJson<'_>,
        values: Values<'_>,
    ) -> Result<Fetched, Failure> {
        let values_with_result = |placeholder: &Placeholder| {
            if let Placeholder::Result(pointer) = placeholder {
                pointer.scalar(element)
            } else {
                values(placeholder)
            }
        };
        let target = path.fill(&values_with_result)?;

        let request = ProbeRequest {
            target: target.clone(),
            body: None,
        };
        let mut fetched = self.requester.ask(plan, "probe.fetch", request).await?;
        // `ask` leaves the body unread for any status that is not in `probe.executed`.
        if fetched.body == StoredBody::NotLoaded {
            let status = fetched.status.as_u16();
            let reason = format!("probe.fetch: status {status} is not in probe.executed");
            return Err(Failure::Inconclusive(reason));
        }

        // `probe.status` replaces the status in the replay. A 201 identifies the new resource in
        // `Location` (RFC 9110 §15.3.2), and that resource is the one that was just fetched.
        if plan.status == Some(StatusCode::CREATED)
            && let Ok(location) = HeaderValue::from_str(location_to_store(path.expanded(), &target))
        {
            // If the header map is full, the replay has no `Location`.
            let _ = fetched.headers.try_insert(header::LOCATION, location);
        }

        Ok(fetched)
    }

    /// Sends the control: the probe again, with a decoy for each value that identifies the operation.
    /// Fails if there is no response, or if it shows nothing about the probe.
    async fn run_control(
        &mut self,
        plan: &ProbePlan,
        subject: &Subject,
    ) -> Result<Control, Failure> {
        let policy = &self.requester.route.policy;

        let random = random_token().0;
        let values = &|placeholder: &Placeholder| {
            let value = subject.values.get(placeholder)?;
            if placeholder.identifies_operation(&policy.key) {
                Some(decoy(value, random))
            } else {
                Some(value.clone())
            }
        };

        if let Some(trace) = &mut self.requester.trace {
            trace.push("control: the same probe for an operation that does not exist".to_owned());
        }
        let request = plan.request(values, &subject.literals)?;
        let fetched = self.requester.ask(plan, "control", request).await?;

        let verdict = plan.control(subject.started_at, values, &fetched.response())?;
        correct_for_api_error(verdict, &fetched, self.requester.route).await
    }
}

/// Fails if the body is `null` or `[]`. This is for a query by status.
///
/// An endpoint that finds nothing may answer 200 with such a body, and that status means
/// "executed". Normally the control gets the same 200, and fails the probe. But the decoy for a
/// short key is longer than the key, so the API's router may reject it with a 404. The control then
/// passes, and only this test prevents a wrong "executed".
fn rule_out_empty_result(fetched: &Fetched) -> Result<(), Failure> {
    let content = fetched.content().unwrap_or_default();
    if matches!(content.trim_ascii(), b"null" | b"[]") {
        let reason = "probe.path: the body is an empty result; set probe.match";
        return Err(Failure::inconclusive(reason));
    }
    Ok(())
}

/// Returns the `Location` for the resource at `target`, which was built from `path`.
///
/// The query is omitted if it has a value from `${…}`, or if `path` has a placeholder for a field of
/// the client's request. Either may be a credential, which must not be stored or replayed.
fn location_to_store<'t>(path: &ProbePath, target: &'t Written<String>) -> &'t str {
    let has_request_field = path
        .0
        .placeholders()
        .any(|placeholder| matches!(placeholder, Placeholder::Field(_)));
    let is_literal = |query: &str| target.text().is_none_or(|text| text.ends_with(query));

    match target.expanded().split_once('?') {
        Some((without_query, query)) if has_request_field || !is_literal(query) => without_query,
        Some(_) | None => target.expanded(),
    }
}

fn has_control(policy: &Policy, plan: &ProbePlan) -> bool {
    let has_identifying_value = plan
        .placeholders()
        .any(|placeholder| placeholder.identifies_operation(&policy.key));

    plan.verify && has_identifying_value
}

/// Corrects `verdict` if an API error in `fetched`, such as a 200 with `{"error": "busy"}`, may be
/// its only cause:
///
/// - `NotExecuted` becomes `Control::Inconclusive`, because the error may be why nothing was found.
/// - `Executed` becomes a [`Failure`], because the same request might say "not executed" once the
///   API works again. The probe has been shown neither right nor wrong.
async fn correct_for_api_error(
    verdict: Control,
    fetched: &Fetched,
    route: &Arc<Route>,
) -> Result<Control, Failure> {
    if let Some(api_error) = fetched.api_error(route).await? {
        let corrected = verdict.despite_failure();
        return corrected.ok_or_else(|| Failure::Inconclusive(format!("control: {api_error}")));
    }

    Ok(verdict)
}

/// Returns `fetched` unless it has an API error, or cannot be tested for one. `label` names it in
/// the error, such as `probe.path`.
async fn without_api_error(
    route: &Arc<Route>,
    label: &str,
    fetched: Fetched,
) -> Result<Fetched, Failure> {
    match fetched.api_error(route).await? {
        None => Ok(fetched),
        Some(api_error) => Err(Failure::Inconclusive(format!("{label}: {api_error}"))),
    }
}

/// Returns the response to store and replay for `found`. `probe.status`, if it is set, replaces
/// the status, for example to replay the 200 of a GET as a 201.
fn to_stored(policy: &Policy, plan: &ProbePlan, found: Fetched) -> StoredResponse {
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

    let rules = &policy.replay;
    trailers.retain(|(name, _)| is_replayable(name, rules));

    StoredResponse {
        status: Some(plan.status.unwrap_or(found.status)),
        headers: replayable_headers(&found.headers, rules),
        body: StoredBody::Full { bytes, trailers },
    }
}
