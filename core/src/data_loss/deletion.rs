//! Tells a record that was deleted deliberately from one that was lost. Two kinds of key are the
//! evidence.
//!
//! A *tombstone* lists the tokens of a record's claims that were ended by someone other than their
//! holder. It lasts as long as the record would have, which is longer than any instance expects to
//! find that record.
//!
//! A tombstone for each purged record would use much of the memory that the purge frees. Instead,
//! each deletion rewrites the partition's *purge marker*, whose TTL shows when that happened. Redis
//! loses writes from the newest to the oldest, so a marker that is newer than a missing record
//! shows that no rollback removed the record.

use std::time::Duration;

/// The TTL of a purge marker, and therefore the longest time for which an instance may track a
/// claim.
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
    /// Only a completed record can be purged. `completed_for` is the longest time for which this
    /// one may have been completed, or `None` if it has not been.
    #[must_use]
    pub fn explains(self, completed_for: Option<Duration>) -> bool {
        if self.has_tombstone {
            return true;
        }

        match (self.since_purge, completed_for) {
            (Some(since_purge), Some(completed_for)) => since_purge <= completed_for,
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
        for (secs_since_purge, secs_completed, expected) in [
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

            let is_explained = deletion.explains(secs_completed.map(Duration::from_secs));

            assert_eq!(is_explained, expected, "{deletion:?}, {secs_completed:?}");
        }
    }

    /// Instances of all versions derive the marker's age from its TTL.
    #[test]
    fn purge_marker_ttl_is_stable() {
        assert_eq!(PURGE_MARKER_TTL.as_secs(), 2_592_000);
    }
}
