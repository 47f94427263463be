//! A store wrapper that records latency and error metrics.
//!
//! It wraps the backend directly, so claims rejected by `AdmissionStore` during a suspension are not counted as store
//! operations.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{Cursor, Health, IndexPage, IndexProgress, Page, Store, StoreError, StoreFuture};
use crate::{
    idempotency::{ClaimToken, Expect, RecordId, StoredRecord, SwapResult, Write},
    telemetry::metrics::{StoreErrorKind, StoreMetrics, StoreOp},
};

struct MeteredStore {
    inner: Arc<dyn Store>,
    series: StoreMetrics,
}

/// Wraps `store` so that every operation is recorded in `series`.
pub fn metered(store: Arc<dyn Store>, series: StoreMetrics) -> Arc<dyn Store> {
    Arc::new(MeteredStore { inner: store, series })
}

impl MeteredStore {
    async fn measure<T>(&self, op: StoreOp, future: StoreFuture<'_, T>) -> Result<T, StoreError> {
        let started = Instant::now();
        let result = future.await;
        self.observe(op, started.elapsed(), result.as_ref().err());
        result
    }

    fn observe(&self, op: StoreOp, elapsed: Duration, error: Option<&StoreError>) {
        self.series.record_operation(op, elapsed, error.map(error_kind));
    }
}

impl Store for MeteredStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        let op = operation(expect, write);
        Box::pin(self.measure(op, self.inner.swap(id, expect, write)))
    }

    fn purge<'a>(&'a self, id: &'a RecordId, token: ClaimToken) -> StoreFuture<'a, bool> {
        Box::pin(self.measure(StoreOp::Release, self.inner.purge(id, token)))
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        Box::pin(self.measure(StoreOp::Get, self.inner.read(id)))
    }

    fn is_sharded(&self) -> bool {
        self.inner.is_sharded()
    }

    fn data_loss_count(&self) -> u64 {
        self.inner.data_loss_count()
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.inner.swap_settings(expected, new)
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        Box::pin(async move {
            let status = self.measure(StoreOp::Health, self.inner.health()).await;
            self.series.set_up(status.is_ok());
            status
        })
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        Box::pin(self.measure(StoreOp::List, self.inner.list(from, limit)))
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        Box::pin(self.measure(StoreOp::List, self.inner.list_unresolved(after, limit)))
    }

    fn maintain_index(&self) -> StoreFuture<'_, IndexProgress> {
        self.inner.maintain_index()
    }

    fn invalidate_index(&self) -> StoreFuture<'_, bool> {
        self.inner.invalidate_index()
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        Box::pin(self.measure(StoreOp::Ping, self.inner.ping()))
    }
}

fn operation(expect: Expect, write: &Write) -> StoreOp {
    match (expect, write) {
        (Expect::OutcomeUnknown(_) | Expect::UnknownFor(..), Write::Claim(_)) => StoreOp::Takeover,
        (Expect::Absent | Expect::HeldBy(_) | Expect::AnyState(_) | Expect::Unreadable, Write::Claim(_)) => {
            StoreOp::Claim
        }
        (_, Write::Renew(_)) => StoreOp::Renew,
        (_, Write::Complete(_)) => StoreOp::Complete,
        (_, Write::MarkUnknown(_)) => StoreOp::MarkUnknown,
        (_, Write::Delete | Write::Restore(_)) => StoreOp::Release,
    }
}

fn error_kind(error: &StoreError) -> StoreErrorKind {
    match error {
        StoreError::NotSent(_) => StoreErrorKind::NotSent,
        StoreError::Refused(_) | StoreError::Disappeared => StoreErrorKind::Refused,
        StoreError::Frozen(_) => StoreErrorKind::Frozen,
        StoreError::Suspended(_) => StoreErrorKind::Suspended,
        StoreError::Busy => StoreErrorKind::Busy,
        StoreError::Indeterminate(_) => StoreErrorKind::Indeterminate,
        StoreError::Corrupt(_) => StoreErrorKind::Corrupt,
        StoreError::MemoryLimit => StoreErrorKind::MemoryLimit,
    }
}
