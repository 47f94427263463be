//! The two Redis keys that keep a deliberate deletion from being taken for data loss.
//!
//! If a record that an instance has recently claimed is missing, it suspects that Redis has lost
//! data. An operator's deletion therefore leaves one of these as evidence:
//!
//! - A record's *tombstone* lists the tokens of claims that someone other than their holder ended.
//! - A partition's *purge marker* shows when one of its records was last *purged*, that is, removed
//!   by a bulk deletion. The marker is empty, and its remaining TTL gives its age.
//!
//! [`oncegate_core::data_loss::deletion`] decides whether the evidence explains a missing record.

use std::time::Duration;

use oncegate_core::{
    data_loss::deletion::{Deletion, PURGE_MARKER_TTL},
    idempotency::record::codec,
};
use redis::pipe;

use super::{PTTL_MISSING, RecordKey};
use crate::store::{
    StoreError,
    backend::redis::{router::CommandSender, scripts},
};

impl RecordKey<'_> {
    /// Creates a tombstone with `token`, unless the record has one.
    ///
    /// The script that writes a record normally creates the tombstone too. This covers the other
    /// cases: the partition is moving to another node, or the record is unreadable.
    pub(super) async fn ensure_tombstone(&self, token: &[u8]) {
        // An instance stops expecting a record at most `PURGE_MARKER_TTL` after claiming it, so the
        // tombstone is not needed for longer either.
        let arguments = (token, "NX", "PX", codec::millis(PURGE_MARKER_TTL));
        // At worst, a failure makes the deletion look like data loss.
        let _ = scripts::allow_oom(self.sender(), "SET", &self.tombstone_key(), arguments).await;
    }

    /// Resets the age of the purge marker. Call this before the purge deletes the record, so that
    /// the record is never missing without evidence. It works even if Redis is out of memory (OOM).
    pub(crate) async fn mark_purge(&self) -> Result<(), StoreError> {
        let arguments = ("", "PX", codec::millis(PURGE_MARKER_TTL));
        scripts::allow_oom(self.sender(), "SET", &self.purge_marker_key(), arguments).await
    }

    pub(crate) async fn read_deletion(
        &self,
        sender: CommandSender<'_>,
    ) -> Result<Deletion, StoreError> {
        let mut commands = pipe();
        commands
            .pttl(self.tombstone_key())
            .pttl(self.purge_marker_key());

        let (tombstone_pttl, marker_pttl) = sender.query(&commands).await?;
        Ok(parse_deletion(tombstone_pttl, marker_pttl))
    }

    pub(super) fn tombstone_key(&self) -> String {
        format!("{}:tombstone", self.name)
    }

    fn purge_marker_key(&self) -> String {
        self.partition.key("purged")
    }
}

/// Parses the `PTTL` of a record's tombstone and of its partition's purge marker. Each is the
/// remaining TTL in milliseconds, or negative if the key is missing or never expires.
fn parse_deletion(tombstone_pttl: i64, marker_pttl: i64) -> Deletion {
    let since_purge = u64::try_from(marker_pttl).ok().map(|remaining_ms| {
        // Redis rounds to milliseconds, so the marker may be up to 1 ms newer than it seems.
        let remaining = Duration::from_millis(remaining_ms + 1);
        PURGE_MARKER_TTL.saturating_sub(remaining)
    });

    Deletion {
        has_tombstone: tombstone_pttl != PTTL_MISSING,
        since_purge,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `PTTL` of a key that never expires.
    const PTTL_NO_EXPIRY: i64 = -1;

    #[test]
    fn tombstone_counts_with_or_without_a_ttl() {
        for (pttl, expected) in [
            (PTTL_MISSING, false),
            (PTTL_NO_EXPIRY, true),
            (0, true),
            (1, true),
        ] {
            let deletion = parse_deletion(pttl, PTTL_MISSING);

            assert_eq!(deletion.has_tombstone, expected, "{pttl}");
        }
    }

    #[test]
    fn ttl_of_the_purge_marker_gives_its_age() {
        let full_ttl = i64::try_from(PURGE_MARKER_TTL.as_millis()).unwrap();

        for (pttl, age_ms) in [
            (PTTL_MISSING, None),
            (PTTL_NO_EXPIRY, None),
            // One millisecond is subtracted to allow for rounding in Redis.
            (full_ttl - 1000, Some(999)),
            (full_ttl, Some(0)),
            (i64::MAX, Some(0)),
        ] {
            let deletion = parse_deletion(PTTL_MISSING, pttl);

            assert_eq!(
                deletion.since_purge,
                age_ms.map(Duration::from_millis),
                "{pttl}"
            );
        }
    }
}
