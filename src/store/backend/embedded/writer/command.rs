//! What callers send to the writer thread.

use std::time::Instant;

use bytes::Bytes;
use oncegate_core::idempotency::{ClaimToken, RecordId, protocol::swap::Predicate};
use tokio::sync::oneshot;

use super::Writer;
use crate::store::{
    StoreError,
    backend::{Change, When, Written, tombstones::Tombstones},
};

/// The channel for one reply. Sending fails only if the caller has timed out or was cancelled, so
/// the writer ignores that error.
pub(super) type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;
pub(crate) type ReplyReceiver<T> = oneshot::Receiver<Result<T, StoreError>>;

/// Whether a write starts an execution. Only such a write is rejected for lack of time or space, so
/// that running executions can still store their outcomes.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    /// A claim or takeover. It is rejected if it is still queued at its `deadline`, which is
    /// shortly before its caller times out. The caller thus learns that it was not written.
    Claim { deadline: Instant },
    /// Any other write.
    Other,
}

/// A [`When`], the precondition of a write, that owns its data.
enum OwnedWhen {
    Matches(Predicate),
    HasHead(Vec<u8>),
}

/// The arguments of [`Backend::write`](crate::store::Backend::write), owned so that they can be
/// queued.
pub(crate) struct WriteRequest {
    pub(super) id: RecordId,
    when: OwnedWhen,
    /// The encoded record, or `None` to delete the row.
    pub(super) row: Option<Bytes>,
    /// The token that gets a tombstone, so that the former holder of the ended claim cannot
    /// recreate it.
    pub(super) tombstone: Option<ClaimToken>,
    pub(super) purpose: Purpose,
    pub(super) reply_to: ReplySender<Written>,
}

impl WriteRequest {
    pub(crate) fn new(
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
        purpose: Purpose,
        reply_to: ReplySender<Written>,
    ) -> Self {
        let owned_when = match when {
            When::Matches(predicate) => OwnedWhen::Matches(*predicate),
            When::HasHead(head) => OwnedWhen::HasHead(head.to_vec()),
        };

        Self {
            id: *id,
            when: owned_when,
            row: change.row.as_ref().map(|row| row.bytes.clone()),
            tombstone: Tombstones::token_for(when, change),
            purpose,
            reply_to,
        }
    }

    pub(super) fn when(&self) -> When<'_> {
        match &self.when {
            OwnedWhen::Matches(predicate) => When::Matches(predicate),
            OwnedWhen::HasHead(head) => When::HasHead(head),
        }
    }
}

/// An operation for the writer thread.
pub(in crate::store::backend::embedded) enum Command {
    /// A conditional write of a record. If it is applied, it is committed with its batch.
    Write(Box<WriteRequest>),
    /// Any other operation, such as [`Writer::read`]. It does not wait for the batch, and sends its
    /// own reply.
    Immediate(Box<dyn FnOnce(&mut Writer) + Send>),
}
