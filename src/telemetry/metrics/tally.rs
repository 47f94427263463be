//! Per-route counts that only `oncegate report` shows. They are not exported as metrics.

use std::collections::BTreeMap;

use oncegate_core::idempotency::new_key_retries::RecentKeys;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// What the requests of one enforcing route have carried.
#[derive(Debug, Default)]
pub(crate) struct RouteTally {
    pub(crate) with_key: Counter,
    pub(crate) without_key: Counter,
    pub(crate) references: MissingFields,
    pub(crate) stamps: MissingFields,
    /// The suspected duplicates in which neither attempt was redirected. Shadow mode uses this
    /// member and the following ones too.
    pub(crate) suspected_duplicates: Counter,
    /// The other suspected duplicates.
    pub(crate) redirected_duplicates: Counter,
    pub(crate) recent_keys: Mutex<RecentKeys>,
}

/// How many requests have lacked each field, such as `json:/order_id`, or `None` once a request has
/// had it. A reload that names another field therefore starts a new count.
#[derive(Debug, Default)]
pub(crate) struct MissingFields(Mutex<BTreeMap<String, Option<u64>>>);

impl MissingFields {
    /// Counts one request.
    pub(crate) fn record(&self, field: &str, is_present: bool) {
        let mut fields = self.0.lock();
        match fields.get_mut(field) {
            Some(misses) => *misses = misses.filter(|_| !is_present).map(|count| count + 1),
            None => drop(fields.insert(field.to_owned(), (!is_present).then_some(1))),
        }
    }

    /// Returns the number of requests so far if none of them had `field`, and otherwise 0.
    pub(crate) fn never_present_in(&self, field: &str) -> u64 {
        self.0.lock().get(field).copied().flatten().unwrap_or(0)
    }
}
