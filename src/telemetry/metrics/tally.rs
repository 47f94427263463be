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

/// Notices a field, such as `json:/order_id`, that no request has had.
///
/// The counts are by field, so a reload that names another field starts a new count.
#[derive(Debug, Default)]
pub(crate) struct MissingFields(Mutex<BTreeMap<String, Presence>>);

#[derive(Clone, Copy, Debug)]
enum Presence {
    /// At least one request had the field.
    Seen,
    /// None of this many requests had it.
    MissingFrom(u64),
}

impl Presence {
    fn after_request(self, is_present: bool) -> Self {
        match self {
            Self::MissingFrom(count) if !is_present => Self::MissingFrom(count + 1),
            Self::MissingFrom(_) | Self::Seen => Self::Seen,
        }
    }
}

impl MissingFields {
    /// Counts one request.
    pub(crate) fn record(&self, field: &str, is_present: bool) {
        let mut fields = self.0.lock();

        // `entry` would allocate the name for every request.
        if let Some(presence) = fields.get_mut(field) {
            *presence = presence.after_request(is_present);
        } else {
            let presence = Presence::MissingFrom(0).after_request(is_present);
            fields.insert(field.to_owned(), presence);
        }
    }

    /// Returns the number of requests so far if none of them had `field`, and otherwise 0.
    pub(crate) fn never_present_in(&self, field: &str) -> u64 {
        match self.0.lock().get(field) {
            Some(Presence::MissingFrom(count)) => *count,
            Some(Presence::Seen) | None => 0,
        }
    }
}
