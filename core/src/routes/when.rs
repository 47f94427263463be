//! Chooses among the routes of one path by their `when` conditions.
//!
//! A condition is true, false or *undecided*. It is undecided if its field cannot be read, for
//! example because the body is compressed. The upstream may still be able to read that field, and
//! execute the operation that it names. If oncegate guessed the route, the request could get the
//! stamp, probe or record ID of another operation.
//!
//! An undecided condition therefore selects no route. The candidates are tried in order, up to the
//! first whose conditions all hold. That route, and each undecided route before it, is *possible*.
//!
//! | Possible routes | Result |
//! |---|---|
//! | One. | That route admits the request. |
//! | Several, and one might protect or reject the request. | It is rejected. |
//! | Several, and all would only forward it. | It is forwarded unprotected. |
//!
//! If only shadow routes might protect the request, its rejection is only reported.

use std::{cmp::Reverse, sync::Arc};

use super::{Candidates, Route, Routed};
use crate::idempotency::{
    Admission, FieldSource, InvalidRequest, Message, PassthroughReason, Rejection, RequestHead,
    message::{
        ExtractError,
        fields::Fields,
        request::{connection_may_list, is_same_name},
    },
    policy::{Mode, condition::Condition},
};

const UNDECIDED: Rejection = Rejection::RequestInvalid(InvalidRequest::Http(
    "its operation cannot be determined, because a field that names it is repeated, inside an \
     array or left to a DTD, or the body is malformed, compressed, too large or in another format",
));

/// The condition that kept a route from being selected.
#[derive(Debug)]
pub struct FailedCondition<'t> {
    /// The route.
    pub route: &'t Route,
    /// The first condition that is false or, if there is none, the first that is undecided.
    pub condition: &'t Condition,
    /// Whether the condition is false or undecided.
    pub cause: FailureCause,
}

/// Why a condition did not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The condition is certainly false.
    False,
    /// The condition's field cannot be read, for this reason.
    Undecided(ExtractError),
}

impl FailedCondition<'_> {
    /// Returns whether the route may be the request's after all.
    pub fn is_undecided(&self) -> bool {
        match self.cause {
            FailureCause::False => false,
            FailureCause::Undecided(_) => true,
        }
    }
}

/// Selects the first of the `candidates` whose conditions hold, and admits the request.
///
/// If `body` is `None`, every condition on the body is undecided. The result then applies only if
/// the body turns out to be larger than [`Routed::body_limit`].
pub(super) fn select<'t>(
    candidates: &Candidates<'t>,
    head: &RequestHead<'_>,
    body: Option<&[u8]>,
) -> Routed<'t> {
    let evaluator = Evaluator::new(&candidates.conditional, head, body);

    let mut possible = Vec::new();
    let mut failed = Vec::new();
    for route in candidates.iter() {
        let Some(failure) = evaluator.failure(route) else {
            possible.push(route);
            break;
        };
        if failure.is_undecided() {
            possible.push(route);
        }
        failed.push(failure);
    }

    // The last candidate has no conditions, so the loop always ends at a route that certainly
    // matches. If that is the only possible route, no earlier route was undecided.
    if let [route] = possible[..] {
        return Routed {
            route,
            admission: admit_selected(route, head, body),
            body_limit: None,
            failed,
        };
    }

    // Several routes are possible. If a condition is undecided because `Connection` lists a header
    // that it needs, the client gets the more specific error for that.
    let is_hop_by_hop = failed
        .iter()
        .any(|failure| failure.cause == FailureCause::Undecided(ExtractError::HopByHop));
    let rejection = if is_hop_by_hop {
        Rejection::RequestInvalid(InvalidRequest::HopByHopAbuse)
    } else {
        UNDECIDED
    };
    let mut routed = admit_undecided(&possible, head, rejection);

    routed.failed = failed;
    if body.is_none() {
        routed.body_limit = largest_body_limit(&possible);
    }
    routed
}

/// Returns the largest `max_request_body` of those `routes` whose conditions read the body.
fn largest_body_limit(routes: &[&Arc<Route>]) -> Option<u64> {
    let reads_body = |condition: &Condition| condition.field.reads_body();
    routes
        .iter()
        .filter(|route| route.matcher.when.iter().any(reads_body))
        .map(|route| route.policy.max_request_body)
        .max()
}

/// Admits a request whose route is certain.
fn admit_selected(route: &Route, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
    let admission = route.admit(head, body);

    // The body may have been read within the larger limit of another route.
    let limit = route.policy.max_request_body;
    let is_too_large = body.is_some_and(|body| body.len() as u64 > limit);
    if is_too_large && matches!(admission, Admission::Protect(_)) {
        return Admission::Reject(Rejection::RequestTooLarge { limit });
    }
    admission
}

