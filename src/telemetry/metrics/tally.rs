//! Per-route counts that only `oncegate report` shows. They are not exported as metrics.

use std::collections::BTreeMap;

use oncegate_core::idempotency::new_key_retries::RecentKeys;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// The counts of one route. The first four fields are used only if it enforces idempotency.
#[derive(Debug, Default)]
pub(crate) struct RouteTally {
    /// Requests that had an idempotency key, even an invalid one.
    pub(crate) with_key: Counter,
    /// Requests that had no idempotency key.
    pub(crate) without_key: Counter,
    /// Whether requests have had the fields that the route's `reference` setting names.
    pub(crate) references: MissingFields,
    /// Whether requests could be given the route's `stamp`.
    pub(crate) stamps: MissingFields,
    /// The *suspected duplicates*: requests that executed again with the same key and fingerprint,
    /// under another credential. This counts those in which neither attempt got a redirect.
    pub(crate) suspected_duplicates: Counter,
    /// The suspected duplicates in which an attempt got a redirect. They are weaker evidence,
    /// because a redirect can be a refusal that leads to a login page.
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

/// The successful requests that have lacked a field.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Misses {
    pub(crate) total: u64,
    /// How many of them the API certainly accepted. The others may be a stranger's.
    pub(crate) accepted: u64,
}

impl Presence {
    fn after_request(self, is_present: bool, may_be_refusal: bool) -> Self {
        match self {
            Self::Missing(mut misses) if !is_present => {
                misses.total += 1;
                if !may_be_refusal {
                    misses.accepted += 1;
                }
                Self::Missing(misses)
            }
            Self::Missing(_) | Self::Seen => Self::Seen,
        }
    }
}

impl MissingFields {
    /// Counts one request.
    pub(crate) fn record(&self, field: &str, is_present: bool, may_be_refusal: bool) {
        let mut fields = self.0.lock();

        // `entry` would allocate the name for every request.
        if let Some(presence) = fields.get_mut(field) {
            *presence = presence.after_request(is_present, may_be_refusal);
        } else {
            let initial = Presence::Missing(Misses::default());
            let presence = initial.after_request(is_present, may_be_refusal);
            fields.insert(field.to_owned(), presence);
        }
    }

    /// Returns the requests so far if none of them had `field`. Returns `None` if one had it, or if
    /// there has been no request.
    pub(crate) fn requests_if_never_present(&self, field: &str) -> Option<Misses> {
        match self.0.lock().get(field) {
            Some(Presence::Missing(misses)) => Some(*misses),
            Some(Presence::Seen) | None => None,
        }
    }
}
