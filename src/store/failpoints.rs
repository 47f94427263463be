//! A store wrapper that adds failpoints around each swap and injects deliberate defects.
//!
//! Compiled only for unit tests and with the `failpoints` feature.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{Cursor, Health, IndexPage, IndexProgress, Page, Store, StoreError, StoreFuture};
use crate::{
    failpoint::{self, Defect, Operation, Point, Stage},
    idempotency::{ClaimToken, Expect, Record, RecordId, State, StoredRecord, SwapResult, UnknownReason, Write},
};

/// How long the `ResponseBeforeRecord` defect delays storing a response. Long enough for the client to receive the
/// response and retry.
const COMPLETION_DELAY: Duration = Duration::from_secs(10);

struct FailpointStore {
    inner: Arc<dyn Store>,
}

/// Wraps `store` with failpoints.
pub(super) fn wrap(store: Arc<dyn Store>) -> Arc<dyn Store> {
    Arc::new(FailpointStore { inner: store })
}

impl Store for FailpointStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        Box::pin(async move {
            let operation = operation(expect, write);
            failpoint::hit(Point::Store(operation, Stage::Before));
            let result = self.swap_with_defects(id, expect, write).await;
            failpoint::hit(Point::Store(operation, Stage::Sent));
            if let Ok(SwapResult::Applied | SwapResult::Recreated) = result {
                failpoint::hit(Point::Store(operation, Stage::After));
            }
            result
        })
    }

    fn purge<'a>(&'a self, id: &'a RecordId, token: ClaimToken) -> StoreFuture<'a, bool> {
        self.inner.purge(id, token)
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        self.inner.read(id)
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.inner.swap_settings(expected, new)
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        self.inner.health()
    }

    fn is_sharded(&self) -> bool {
        self.inner.is_sharded()
    }

    fn data_loss_count(&self) -> u64 {
        self.inner.data_loss_count()
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        self.inner.list(from, limit)
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        self.inner.list_unresolved(after, limit)
    }

    fn maintain_index(&self) -> StoreFuture<'_, IndexProgress> {
        self.inner.maintain_index()
    }

    fn invalidate_index(&self) -> StoreFuture<'_, bool> {
        self.inner.invalidate_index()
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        self.inner.ping()
    }
}

impl FailpointStore {
    /// Forwards the swap, altered by any enabled defect.
    async fn swap_with_defects(&self, id: &RecordId, expect: Expect, write: &Write) -> Result<SwapResult, StoreError> {
        match (expect, write) {
            (_, Write::Claim(record)) if failpoint::is_injected(Defect::TtlIsLease) => {
                let record = Record { retention: record.lease, ..record.clone() };
                self.inner.swap(id, expect, &Write::Claim(record)).await
            }
            (_, Write::Renew(record)) if failpoint::is_injected(Defect::TtlIsLease) => {
                let record = Record { retention: record.lease, ..record.clone() };
                self.inner.swap(id, expect, &Write::Renew(record)).await
            }
            (Expect::HeldBy(_), Write::MarkUnknown(record))
                if failpoint::is_injected(Defect::ReleaseOnTimeout)
                    && matches!(record.state, State::Unknown { reason: UnknownReason::UpstreamTimeout, .. }) =>
            {
                self.inner.swap(id, expect, &Write::Delete).await
            }
            (Expect::HeldBy(token), Write::Complete(record)) if failpoint::is_injected(Defect::UnfencedCompletion) => {
                if let Some(stored) = self.inner.read(id).await?
                    && stored.record.token != token
                {
                    // Replace the other holder's claim, as a store that ignored claim tokens would.
                    self.inner.swap(id, Expect::AnyState(stored.record.token), &Write::Delete).await?;
                    let claimed = Record { state: State::Claimed, ..record.clone() };
                    self.inner.swap(id, Expect::Absent, &Write::Claim(claimed)).await?;
                }
                self.inner.swap(id, expect, write).await
            }
            (Expect::HeldBy(_), Write::Complete(_)) if failpoint::is_injected(Defect::ResponseBeforeRecord) => {
                let (inner, id, write) = (Arc::clone(&self.inner), *id, write.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(COMPLETION_DELAY).await;
                    drop(inner.swap(&id, expect, &write).await);
                });
                Ok(SwapResult::Applied)
            }
            (expect, write) => self.inner.swap(id, expect, write).await,
        }
    }
}

fn operation(expect: Expect, write: &Write) -> Operation {
    match (expect, write) {
        (Expect::OutcomeUnknown(_) | Expect::UnknownFor(..), Write::Claim(_)) => Operation::Takeover,
        (Expect::Absent | Expect::HeldBy(_) | Expect::AnyState(_) | Expect::Unreadable, Write::Claim(_)) => {
            Operation::Claim
        }
        (_, Write::Renew(_)) => Operation::Renewal,
        (Expect::OutcomeUnknown(_) | Expect::UnknownFor(..), Write::Complete(_) | Write::Delete)
        | (Expect::AnyState(_) | Expect::Unreadable, Write::Delete) => Operation::Resolution,
        (Expect::Absent | Expect::HeldBy(_) | Expect::AnyState(_) | Expect::Unreadable, Write::Complete(_)) => {
            Operation::Completion
        }
        (Expect::OutcomeUnknown(_) | Expect::UnknownFor(..), Write::MarkUnknown(_)) => Operation::MarkExpired,
        (Expect::Absent | Expect::HeldBy(_) | Expect::AnyState(_) | Expect::Unreadable, Write::MarkUnknown(_)) => {
            Operation::MarkUnknown
        }
        (Expect::Absent | Expect::HeldBy(_), Write::Delete) => Operation::Release,
        (_, Write::Restore(_)) => Operation::Restore,
    }
}
