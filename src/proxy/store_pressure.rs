//! Reserves the last part of the store for operations on configured routes.
//!
//! Anyone can create records, because oncegate does not know which credentials the upstream accepts. These rules apply
//! in stages before the store is full. None of them releases a key or affects an existing record.

use crate::{
    idempotency::{NotStored, Settlement, StoredBody},
    routes::{Route, RouteTable},
    store::Store,
};

/// From this usage ratio, large error responses are stored as their status only.
const OMIT_ERRORS_RATIO: f64 = 0.6;
/// From this ratio, requests that match no route cannot claim new keys.
const RESERVE_RATIO: f64 = 0.7;
/// From this ratio, large responses to requests that match no route are stored as their status only. Thousands of such
/// requests may already be running when [`RESERVE_RATIO`] is reached.
const OMIT_UNMATCHED_RATIO: f64 = 0.75;
/// Enough for a typical API error, and less than a typical error page.
const MAX_SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// Returns whether new keys on `route` must be refused to leave room for the configured routes.
pub(super) fn refuses_new_keys(store: &Store, routes: &RouteTable, route: &Route) -> bool {
    if !has_low_priority(routes, route) {
        return false;
    }
    // During a suspension the store refuses the claim itself, so that `store_down` applies.
    let usage = store.usage();
    usage.ratio >= RESERVE_RATIO && !usage.is_suspended
}

/// Reduces a large response to its status if the store is short of space. Returns whether it did.
pub(super) fn omit_response(store: &Store, routes: &RouteTable, route: &Route, settlement: &mut Settlement) -> bool {
    let (Settlement::Complete(response) | Settlement::Unknown { response: Some(response), .. }) = settlement else {
        return false;
    };
    let threshold = if response.status.is_some_and(|status| status.as_u16() >= 400) {
        OMIT_ERRORS_RATIO
    } else if has_low_priority(routes, route) {
        OMIT_UNMATCHED_RATIO
    } else {
        return false;
    };
    let is_omitted = response.size() > MAX_SMALL_RESPONSE_BYTES && store.usage().ratio >= threshold;
    if is_omitted {
        response.headers.clear();
        response.body = StoredBody::NotStored(NotStored::TooLarge);
    }
    is_omitted
}

/// Returns whether `route` is `[defaults]` or a shadow route, and there is an enforcing route to reserve space for.
fn has_low_priority(routes: &RouteTable, route: &Route) -> bool {
    (route.index == routes.defaults.index || !route.is_enforcing())
        && routes.routes.iter().any(|other| other.is_enforcing())
}
