//! Chooses among the routes of one path by their `when` conditions.
//!
//! For example, `POST /rpc` may have one route with the condition `json:/op=pay`, and another with
//! `json:/op=refund`. The *candidates* of a request are such routes, followed by one route without
//! conditions.
//!
//! A condition is true, false or *undecided*. It is undecided if its field cannot be read, for
//! example because the body is compressed. The upstream may still be able to read that field, and
//! execute the operation that it names. If oncegate guessed the route, the request could get the
//! stamp, probe or record ID that is meant for another kind of operation.
//!
//! An undecided condition therefore selects no route. The candidates are tried in order, up to the
//! first whose conditions are all true. That route is *possible*. So is each earlier route that has
//! an undecided condition and no false one.
//!
//! | Possible routes | Result |
//! |---|---|
//! | One. | That route is selected. |
//! | Several, and one might protect or reject the request. | It is rejected. |
//! | Several, and all would only forward it. | It is forwarded unprotected. |
//!
//! If only shadow routes might protect or reject it, the request is forwarded, and the rejection is
//! only reported.

use std::{
    cmp::Reverse,
    sync::{Arc, LazyLock},
};

use super::{Candidates, Matcher, Route, Routed};
use crate::idempotency::{
    Admission, FieldSource, InvalidRequest, Message, PassthroughReason, Rejection, RequestHead,
    message::{
        ExtractError, MAX_MATCHED_BYTES,
        fields::Fields,
        request::{connection_may_list, is_same_name},
    },
    policy::{Mode, Written, condition::Condition},
};

/// Why a condition did not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The condition is certainly false.
    False,
    /// The condition's field cannot be read, for this reason.
    Undecided(ExtractError),
}

/// The condition that kept a route from being selected.
#[derive(Debug)]
pub struct FailedCondition<'t> {
    /// The route.
    pub route: &'t Route,
    /// The first condition that is false or, if there is none, the first that is undecided.
    pub condition: &'t Written<Condition>,
    /// Whether the condition is false or undecided.
    pub cause: FailureCause,
}

impl FailedCondition<'_> {
    /// Returns whether the condition is undecided, so that its route is still possible.
    pub fn is_undecided(&self) -> bool {
        match self.cause {
            FailureCause::False => false,
            FailureCause::Undecided(_) => true,
        }
    }
}

struct Evaluator<'r> {
    head: &'r RequestHead<'r>,
    /// Whether the body has been read. It may be empty.
    is_body_read: bool,
    fields: &'r Fields<'r>,
    /// Whether the body could be parsed in the format of at least one condition, such as JSON.
    is_body_parsed: bool,
}

