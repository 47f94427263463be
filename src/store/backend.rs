//! The [`Backend`] trait: what a database must provide to hold records.
//!
//! A backend moves opaque bytes and evaluates one predicate. [`Store`](super::Store) does the rest:
//! it chooses the predicate, encodes, encrypts, charges the memory budget, retries, records metrics
//! and suspends claims. `tests/shared/conformance` checks the contract.

pub(crate) mod embedded;
#[cfg(any(test, feature = "failpoints"))]
pub(super) mod failpoints;
pub(crate) mod finding;
pub(crate) mod listing;
pub(crate) mod memory;
pub(super) mod postgres;
pub(crate) mod redis;
pub(crate) mod status;
mod tombstones;

use std::{collections::HashMap, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::try_join_all;
use oncegate_core::idempotency::{
    ClaimToken, Record, RecordId, WriteKind,
    protocol::swap::Predicate,
    record::codec::{self, DecodeError},
};

use self::{
    listing::{Cursor, IndexProgress, Page},
    status::{InstanceId, StatusRead},
    tombstones::Tombstones,
};
use super::{
    checks::{health::Health, suspension::SuspendReason},
    error::StoreError,
};

/// The maximum length of a row's *head*: its first bytes, which a backend returns unless it is
/// asked for more.
pub(crate) const HEAD_LEN: usize = 16 << 10;
const _: () = assert!(codec::SUMMARY_LEN <= HEAD_LEN);

/// An encoded record as a backend holds it, or its head. The response is at the end of a row, and a
/// head has everything before the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The whole row, or its head. A backend may cut a head off anywhere from
    /// [`codec::SUMMARY_LEN`] to [`HEAD_LEN`] bytes, but always at the same place for the same row.
    pub bytes: Bytes,
    /// The length of the whole row in bytes.
    pub length: usize,
    /// The time since the last write, or why the backend cannot tell.
    pub idle: Result<Duration, DecodeError>,
}

impl Row {
    /// Returns whether `bytes` holds the whole row.
    pub fn is_whole(&self) -> bool {
        self.bytes.len() == self.length
    }

    /// Returns whether a row from [`Backend::scan`] is too short to have been cut off.
    pub(super) fn is_whole_in_scan(&self) -> bool {
        self.bytes.len() < codec::SUMMARY_LEN
    }
}

/// How much of a row to read.
#[derive(Clone, Copy, Debug)]
pub enum Part<'a> {
    /// The head, which for a small row is all of it.
    Head,
    /// The whole row, given its head from an earlier call. If the row has been replaced since, any
    /// part of the new one may be returned, so the caller must check the result.
    Full(&'a Row),
}

/// The result of [`Backend::write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// The change was applied, and there was no row before.
    Created,
    /// The change was applied to an existing row.
    Changed,
    /// Nothing was changed. Holds the head of the current row.
    Conflict(Option<Row>),
}

/// The precondition of [`Backend::write`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When<'a> {
    /// The predicate holds for the row, or for its absence.
    ///
    /// A predicate reads only the [fixed-size fields](codec::decode_header) that start a row. If
    /// they are invalid, the backend refuses the write, unless it can still tell that the row has
    /// the predicate's token. In that case it may accept or refuse it.
    Matches(&'a Predicate),
    /// The row exists, and [`Part::Head`] would return these bytes. Used only to delete an
    /// unreadable row.
    HasHead(&'a [u8]),
}

impl When<'_> {
    /// Returns the result that a write to the row `current` would have, for a backend that
    /// evaluates the precondition in this process. The backend must keep `current` from changing
    /// until it has written.
    ///
    /// A *tombstone* is the token of a claim that someone other than its holder has ended. A holder
    /// that finds its row absent may recreate it, because the store may have lost it. With a
    /// tombstone, it may do so only to store a response.
    fn evaluate(self, id: &RecordId, current: Option<Row>, tombstones: &Tombstones) -> Written {
        if !self.holds(id, current.as_ref(), tombstones) {
            return Written::Conflict(current);
        }

        match current {
            Some(_) => Written::Changed,
            None => Written::Created,
        }
    }

    fn holds(self, id: &RecordId, current: Option<&Row>, tombstones: &Tombstones) -> bool {
        match (self, current) {
            (Self::Matches(predicate), None) => {
                predicate.matches_absent(|token| tombstones.contains(id, token))
            }
            (Self::Matches(predicate), Some(row)) => {
                // An unreadable row matches nothing.
                let Ok(header) = codec::decode_header(id, &row.bytes) else {
                    return false;
                };
                let Ok(idle) = row.idle else {
                    return false;
                };
                predicate.matches_record(&header, idle)
            }
            (Self::HasHead(_), None) => false,
            (Self::HasHead(head), Some(row)) => row.bytes == head,
        }
    }

    /// Returns the token that an existing row must have.
    pub fn token(self) -> Option<ClaimToken> {
        match self {
            Self::Matches(predicate) => predicate.token,
            Self::HasHead(_) => None,
        }
    }
}

/// The effect of [`Backend::write`].
#[derive(Clone, Debug)]
pub struct Change<'a> {
    /// The purpose of the write. Depending on it, the backend has three duties:
    ///
    /// - [`WriteKind::starts_execution`]: if the backend finds after writing that it has lost rows,
    ///   it returns [`StoreError::UnsafeClaim`], because the key may have been used before.
    /// - [`WriteKind::needs_replication`]: the backend returns only once its replicas have the
    ///   write. That includes a conflict with a row that has the new row's token: an earlier
    ///   attempt wrote that row, so the conflict counts as a success.
    /// - [`WriteKind::leaves_tombstone`]: the backend stores a tombstone for [`When::token`],
    ///   atomically with the write.
    pub kind: WriteKind,
    /// The row to store, which restarts its lease and retention. `None` deletes the row.
    pub row: Option<NewRow<'a>>,
}

