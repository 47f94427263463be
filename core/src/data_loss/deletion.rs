//! Tells a record that was deleted deliberately from one that Redis has lost.
//!
//! An instance remembers its [recent claims](super::recent_claims), and expects their records to
//! exist. If one is missing, it suspects data loss. But an operator may have deleted the record.
//! Such a deletion therefore leaves evidence in one of two Redis keys, which the Redis backend
//! reads into a [`Deletion`].
//!
//! # Tombstones
//!
//! A record's *tombstone* lists the tokens of its claims that were ended by someone other than
//! their holder. It expires when the deleted record would have expired. By then, no instance
//! expects to find the record.
//!
//! # Purge markers
//!
//! A *purge* is an operator's bulk deletion of completed records. A tombstone for each of them
//! would use much of the memory that the purge frees. Instead, each partition has one *purge
//! marker*, which is rewritten just before each of these deletions. Its remaining TTL shows when
//! that last happened.
//!
//! The marker does not name the purged records, but it can rule out a rollback, such as a failover
//! to a lagging replica:
//!
//! 1. A rollback loses all writes after some moment, and keeps all writes before it.
//! 2. If it had lost the write of a record, it would also have lost every later write of the
//!    marker.
//! 3. So if the marker is newer than a missing record, no rollback has removed that record. It is
//!    assumed to have been purged.

use std::time::Duration;

/// The TTL with which a purge marker is written.
///
/// Once the marker has expired, a purged record looks like a lost one. An instance therefore stops
/// expecting a record to exist at most this long after it has claimed it. See
/// [`RecentClaims::add`](super::recent_claims::RecentClaims::add).
pub const PURGE_MARKER_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The evidence that a missing record was deleted deliberately. The default is no evidence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    /// Whether the record has a tombstone.
    pub has_tombstone: bool,
    /// The time since the last purge in the record's partition, if there was one.
    pub since_purge: Option<Duration>,
}

impl Deletion {
    /// Returns whether a deletion explains why the record is missing.
    ///
    /// `max_completed_age` says how long ago the record was completed, at most. A caller that does
    /// not know passes the age of the claim, because a completion follows its claim. `None` means
    /// that the record was not completed.
    ///
    /// A purge deletes only completed records, so it explains nothing if it came before the
    /// completion. For example, if the record was completed at most 10 seconds ago, a purge 9
    /// seconds ago may have deleted it, but a purge 11 seconds ago cannot have.
    #[must_use]
    pub fn explains(self, max_completed_age: Option<Duration>) -> bool {
        if self.has_tombstone {
            return true;
        }

        match (self.since_purge, max_completed_age) {
            (Some(since_purge), Some(max_completed_age)) => since_purge <= max_completed_age,
            (None, _) | (_, None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_explains_any_missing_record() {
        let deletion = Deletion {
            has_tombstone: true,
            since_purge: None,
        };

        assert!(deletion.explains(None));
        assert!(deletion.explains(Some(Duration::ZERO)));
    }

    #[test]
    fn purge_explains_only_a_record_that_may_have_been_completed_before_it() {
        for (secs_since_purge, max_completed_secs, expected) in [
            (Some(9), Some(10), true),
            (Some(10), Some(10), true),
            (Some(11), Some(10), false),
            (Some(0), None, false),
            (None, Some(10), false),
            (None, None, false),
        ] {
            let deletion = Deletion {
                has_tombstone: false,
                since_purge: secs_since_purge.map(Duration::from_secs),
            };

            let is_explained = deletion.explains(max_completed_secs.map(Duration::from_secs));

            assert_eq!(
                is_explained, expected,
                "{deletion:?}, {max_completed_secs:?}"
            );
        }
    }

    /// Instances of all versions derive the marker's age from its TTL.
    #[test]
    fn purge_marker_ttl_is_stable() {
        let thirty_days_in_secs = 2_592_000;

        assert_eq!(PURGE_MARKER_TTL.as_secs(), thirty_days_in_secs);
    }
}
