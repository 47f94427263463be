//! Tells a record that was deleted deliberately from one that Redis has lost.
//!
//! An instance remembers its [recent claims](super::recent_claims), and expects their records to
//! exist. If one is missing, it suspects data loss. But an operator may have deleted the record.
//! Such a deletion therefore leaves evidence in Redis, either a tombstone or a purge marker. The
//! Redis backend reads both into a [`Deletion`].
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

/// Whether a missing record may have been completed, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completed {
    /// The record was not completed.
    Never,
    /// If the record was completed, that was at most this long ago.
    Within(Duration),
}

impl Deletion {
    /// Returns whether a deletion explains why the record is missing.
    ///
    /// A tombstone always does. A purge deletes only completed records, so it explains nothing if
    /// it came before the completion. For example, if the record was completed at most 10 seconds
    /// ago, a purge 9 seconds ago may have deleted it, but a purge 11 seconds ago cannot have.
    #[must_use]
    pub fn explains(self, completed: Completed) -> bool {
        if self.has_tombstone {
            return true;
        }

        match (self.since_purge, completed) {
            (Some(since_purge), Completed::Within(max_age)) => since_purge <= max_age,
            (None, _) | (_, Completed::Never) => false,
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

        assert!(deletion.explains(Completed::Never));
        assert!(deletion.explains(Completed::Within(Duration::ZERO)));
    }

    #[test]
    fn purge_explains_only_a_record_that_may_have_been_completed_before_it() {
        let within_ten_secs = Completed::Within(Duration::from_secs(10));

        for (secs_since_purge, completed, expected) in [
            (Some(9), within_ten_secs, true),
            (Some(10), within_ten_secs, true),
            (Some(11), within_ten_secs, false),
            (Some(0), Completed::Never, false),
            (None, within_ten_secs, false),
            (None, Completed::Never, false),
        ] {
            let deletion = Deletion {
                has_tombstone: false,
                since_purge: secs_since_purge.map(Duration::from_secs),
            };

            let is_explained = deletion.explains(completed);

            assert_eq!(is_explained, expected, "{deletion:?}, {completed:?}");
        }
    }

    /// Instances of all versions derive the marker's age from its TTL.
    #[test]
    fn purge_marker_ttl_is_stable() {
        let thirty_days_in_secs = 2_592_000;

        assert_eq!(PURGE_MARKER_TTL.as_secs(), thirty_days_in_secs);
    }
}