/// A row to store.
#[derive(Clone, Debug)]
pub struct NewRow<'a> {
    /// The record, from which a backend can fill columns such as the state and the expiry. It is
    /// not encrypted, so its response and request details must not be stored.
    pub record: &'a Record,
    /// The encoded record. A backend that keeps these bytes after the write must copy them: `Store`
    /// limits the large writes in progress, and counts one until all clones of its bytes are
    /// dropped.
    pub bytes: Bytes,
}

/// Which rows to scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// Every row.
    All,
    /// The *unresolved* rows, which are claimed or unknown, in ID order. The cursor is a
    /// [`Cursor::After`].
    ///
    /// The backend keeps an *index* of these rows, so that the work does not depend on the number
    /// of completed ones. The index may miss rows, because no decision about a request reads it.
    Unresolved,
}

/// The result of [`Backend::scan`].
pub type RowPage = Page<(RecordId, Row)>;

/// The result of [`Backend::read_mark_copy`].
#[derive(Debug)]
pub enum MarkCopy {
    /// A node has this copy of settings that mark the store as moved.
    Found(Bytes),
    /// Some nodes replied, and none of them has a copy.
    Absent,
    /// No node replied, or the backend keeps no copies.
    Unavailable,
}

/// Linearizable storage of rows with expiry, timed by the backend's own clock. A row is absent from
/// the moment that its retention ends.
///
/// Each operation makes one attempt, and each of its round trips ends within `store.timeout`, or a
/// multiple of it for a large record. Dropping a future leaves the result unknown, as with
/// [`StoreError::Indeterminate`].
///
/// Only [`StoreError::Unreachable`] can lead to `store_down = "bypass"`. A server that replies,
/// even to refuse a login, is not unreachable.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Atomically applies `change` if `when` holds. Otherwise returns the head of the current row.
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError>;

    /// Returns the row, if there is one.
    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError>;

    /// Returns the heads of those of `ids` that have a row. They are read at once, so `ids` must
    /// be few.
    async fn read_heads(&self, ids: &[RecordId]) -> Result<HashMap<RecordId, Row>, StoreError> {
        let heads = try_join_all(ids.iter().map(|id| self.read(id, Part::Head))).await?;
        let found = ids.iter().zip(heads);
        Ok(found.filter_map(|(id, head)| Some((*id, head?))).collect())
    }

    /// Returns a page of up to `limit` rows (at least 1), or `None` if the cursor is not from this
    /// backend. The work per call is bounded regardless of the number of rows.
    ///
    /// A listing shows no responses, so each row may be cut off after [`codec::SUMMARY_LEN`] bytes,
    /// and [`Row::length`] is then ignored.
    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError>;

    /// Atomically stores `new`, provided that the stored ID settings equal `expected`, where `None`
    /// expects that there are none. If `new` is `None`, this only reads, and ignores `expected`.
    ///
    /// Returns the settings that are stored afterwards, or `None` if there are none. The value is
    /// opaque and never expires.
    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError>;

    /// Looks for the mark of a moved store without reading the settings. A sharded backend copies
    /// marked settings to every shard before [`Self::swap_settings`] returns.
    async fn read_mark_copy(&self) -> MarkCopy {
        MarkCopy::Unavailable
    }

    /// Removes those copies, unless the settings are marked.
    async fn remove_mark_copies(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Like [`Self::swap_settings`], but writes even if the session is read-only by default. A
    /// migration needs its mark all the same, because the sessions of instances may be writable.
    async fn swap_settings_read_write(
        &self,
        expected: Option<&[u8]>,
        new: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        self.swap_settings(expected, Some(new)).await
    }

    /// Stores the [`status`] of an instance, even if the store is full. A backend that only one
    /// instance can open needs no statuses.
    async fn write_status(&self, _id: &InstanceId, _status: &[u8]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Removes the status of an instance, if it has one.
    async fn remove_status(&self, _id: &InstanceId) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the statuses that have not expired, up to the limit that [`status`] sets.
    async fn read_statuses(&self) -> StatusRead {
        Ok(Vec::new())
    }

    /// Looks for data loss and low capacity. Called about once per second by a running proxy, and
    /// never by the `oncegate doctor` command.
    async fn health(&self) -> Result<Health, StoreError>;

    /// Checks that the backend is reachable and accepts writes. Used for readiness.
    async fn ping(&self) -> Result<(), StoreError> {
        self.health().await.map(drop)
    }

    /// Returns, without I/O, whether the backend itself refuses some claims for `reason`, as it
    /// does in a quarantine.
    fn is_suspended_for(&self, _reason: SuspendReason) -> bool {
        false
    }

    /// Returns, without I/O, each known way in which the store can lose records. The log has a
    /// warning about each of them too.
    fn durability_risks(&self) -> Vec<String> {
        Vec::new()
    }

    /// Does a bounded amount of work to complete the index of unresolved rows.
    ///
    /// A backend whose index is always complete does not need to implement this.
    async fn rebuild_index(&self) -> Result<IndexProgress, StoreError> {
        Ok(IndexProgress::Idle)
    }

    /// Marks the index as incomplete, so that [`Self::rebuild_index`] starts over, and returns
    /// `Rebuilding`.
    ///
    /// A backend whose index is always complete does not need to implement this.
    async fn invalidate_index(&self) -> Result<IndexProgress, StoreError> {
        Ok(IndexProgress::Idle)
    }
}