/// Admits a request that could belong to any of the `possible` routes, of which there are several.
/// The request is never protected. It gets `rejection` if one of them might protect or reject it,
/// and is otherwise forwarded. The route in the result is only the one on which the request is
/// counted.
fn admit_undecided<'t>(
    possible: &[&'t Arc<Route>],
    head: &RequestHead<'_>,
    rejection: Rejection,
) -> Routed<'t> {
    // Each route is asked what it would do, judging by the head alone. A route that would need the
    // body to find a key (`NeedsBody`) counts as protecting.
    let mut protecting = Vec::new();
    let mut first_without_key = None;
    for &route in possible {
        match route.admit(head, None) {
            Admission::Passthrough(PassthroughReason::NoKey) => {
                first_without_key.get_or_insert(route);
            }
            Admission::Passthrough(_) => {}
            Admission::Protect(_)
            | Admission::Reject(_)
            | Admission::Shadow(_)
            | Admission::NeedsBody => protecting.push(route),
        }
    }

    // A route that enforces is stricter than one that does not. After that, a route that requires
    // a key is stricter. Unlike `max_by_key`, `min_by_key` chooses the first of equal routes.
    let strictest = protecting.into_iter().min_by_key(|route| {
        let strictness = (route.is_enforcing(), route.policy.key.required);
        Reverse(strictness)
    });
    if let Some(route) = strictest {
        let admission = if route.is_enforcing() {
            Admission::Reject(rejection)
        } else {
            Admission::Shadow(Err(rejection))
        };
        return Routed::new(route, admission);
    }

    // No route would protect the request, and this one forwards it because it has no key. The
    // reason `Undecided` lets the metrics and the report count such requests.
    if let Some(route) = first_without_key {
        return Routed::new(route, Admission::Passthrough(PassthroughReason::Undecided));
    }

    // Every possible route forwards the request whether or not it has a key, for example because
    // the route is off. This case comes last, because the report has no counts for a route that is
    // off.
    let route = possible[0];
    Routed::new(route, route.admit(head, None))
}

/// Evaluates the conditions of one path's routes for one request.
struct Evaluator<'t, 'r> {
    head: &'r RequestHead<'r>,
    has_body: bool,
    /// The fields of all conditions. They are read together, so that more routes do not cost more
    /// passes over the body.
    fields: Fields<'t>,
    /// Whether the body is in a format that some condition reads.
    is_in_known_format: bool,
}

impl<'t, 'r> Evaluator<'t, 'r> {
    fn new(routes: &[&'t Arc<Route>], head: &'r RequestHead<'r>, body: Option<&[u8]>) -> Self {
        let has_body = body.is_some();
        let conditions = routes
            .iter()
            .flat_map(|&route| &route.matcher.when)
            .filter(|condition| has_body || !condition.field.reads_body());

        let message = Message::request(head, body.unwrap_or_default());
        let sources = conditions.clone().map(|condition| &condition.field);
        let fields = Fields::read(&message, sources);

        // `Ok` shows that the body was parsed. So do these two errors, which concern only one field
        // of a body that is otherwise readable.
        let was_parsed = |condition: &Condition| {
            matches!(
                condition.holds_for(fields.get(&condition.field)),
                Ok(_) | Err(ExtractError::Ambiguous | ExtractError::DependsOnDtd)
            )
        };
        let is_in_known_format = conditions
            .filter(|condition| condition.field.reads_body())
            .any(was_parsed);

        Self {
            head,
            has_body,
            fields,
            is_in_known_format,
        }
    }

    /// Returns why `route` cannot be selected, or `None` if all of its conditions hold.
    fn failure(&self, route: &'t Route) -> Option<FailedCondition<'t>> {
        let mut first_undecided = None;
        for condition in &route.matcher.when {
            let failure = |cause| FailedCondition {
                route,
                condition,
                cause,
            };
            match self.holds(route, condition) {
                Ok(true) => {}
                Ok(false) => return Some(failure(FailureCause::False)),
                Err(error) => {
                    first_undecided.get_or_insert(failure(FailureCause::Undecided(error)));
                }
            }
        }
        first_undecided
    }

    /// Returns whether `condition`, which belongs to `route`, holds.
    ///
    /// # Errors
    /// Fails if the condition is undecided.
    fn holds(&self, route: &Route, condition: &Condition) -> Result<bool, ExtractError> {
        let field = &condition.field;
        check_headers(field, self.head)?;

        // The body has not been read yet. The caller will read it and select again, unless it is
        // too large. The error describes that remaining case.
        if field.reads_body() && !self.has_body {
            return Err(ExtractError::TooLarge);
        }

        // `is_member_of_array` means that the pointer needs an object where the body has an array,
        // which may be a batch of operations.
        let reading = self.fields.get(field);
        if reading.is_member_of_array && is_bypassed_by_batch(route) {
            return Err(ExtractError::MemberOfArray);
        }

        match condition.holds_for(reading) {
            // The body is not in this condition's format, but another condition has parsed it. For
            // example, an `xml:` condition is false for a body that a `json:` condition could read.
            Err(ExtractError::OtherFormat) if self.is_in_known_format => Ok(false),
            result => result,
        }
    }
}

/// Fails if the upstream would not see the headers that `field` depends on as the proxy does.
fn check_headers(field: &FieldSource, head: &RequestHead<'_>) -> Result<(), ExtractError> {
    let needed: &[&str] = if let FieldSource::Header(name) = field {
        // Many servers read `X_Op` as `X-Op`, but others do not.
        let mut others = head.headers.keys().filter(|&other| other != name);
        if others.any(|other| is_same_name(other.as_str(), name.as_str())) {
            return Err(ExtractError::Ambiguous);
        }
        &[name.as_str()]
    } else if field.reads_body() {
        &["content-type", "content-encoding"]
    } else {
        return Ok(());
    };

    // The headers that `Connection` lists are not forwarded.
    let is_needed = |listed: &str| needed.iter().any(|name| is_same_name(name, listed));

    // `connection_may_list` is also true if `Connection` is too long to be searched.
    if connection_may_list(head.headers, is_needed) {
        return Err(ExtractError::HopByHop);
    }
    Ok(())
}

/// Returns whether an operation of `route` could lose its protection by being sent in a batch.
///
/// For example, `json:/op=pay` is false for the body `[{"op": "pay"}]`, so the request would go to
/// another route, while the upstream may still execute the payment. That matters if `route`
/// requires a key, reads it from the body or uses `request-hash`, because the other route may do
/// none of these.
fn is_bypassed_by_batch(route: &Route) -> bool {
    let key = &route.policy.key;
    let needs_own_route = key.required || key.has_body_field() || key.has_request_hash();
    route.policy.mode != Mode::Off && needs_own_route
}
