//! Remembers the records that one listing of a store found, in 48 bytes each.
//!
//! `oncegate migrate` lists the source store several times. It compares the listings to find
//! records that were added, changed or lost in between.

use std::hash::{DefaultHasher, Hasher};

use oncegate_core::idempotency::{
    RecordId,
    record::codec::{self, SUMMARY_LEN},
};

use crate::{runtime::boot_time::BootTime, store::backend::Row};

/// How much earlier than calculated a record may expire, because the store has its own clock.
const EXPIRY_TOLERANCE_MS: u64 = 2000;

/// The expiry time of a record whose absence is never explained by expiry.
const NEVER: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    id: RecordId,
    /// A hash of its first bytes, which include its state and its token.
    digest: u64,
    /// The earliest time at which it can expire, in milliseconds since boot.
    expires_at: u64,
}

impl Entry {
    /// Describes a `row` that was read after `requested_at`. It expires once `row.idle`, the time
    /// since its last write, reaches its retention.
    pub(super) fn new(id: &RecordId, row: &Row, requested_at: BootTime) -> Self {
        let summary_len = row.bytes.len().min(SUMMARY_LEN);
        let mut hasher = DefaultHasher::new();
        hasher.write(&row.bytes[..summary_len]);

        let expires_at = match (codec::decode_header(id, &row.bytes), row.idle) {
            (Ok(header), Ok(idle)) => {
                let time_to_live = codec::millis(header.retention.saturating_sub(idle));
                (requested_at.as_millis() + time_to_live).saturating_sub(EXPIRY_TOLERANCE_MS)
            }
            // The expiry of an unreadable record is not known, so it never explains an absence.
            (Err(_), _) | (_, Err(_)) => NEVER,
        };

        Self {
            id: *id,
            digest: hasher.finish(),
            expires_at,
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Difference {
    #[error("the record {0} is new")]
    New(RecordId),
    #[error("the record {0} has changed")]
    Changed(RecordId),
}

/// The records of one listing, sorted by ID and digest.
#[derive(Default)]
pub(super) struct Inventory {
    entries: Vec<Entry>,
    /// When the listing was complete, in milliseconds since boot.
    finished_at: u64,
}

impl Inventory {
    /// Creates the inventory of a listing that has just ended.
    pub(super) fn new(mut entries: Vec<Entry>) -> Self {
        entries.sort_unstable();
        Self {
            entries,
            finished_at: BootTime::now().as_millis(),
        }
    }

    /// Returns the records that are missing from `later`, although they cannot have expired.
    pub(super) fn gone_from(&self, later: &Self) -> Vec<RecordId> {
        self.entries
            .iter()
            .filter(|entry| entry.expires_at > later.finished_at)
            .filter(|entry| !later.has_id(&entry.id))
            .map(|entry| entry.id)
            .collect()
    }

    pub(super) fn first_difference_in(&self, later: &Self) -> Option<Difference> {
        let entry = later.entries.iter().find(|entry| !self.has_same(entry))?;
        if self.has_id(&entry.id) {
            Some(Difference::Changed(entry.id))
        } else {
            Some(Difference::New(entry.id))
        }
    }

    fn has_id(&self, id: &RecordId) -> bool {
        let position = self.entries.binary_search_by_key(id, |entry| entry.id);
        position.is_ok()
    }

    /// Returns whether an entry has the ID and digest of `other`. A listing can contain a record
    /// more than once, so the search is not by ID alone.
    fn has_same(&self, other: &Entry) -> bool {
        let key = |entry: &Entry| (entry.id, entry.digest);
        self.entries.binary_search_by_key(&key(other), key).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use oncegate_core::idempotency::{State, samples};

    use super::*;

    fn id(number: u8) -> RecordId {
        RecordId([number; 32])
    }

    /// Returns the entry of record `number`, a claim with `token` that expires in `seconds`.
    fn entry(number: u8, token: u8, seconds: u64) -> Entry {
        let record = samples::claim(token, &samples::policy()).record(State::Claimed);
        let bytes = codec::encode(&id(number), &record);
        let row = Row {
            length: bytes.len(),
            bytes: bytes.into(),
            idle: Ok(record.retention - Duration::from_secs(seconds)),
        };
        Entry::new(&id(number), &row, BootTime::now())
    }

    #[test]
    fn missing_record_is_gone_unless_it_may_have_expired() {
        // Records 2 and 3 are missing later, but record 2 had only one second left.
        let earlier = Inventory::new(vec![entry(3, 1, 600), entry(2, 1, 1), entry(1, 1, 600)]);
        let later = Inventory::new(vec![entry(1, 2, 600)]);
        assert_eq!(earlier.gone_from(&later), [id(3)]);
    }

    #[test]
    fn new_and_changed_records_differ_but_older_or_repeated_ones_do_not() {
        let earlier = Inventory::new(vec![entry(2, 1, 600), entry(1, 1, 600)]);

        // The columns are the entries of a later listing, and the difference that they show.
        for (later, expected) in [
            (vec![entry(1, 1, 500), entry(1, 1, 400)], None),
            (vec![entry(2, 2, 600)], Some(Difference::Changed(id(2)))),
            (vec![entry(3, 1, 600)], Some(Difference::New(id(3)))),
        ] {
            let later = Inventory::new(later);
            assert_eq!(earlier.first_difference_in(&later), expected);
        }
    }
}
