//! Notices a request that has a route's method, host, path and key, but fails its `when`.

use std::{collections::HashMap, ptr};

use oncegate_core::{
    idempotency::{Admission, FieldSource, Fields, Message, RequestHead, policy::Mode},
    routes::Routed,
};

use crate::{proxy::ConfigSnapshot, telemetry::timestamp};

/// Counts the request on each route that it has missed. `body` is `None` if it has not been read.
///
/// Call this after each routing of a request. Only the last one counts.
pub(in crate::proxy) fn record(
    config: &ConfigSnapshot,
    routed: &Routed<'_>,
    head: &RequestHead<'_>,
    body: Option<&Fields<'_>>,
) {
    if routed.failed.is_empty() || !is_left_over(routed) {
        return;
    }

    // Many routes can share a key's field, and the client chooses the length of its value.
    let mut presence: HashMap<&FieldSource, bool> = HashMap::new();
    let is_present = |field: &FieldSource| match body {
        Some(fields) => fields.scalar(field).is_some(),
        None if field.reads_body() => false,
        None => matches!(field.extract(&Message::request(head, b"")), Ok(Some(_))),
    };

    let now = timestamp::now();
    for failure in &routed.failed {
        let route = failure.route;
        if route.policy.mode == Mode::Off {
            continue;
        }

        // `request-hash` has no fields, and is not a key that the client has sent.
        let has_key = route.policy.key.sources.iter().any(|source| {
            let mut fields = source.fields().iter();
            !source.fields().is_empty()
                && fields.all(|field| *presence.entry(field).or_insert_with(|| is_present(field)))
        });
        if !has_key {
            continue;
        }

        let mut conditions = route.matcher.when.iter();
        if let Some(index) = conditions.position(|one| ptr::eq(one, failure.condition)) {
            config.observations(route).missed_when.add(index, now);
        }
    }
}

/// Returns whether it is certain that no route was written for this request: it has got the
/// defaults, or a route without `when` that does not protect it.
fn is_left_over(routed: &Routed<'_>) -> bool {
    let is_undecided = routed.failed.iter().any(|failure| failure.is_undecided());
    if is_undecided || !routed.route.matcher.when.is_empty() {
        return false;
    }

    match routed.admission {
        Admission::Passthrough(_) => true,
        Admission::Protect(_) | Admission::Shadow(_) | Admission::Reject(_) => {
            routed.route.is_fallback()
        }
        Admission::NeedsBody => false,
    }
}