impl<'r> Evaluator<'r> {
    fn new<'c>(
        conditions: impl Iterator<Item = &'c Condition>,
        head: &'r RequestHead<'r>,
        fields: &'r Fields<'r>,
        is_body_read: bool,
    ) -> Self {
        // One path may have both `json:` and `xml:` conditions. If the body parses in one format,
        // the conditions in the other are false and not undecided, so this is determined first.
        // No error shows that the body was parsed. So do `Ambiguous` (a repeated field) and
        // `DependsOnDtd` (an XML DTD could change it), which concern one field and not the body.
        let was_parsed = |condition: &Condition| {
            matches!(
                condition.error_for(fields.get(&condition.field)),
                None | Some(ExtractError::Ambiguous | ExtractError::DependsOnDtd)
            )
        };
        let is_body_parsed = is_body_read
            && conditions
                .filter(|condition| condition.field.reads_body())
                .any(was_parsed);

        Self {
            head,
            is_body_read,
            fields,
            is_body_parsed,
        }
    }

    /// Returns why `route` cannot be selected, or `None` if all of its conditions hold.
    fn failure<'t>(&self, route: &'t Route) -> Option<FailedCondition<'t>> {
        let mut first_undecided = None;
        for condition in &route.matcher.when {
            let failure = |cause| FailedCondition {
                route,
                condition,
                cause,
            };
            match self.holds(route, condition.expanded()) {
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

        // Routing first runs without the body. The proxy then reads the body and routes again,
        // unless the body is too large. Only then does this result stand, so that is its cause.
        if field.reads_body() && !self.is_body_read {
            return Err(ExtractError::TooLarge);
        }

        // `json:/op=pay` finds no field in `[{"op": "pay"}]`, but the upstream may execute that
        // array as a batch of operations. The condition is then undecided if the route's protection
        // is at stake, and otherwise false.
        let reading = self.fields.get(field);
        if reading.is_member_of_array && batch_could_bypass(route) {
            return Err(ExtractError::MemberOfArray);
        }

        let is_too_long = match &reading.scalar {
            Ok(value) => value
                .as_ref()
                .is_some_and(|text| text.len() > MAX_MATCHED_BYTES),
            // The field was found, so the body is not what is too large.
            Err(error) => *error == ExtractError::TooLarge && reading.is_present.is_ok(),
        };
        if is_too_long && condition.pattern().is_some() {
            return Err(ExtractError::TooLongForPattern);
        }

        match condition.holds_for(reading) {
            // The body is not in this condition's format, but another condition has parsed it. For
            // example, an `xml:` condition is false for a body that a `json:` condition could read.
            Err(ExtractError::OtherFormat) if self.is_body_parsed => Ok(false),
            result => result,
        }
    }
}

/// Checks that the upstream will see the same headers as the proxy uses to read `field`.
///
/// # Errors
/// Fails with `Ambiguous` if the request has the field's header in another spelling. Fails with
/// `HopByHop` if `Connection` lists a needed header, which is then not forwarded.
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

    let is_needed = |listed: &str| needed.iter().any(|name| is_same_name(name, listed));

    if connection_may_list(head.headers, is_needed) {
        return Err(ExtractError::HopByHop);
    }
    Ok(())
}

/// Returns whether an operation of `route` could lose its protection by being sent in a batch.
///
/// If the condition were false for a batch, the request would get a later route. That route may not
/// require a key as `route` does, or may miss a key that `route` takes from the body or computes
/// with `request-hash`.
fn batch_could_bypass(route: &Route) -> bool {
    let key = &route.policy.key;
    let needs_own_route = key.required || key.has_body_field() || key.has_request_hash();
    route.policy.mode != Mode::Off && needs_own_route
}

const UNDECIDED_HEADER: &str = "its operation cannot be determined, because a header that selects \
     it is repeated, malformed or misspelled, as with `_` in place of `-`";

const UNDECIDED_QUERY: &str = "its operation cannot be determined, because a query parameter that \
     selects it is repeated or malformed";

const UNDECIDED_BODY: &str = "its operation cannot be determined, because a field that names it is \
     repeated, not text, inside an array or left to a DTD, or the body is malformed, compressed, \
     too large or in another format";

static UNDECIDED_PATTERN: LazyLock<String> = LazyLock::new(|| {
    format!(
        "its operation cannot be determined, because a field that names it is longer than {} KiB, \
         the limit for a pattern",
        MAX_MATCHED_BYTES >> 10
    )
});

