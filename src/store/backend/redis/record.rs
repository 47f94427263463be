//! The commands that read and claim one record.

mod change;
mod claim;
mod deletion;
mod read;

use std::{sync::Arc, time::Duration};

use oncegate_core::idempotency::{
    RecordId,
    record::codec::{self, DecodeError},
};

pub(super) use self::claim::ClaimReplies;
use super::{
    conn::NodeConnections,
    partition::Partition,
    router::{Route, Router},
};
use crate::store::backend::{HEAD_LEN, Row, Written};

/// The `PTTL` of a key that does not exist.
pub(super) const PTTL_MISSING: i64 = -2;

pub(super) struct RecordKey<'a> {
    router: &'a Router,
    pub(super) id: RecordId,
    pub(super) partition: &'a Partition,
    pub(super) name: String,
}

impl<'a> RecordKey<'a> {
    pub(super) fn new(router: &'a Router, id: &RecordId) -> Self {
        let partition = router.partition_of(id);
        Self {
            router,
            id: *id,
            partition,
            name: partition.record_key(id),
        }
    }

    /// Returns a route to the record, with a new `store.timeout`.
    pub(super) fn route(&self) -> Route<'a> {
        self.router.route(&self.partition.prefix)
    }
}

/// The result of a write, and the node that made it.
pub(super) struct WrittenOn {
    pub(super) written: Written,
    /// The connections to that node, whose replicas may have to acknowledge the write.
    pub(super) conns: Arc<NodeConnections>,
}

/// Builds a row from the replies to three commands, between which the record may have changed:
/// `GETRANGE` for at most the first [`HEAD_LEN`] bytes, `PTTL` and `STRLEN`.
fn to_row(id: &RecordId, head: Vec<u8>, pttl: i64, strlen: usize) -> Row {
    let idle = idle_time(id, &head, pttl);

    let length = match head.len() {
        // `STRLEN` is less than what `GETRANGE` returned, so the record was replaced or deleted
        // between them. The length of the row that `head` came from is unknown. Any length above
        // `HEAD_LEN` shows that bytes may be missing, and `read_full` then detects the change.
        HEAD_LEN if strlen < HEAD_LEN => HEAD_LEN + 1,
        HEAD_LEN => strlen,
        // A short head is the whole record.
        whole => whole,
    };

    Row {
        bytes: head.into(),
        length,
        idle,
    }
}

/// Returns the time since the last write of a record, given its head and the reply to `PTTL`.
///
/// # Errors
/// Fails if the header is invalid or the key has no TTL. oncegate always sets one, so such a value
/// is unreadable, and its request is never executed.
fn idle_time(id: &RecordId, head: &[u8], pttl: i64) -> Result<Duration, DecodeError> {
    let retention = codec::decode_header(id, head)?.retention;

    match u64::try_from(pttl) {
        Ok(remaining_ms) => Ok(retention.saturating_sub(Duration::from_millis(remaining_ms))),
        // The record was deleted just after its head was read.
        Err(_) if pttl == PTTL_MISSING => Ok(Duration::ZERO),
        Err(_) => Err(DecodeError::Corrupt("the Redis key has no expiry")),
    }
}
