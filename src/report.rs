//! What each route guarantees: the document that `GET /report` returns, and `oncegate report` and
//! the console print.
//!
//! `proxy::report` builds it for a running instance, and `oncegate report --log` builds it from log
//! files. This module has the findings that both of them add.
//!
//! A [`Finding`] is a *problem*, which fails `oncegate report --check`, or merely informs, as a
//! *note* does. A *suspected duplicate* is a retry that seems to have executed again, because a
//! changed credential made it another caller's request.

mod arrivals;
mod examples;
mod protection;

use std::collections::BTreeMap;

use oncegate_core::idempotency::{Rejection, shadow::ShadowStats};
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    arrivals::{Arrivals, rejections},
    examples::Examples,
    protection::{Protection, Shown},
};

/// The log target of the warning about a suspected duplicate, which `oncegate report --log` filters
/// on.
pub(crate) const SUSPECTED_LOG_TARGET: &str =
    concat!(env!("CARGO_CRATE_NAME"), "::suspected_duplicates");

/// The remedy for a suspected duplicate. It uses single quotes, so that its settings can be copied
/// from a JSON log.
pub(crate) const SUSPECTED_REMEDY: &str = "if credentials change between attempts, set scope = \
     ['forward-auth'] or ['jwt:sub'], or key.uniqueness = 'global' for random keys \
     (docs/guides/caller-scope.md)";

/// The log target of the warning that a route has the problem `key-ignored`.
pub(crate) const KEY_IGNORED_LOG_TARGET: &str = concat!(env!("CARGO_CRATE_NAME"), "::key_ignored");

/// The remedy for the problem `key-ignored`.
pub(crate) const KEY_IGNORED_REMEDY: &str =
    "add the header to key.sources, or correct the clients (docs/guides/key-sources.md)";

/// A route has the problem `key-ignored` once this many requests have succeeded with their key in a
/// header that the route does not read.
pub(crate) const IGNORED_KEYS_FOR_PROBLEM: u64 = 3;

/// The message about a configuration in which every route is off, as a warning and as a note.
pub(crate) const ALL_OFF: &str = "no route enforces or shadows, so nothing is protected";

/// The remedy for [`ALL_OFF`].
pub(crate) const ALL_OFF_REMEDY: &str =
    "set `mode` to `enforce` or `shadow` in `[defaults]` or a `[[route]]`";

/// The report on all routes. `docs/reference/report.md` describes each member. Timestamps are
/// RFC 3339 in UTC.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The start of the period that the report covers.
    pub(crate) since: Option<String>,
    /// The end of that period, or `None` for a running instance.
    pub(crate) until: Option<String>,
    /// The store's random ID. `None` for logs, and until the store has one.
    pub(crate) store_id: Option<String>,
    pub(crate) routes: Vec<RouteReport>,
    pub(crate) notes: Vec<Finding>,
    /// The busiest requests that matched no route, by method and path. Empty unless `log.path` is
    /// set.
    pub(crate) unmatched: BTreeMap<String, u64>,
}

/// The report on one route. A member is `None` if it does not apply to the mode, or a log does not
/// show it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteReport {
    pub(crate) name: String,
    pub(crate) protection: Protection,
    /// Why the route has had no *success*: a request with a key whose 2xx or 3xx response was
    /// stored or replayed. It is empty after the first success.
    pub(crate) causes: Vec<Finding>,
    pub(crate) mode: String,
    pub(crate) requests: Option<Requests>,
    /// The route's guarantee: what happens to a retry after a lost response. `None` until the first
    /// success, unless the route is off.
    pub(crate) lost_response: Option<Finding>,
    /// Any of these fails `oncegate report --check`.
    pub(crate) problems: Vec<Finding>,
    pub(crate) notes: Vec<Finding>,
    pub(crate) shadow: Option<ShadowStats>,
}

