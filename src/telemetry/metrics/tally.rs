//! Per-route counts that only `oncegate report` shows. They are not exported as metrics.
//!
//! Some counts set apart *doubtful* responses, which have no error status but may still be a
//! refusal: a redirect, for example to a login page, or a body that could not be tested against the
//! route's `outcome` conditions. They are weak evidence that a setting is wrong, because anyone can
//! cause them without valid credentials.

use std::collections::BTreeMap;

use oncegate_core::idempotency::new_key_retries::RecentKeys;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// The counts of one route. Keys, references and stamps are counted only if it enforces
/// idempotency.
#[derive(Debug, Default)]
pub(crate) struct RouteTally {
    /// Requests that had an idempotency key, even an invalid one.
    pub(crate) with_key: Counter,
    /// Requests that had no idempotency key.
    pub(crate) without_key: Counter,
    /// Whether requests have had the fields that the route's `reference` setting names.
    pub(crate) references: MissingFields,
    /// Whether oncegate could add a stamp to requests, in the field that `stamp` names.
    pub(crate) stamps: MissingFields,
    /// The *suspected duplicates*: requests that executed again with the same key and fingerprint,
    /// under another credential. This counts those in which neither response was doubtful.
    pub(crate) suspected_duplicates: Counter,
    /// The suspected duplicates in which a response was doubtful.
    pub(crate) doubtful_duplicates: Counter,
    /// The recent requests from which `proxy::new_key_retries` notices a retry with a new key.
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
    /// No request had it.
    Missing(Misses),
}

/// The numbers of successful requests that have lacked a field.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Misses {
    pub(crate) total: u64,
    /// The part of `total` whose response was not doubtful.
    pub(crate) accepted: u64,
}

impl Presence {
    fn after_request(self, is_present: bool, is_doubtful: bool) -> Self {
        match self {
            Self::Missing(mut misses) if !is_present => {
                misses.total += 1;
                if !is_doubtful {
                    misses.accepted += 1;
                }
                Self::Missing(misses)
            }
            Self::Missing(_) | Self::Seen => Self::Seen,
        }
    }
}

impl MissingFields {
    /// Counts one successful request. `is_present` says whether it had `field`, and `is_doubtful`
    /// describes its response.
    pub(crate) fn record(&self, field: &str, is_present: bool, is_doubtful: bool) {
        let mut fields = self.0.lock();

        // `entry` would allocate the name for every request.
        if let Some(presence) = fields.get_mut(field) {
            *presence = presence.after_request(is_present, is_doubtful);
        } else {
            let initial = Presence::Missing(Misses::default());
            let presence = initial.after_request(is_present, is_doubtful);
            fields.insert(field.to_owned(), presence);
        }
    }

    /// Returns how many requests have lacked `field`. Returns `None` if any request had it, or if
    /// there has been no request.
    pub(crate) fn misses_if_never_present(&self, field: &str) -> Option<Misses> {
        match self.0.lock().get(field) {
            Some(Presence::Missing(misses)) => Some(*misses),
            Some(Presence::Seen) | None => None,
        }
    }
}
