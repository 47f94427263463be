//! Chooses among the routes of one path by their `when` conditions.
//!
//! A condition is true, false or *undecided*, if its field cannot be read. The upstream may still
//! read such a field, so no route is selected then: the request would get the stamp, probe or
//! record ID of another operation. It is rejected if any route that could match would protect it,
//! and is otherwise forwarded unprotected.

use std::{cell::LazyCell, collections::HashMap, sync::Arc};

use super::{Route, Routed};
use crate::idempotency::{
    Admission, InvalidRequest, Message, PassthroughReason, Rejection, RequestHead,
    message::ExtractError, policy::condition::Condition,
};

const UNDECIDED: Rejection = Rejection::RequestInvalid(InvalidRequest::Http(
    "its operation cannot be determined, because a field that names it is repeated, or the body is \
     malformed, compressed, too large or in another format",
));

/// The condition that kept a route from being selected.
#[derive(Debug)]
pub struct FailedCondition<'t> {
    /// The route.
    pub route: &'t Route,
    /// The first condition that is false or, if there is none, the first that is undecided.
    pub condition: &'t Condition,
    /// Why the condition is undecided, or `None` if it is false.
    pub error: Option<ExtractError>,
}

/// Selects the first of `conditional` whose conditions hold, or else `fallback`, and admits the
/// request. If `body` is `None`, the result is that for a body that is too large to read.
pub(super) fn select<'t>(
    conditional: &[&'t Arc<Route>],
    fallback: &'t Arc<Route>,
    head: &RequestHead<'_>,
    body: Option<&[u8]>,
) -> Routed<'t> {
    let message = Message::request(head, body.unwrap_or_default());
    let is_in_known_format = LazyCell::new(|| {
        let mut on_body = conditional
            .iter()
            .flat_map(|route| &route.matcher.when)
            .filter(|one| one.field.reads_body());
        on_body.any(|one| matches!(one.holds(&message), Ok(_) | Err(ExtractError::Ambiguous)))
    });
    // Many routes usually compare one field, which is read only once.
    let mut values = HashMap::new();
    let mut test = |condition: &'t Condition| {
        let result = match condition {
            Condition { field, .. } if field.reads_body() && body.is_none() => {
                Err(ExtractError::TooLarge)
            }
            Condition { value: None, .. } => condition.holds(&message),
            Condition { field, value } => {
                let found = values
                    .entry(field)
                    .or_insert_with(|| field.try_scalar(&message));
                found
                    .as_ref()
                    .map(|found| found == value)
                    .map_err(|error| *error)
            }
        };
        if result == Err(ExtractError::OtherFormat) && *is_in_known_format {
            Ok(false)
        } else {
            result
        }
    };
    let (mut failed, mut possible) = (Vec::new(), Vec::new());
    for &route in conditional.iter().chain([&fallback]) {
        let results = route
            .matcher
            .when
            .iter()
            .map(|condition| (condition, test(condition)));
        let failure = results
            .filter(|(_, result)| *result != Ok(true))
            .min_by_key(|(_, result)| result.is_err());
        possible.extend(
            failure
                .is_none_or(|(_, result)| result.is_err())
                .then_some(route),
        );
        let Some((condition, result)) = failure else {
            break;
        };
        failed.push(FailedCondition {
            route,
            condition,
            error: result.err(),
        });
    }
    if let [route] = possible[..] {
        // The body may have been read within the larger limit of another route.
        let (limit, mut admission) = (route.policy.max_request_body, route.admit(head, body));
        if matches!(admission, Admission::Protect(_)) && message.body.len() as u64 > limit {
            admission = Admission::Reject(Rejection::RequestTooLarge { limit });
        }
        return Routed {
            route,
            admission,
            body_limit: None,
            failed,
        };
    }
    let protecting = possible
        .iter()
        .copied()
        .filter(|route| !matches!(route.admit(head, None), Admission::Passthrough(_)));
    let lacks_key = |route: &&Arc<Route>| {
        route.admit(head, None) == Admission::Passthrough(PassthroughReason::NoKey)
    };
    let (route, admission) =
        match protecting.min_by_key(|route| (!route.is_enforcing(), !route.policy.key.required)) {
            Some(route) if route.is_enforcing() => (route, Admission::Reject(UNDECIDED)),
            Some(route) => (route, Admission::Shadow(Err(UNDECIDED))),
            // Skip routes that are off, because the report has no counts for them.
            None => match possible.iter().copied().find(lacks_key) {
                Some(route) => (route, Admission::Passthrough(PassthroughReason::Undecided)),
                None => (possible[0], possible[0].admit(head, None)),
            },
        };
    let waiting = possible
        .iter()
        .filter(|route| route.matcher.when.iter().any(|one| one.field.reads_body()));
    let body_limit = waiting
        .map(|route| route.policy.max_request_body)
        .max()
        .filter(|_| body.is_none());
    Routed {
        route,
        admission,
        body_limit,
        failed,
    }
}