/// Returns why a request is invalid if some of its `failed` conditions are undecided.
fn undecided_cause(failed: &[FailedCondition<'_>]) -> InvalidRequest {
    let has_cause = |error| {
        let cause = FailureCause::Undecided(error);
        failed.iter().any(|failure| failure.cause == cause)
    };
    if has_cause(ExtractError::HopByHop) {
        return InvalidRequest::HopByHopAbuse;
    }
    if has_cause(ExtractError::TooLongForPattern) {
        return InvalidRequest::Http(&UNDECIDED_PATTERN);
    }

    // A field of the body may be undecided only because the body has not been read.
    let mut undecided = failed.iter().filter(|failure| failure.is_undecided());
    let in_head = undecided.find_map(|failure| match failure.condition.expanded().field {
        FieldSource::Header(_) => Some(UNDECIDED_HEADER),
        FieldSource::Query(_) => Some(UNDECIDED_QUERY),
        FieldSource::Json(_) | FieldSource::Xml(_) | FieldSource::Form(_) | FieldSource::Body => {
            None
        }
    });
    InvalidRequest::Http(in_head.unwrap_or(UNDECIDED_BODY))
}

/// Finds the possible routes among `candidates`, and decides whether the request is protected,
/// rejected or only forwarded.
///
/// `body` is `None` if it has not been read yet, and every condition on the body is then undecided.
/// If that leaves several routes possible, [`Routed::body_limit`] asks the proxy to read the body
/// and call again. The proxy keeps the first result if the body exceeds that limit.
pub(super) fn select<'t>(
    candidates: &Candidates<'t>,
    head: &RequestHead<'_>,
    body: Option<&Fields<'_>>,
) -> Routed<'t> {
    let matchers = || candidates.iter().map(|route| &route.matcher);
    let conditions = || matchers().flat_map(Matcher::expanded_when);
    let fields = match body {
        Some(fields) => fields,
        None => {
            let fields = conditions().map(|condition| &condition.field);
            &Fields::read(
                &Message::request(head, b""),
                fields.filter(|field| !field.reads_body()),
            )
        }
    };
    let evaluator = Evaluator::new(conditions(), head, fields, body.is_some());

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
            failed,
            ..Routed::new(route, route.admit(head, body))
        };
    }

    let rejection = Rejection::RequestInvalid(undecided_cause(&failed));
    let mut routed = admit_undecided(&possible, head, rejection);

    routed.failed = failed;
    if body.is_none() {
        routed.body_limit = largest_body_limit(&possible);
    }
    routed.undecided = Some(possible);
    routed
}

/// Admits a request that could belong to any of the `possible` routes, of which there are several.
/// The request is never protected. It gets `rejection` if one of them might protect or reject it,
/// and is otherwise forwarded.
///
/// The result must still name one route, under which the request appears in logs and metrics.
fn admit_undecided<'t>(
    possible: &[&'t Arc<Route>],
    head: &RequestHead<'_>,
    rejection: Rejection,
) -> Routed<'t> {
    // Each route is asked what it would do, judging by the head alone. `NeedsBody` means that the
    // key may be in the body, so such a route might protect the request.
    let mut might_protect_or_reject = Vec::new();
    let mut first_finding_no_key = None;
    for &route in possible {
        match route.admit(head, None) {
            Admission::Passthrough(PassthroughReason::NoKey | PassthroughReason::NoCaller) => {
                first_finding_no_key.get_or_insert(route);
            }
            Admission::Passthrough(_) => {}
            Admission::Protect(_)
            | Admission::Reject(_)
            | Admission::Shadow(_)
            | Admission::NeedsBody => might_protect_or_reject.push(route),
        }
    }

    // The strictest route is an enforcing one if possible, and then one that requires a key. The
    // order is reversed because `min_by_key` returns the earliest of equals, unlike `max_by_key`.
    let strictest = might_protect_or_reject.into_iter().min_by_key(|route| {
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

    // Every possible route would forward the request, so only the route to name remains to be
    // chosen. One that merely found no key counts the request as `Undecided` in its metrics.
    if let Some(route) = first_finding_no_key {
        return Routed::new(route, Admission::Passthrough(PassthroughReason::Undecided));
    }

    // Every possible route would forward the request even with a key, for example because the route
    // is off. Any of them will do.
    let route = possible[0];
    Routed::new(route, route.admit(head, None))
}

fn largest_body_limit(routes: &[&Arc<Route>]) -> Option<u64> {
    let reads_body = |condition: &Condition| condition.field.reads_body();
    routes
        .iter()
        .filter(|route| route.matcher.expanded_when().any(reads_body))
        .map(|route| route.policy.max_request_body)
        .max()
}