/// How many of a route's requests had a key, valid or not.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Requests {
    pub(crate) with_key: u64,
    /// `None` in a report from logs, which do not show these.
    pub(crate) without_key: Option<u64>,
}

impl Requests {
    fn in_shadow_mode(stats: &ShadowStats) -> Self {
        // For each request that enforcement would not pass through, shadow mode has predicted the
        // result or has skipped that, for example because the store was slow.
        let predicted_or_skipped = stats.observed() + stats.not_observed;

        // All of them had a key, except those that would have been rejected for lacking one.
        let key_missing = Rejection::KeyMissing.label();
        let lacked_required_key = stats.would_reject.get(key_missing).copied().unwrap_or(0);
        let lacked_optional_key = stats.without_key;

        Self {
            with_key: predicted_or_skipped - lacked_required_key,
            without_key: Some(lacked_optional_key + lacked_required_key),
        }
    }
}

/// One statement of the report. `kind` is for scripts, and the rest is for people.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) kind: String,
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
}

impl Finding {
    pub(crate) fn new(kind: &str, message: impl Into<String>) -> Self {
        Self {
            kind: kind.to_owned(),
            message: message.into(),
            remedy: None,
        }
    }

    /// Adds what the user can do about the finding.
    #[must_use]
    pub(crate) fn remedy(self, remedy: &str) -> Self {
        Self {
            remedy: Some(remedy.to_owned()),
            ..self
        }
    }
}

impl RouteReport {
    /// Adds the problem of `count` suspected duplicates, if there are any.
    pub(crate) fn add_suspected_duplicates(&mut self, count: u64) {
        if count == 0 {
            return;
        }

        let message = format!(
            "at least {} executed again with the same key, under another credential",
            requests(count)
        );
        let problem = Finding::new("suspected-duplicates", message).remedy(SUSPECTED_REMEDY);
        self.problems.push(problem);
    }

    /// Adds a problem if clients seem to send their key in a header that the route does not read.
    /// `count` requests succeeded without a key, although they had one of `headers`. Fewer than
    /// [`IGNORED_KEYS_FOR_PROBLEM`] are not a problem.
    pub(crate) fn add_ignored_keys(&mut self, count: u64, headers: &Examples) {
        if count < IGNORED_KEYS_FOR_PROBLEM {
            return;
        }

        let message = format!(
            "at least {count} requests succeeded without a key, although they had the header \
             {headers}"
        );
        let problem = Finding::new("key-ignored", message).remedy(KEY_IGNORED_REMEDY);
        self.problems.push(problem);
    }

    /// Adds the results of shadow mode, and the problems that they show.
    pub(crate) fn add_shadow(&mut self, stats: ShadowStats) {
        self.requests = Some(Requests::in_shadow_mode(&stats));

        // `accepted_repeats` counts repeated requests that the upstream received and did not
        // refuse.
        if stats.accepted_repeats > 0 {
            let message = format!(
                "{} repeated an earlier one and reached the API",
                requests(stats.accepted_repeats)
            );
            let remedy = "check the API for duplicates, and set mode = 'enforce' \
                 (docs/guides/shadow-rollout.md)";
            let problem = Finding::new("shadow-duplicates", message).remedy(remedy);
            self.problems.push(problem);
        }

        self.shadow = Some(stats);
    }
}

/// Formats a count as `1 request` or `2 requests`.
pub(crate) fn requests(count: u64) -> String {
    let noun = if count == 1 { "request" } else { "requests" };
    format!("{count} {noun}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn third_ignored_key_is_a_problem() {
        let mut headers = Examples::default();
        headers.add("x-idempotency-key");
        let mut report = RouteReport::default();

        report.add_ignored_keys(2, &headers);
        assert!(report.problems.is_empty());

        report.add_ignored_keys(3, &headers);
        assert_eq!(report.problems[0].kind, "key-ignored");
        assert!(report.problems[0].message.ends_with("`x-idempotency-key`"));
    }
}
