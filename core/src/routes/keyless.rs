//! Routes for the clients of an endpoint that send no idempotency key.
//!
//! A *keyless route* has a condition such as `!header:Idempotency-Key`, and `request-hash` as its
//! only key source. Its `when` puts it ahead of the other routes for its path. Validation therefore
//! ensures that only one route of another kind is [behind it](super::Overlaps::behind) for each
//! method, and that it takes no request which that route protects.

use super::Route;
use crate::idempotency::policy::{KeySource, condition::Test};

impl Route {
    /// Returns whether this is a keyless route: its `when` requires that a field is absent, and
    /// `request-hash` is its only key source.
    pub fn is_keyless(&self) -> bool {
        let mut when = self.matcher.expanded_when();
        when.any(|condition| condition.test == Test::Absent)
            && self.policy.key.has_only_request_hash()
    }

    /// Returns the key sources of `other` that a request of this route may have.
    ///
    /// A source is ruled out if `when` requires that one of its fields is absent. `request-hash`
    /// has no fields, so it never is.
    pub fn possible_key_sources<'r>(&self, other: &'r Self) -> Vec<&'r KeySource> {
        let is_ruled_out = |source: &KeySource| {
            let mut when = self.matcher.expanded_when();
            when.any(|one| one.test == Test::Absent && source.fields().contains(&one.field))
        };

        let sources = other.policy.key.sources.iter();
        sources.filter(|source| !is_ruled_out(source)).collect()
    }
}
