//! Reserves the last part of the store for the requests that match an enforcing `[[route]]`.
//!
//! Anyone can create records, because oncegate does not know which credentials the upstream
//! accepts. Three rules therefore apply in stages before the store is full. None of them releases a
//! key or affects an existing record.
//!
//! | Store usage | Rule |
//! |---|---|
//! | 60% | A large error response is stored as its status only. |
//! | 70% | Cancellations and low-priority requests cannot claim new keys. |
//! | 75% | Any large response to a low-priority request is stored as its status only. |
//!
//! Here a response is *large* if it exceeds 4 KiB. A request has *low priority* if it matches no
//! route or a shadow route, while an enforcing `[[route]]` exists.

use http::StatusCode;
use oncegate_core::{
    idempotency::{Disposition, Intent, NotStored, StoredBody},
    routes::{Route, RouteTable},
};

use crate::store::{
    Store,
    checks::usage::{FILLING_RATIO, NEARLY_FULL_RATIO},
};

/// From this fraction, large responses to low-priority requests are stored as their status only.
/// Rejecting new keys is not enough, because thousands of such requests may be running already.
const OMIT_LOW_PRIORITY_RATIO: f64 = 0.75;
/// A response up to this size is always stored. A typical API error is smaller, and a typical error
/// page is larger.
const MAX_SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// Returns whether `route` is a shadow route or `[defaults]`, which gets the requests that match no
/// `[[route]]`. Neither has low priority unless there is an enforcing route to reserve space for.
fn has_low_priority(routes: &RouteTable, route: &Route) -> bool {
    let is_defaults = route.index == routes.defaults.index;
    if route.is_enforcing() && !is_defaults {
        return false;
    }
    routes.routes.iter().any(|other| other.is_enforcing())
}

/// Returns whether new keys on `route` must be rejected to leave room for the enforcing routes.
pub(in crate::proxy) fn rejects_new_keys(
    store: &Store,
    routes: &RouteTable,
    route: &Route,
    intent: Intent,
) -> bool {
    // The upstream never sees a cancellation, so it cannot reject a caller who sends too many.
    if intent == Intent::Execute && !has_low_priority(routes, route) {
        return false;
    }

    // During a suspension, the store refuses the claim itself. The request is then handled like any
    // other during that suspension, and not as an overload.
    let usage = store.usage();
    usage.ratio >= NEARLY_FULL_RATIO && !usage.is_suspended
}

/// Reduces the response in `disposition`, the outcome that is about to be stored, to its status if
/// it is large and the store is short of space. Returns whether it did.
pub(in crate::proxy) fn omit_response(
    store: &Store,
    routes: &RouteTable,
    route: &Route,
    disposition: &mut Disposition,
) -> bool {
    let (Disposition::Complete(response)
    | Disposition::Unknown {
        response: Some(response),
        ..
    }) = disposition
    else {
        return false;
    };

    let is_error = response
        .status
        .is_some_and(|status| status >= StatusCode::BAD_REQUEST);
    let omit_from_ratio = if is_error {
        FILLING_RATIO
    } else if has_low_priority(routes, route) {
        OMIT_LOW_PRIORITY_RATIO
    } else {
        return false;
    };

    let is_large = response.size() > MAX_SMALL_RESPONSE_BYTES;
    if is_large && store.usage().ratio >= omit_from_ratio {
        response.headers.clear();
        response.body = StoredBody::NotStored(NotStored::TooLarge);
        return true;
    }
    false
}
