//! Tests for the background check.

use std::sync::Mutex;

use super::*;
use crate::{
    idempotency::{Expect, RecordId, StoredRecord, SwapResult, Write},
    store::{Cursor, Page, StoreError, StoreFuture, memory::MemoryStore},
};

/// A store whose `health` returns a preset status, or an error if none is set.
#[derive(Default)]
struct StubStore {
    inner: MemoryStore,
    status: Mutex<Option<Health>>,
}

impl Store for StubStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        self.inner.swap(id, expect, write)
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        self.inner.read(id)
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        self.inner.list(from, limit)
    }

    fn is_sharded(&self) -> bool {
        self.inner.is_sharded()
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<bytes::Bytes>> {
        self.inner.swap_settings(expected, new)
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        let status = self.status.lock().expect("lock is not poisoned").clone();
        Box::pin(async move { status.ok_or_else(|| StoreError::NotSent("unreachable".into())) })
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        self.inner.ping()
    }
}

fn healthy() -> Health {
    Health::default()
}

struct Fixture {
    stub: Arc<StubStore>,
    store: Arc<AdmissionStore>,
}

impl Fixture {
    async fn start(first: Option<Health>) -> Self {
        let stub = Arc::new(StubStore { status: Mutex::new(first), ..StubStore::default() });
        let store = with_admission(Arc::clone(&stub) as Arc<dyn Store>).await;
        Self { stub, store }
    }

    fn set_status(&self, status: Option<Health>) {
        *self.stub.status.lock().expect("lock is not poisoned") = status;
    }

    async fn suspend_reason(&self) -> Option<SuspendReason> {
        match self.store.ping().await {
            Ok(()) => None,
            Err(StoreError::Suspended(reason)) => Some(reason),
            Err(error) => panic!("{error}"),
        }
    }
}

async fn advance_seconds(count: u64) {
    tokio::time::sleep(Duration::from_millis(count * 1000 + 100)).await;
}

#[tokio::test(start_paused = true)]
async fn claims_resume_after_the_first_check() {
    assert_eq!(Fixture::start(Some(healthy())).await.suspend_reason().await, None);
    let fixture = Fixture::start(None).await;
    assert_eq!(fixture.suspend_reason().await, Some(SuspendReason::DataUnverified));
    fixture.set_status(Some(healthy()));
    advance_seconds(1).await;
    assert_eq!(fixture.suspend_reason().await, None);
}

#[tokio::test(start_paused = true)]
async fn claims_wait_on_a_store_that_was_found_empty() {
    let fixture = Fixture::start(Some(Health { grace_period: Duration::from_secs(4), ..healthy() })).await;
    fixture.set_status(Some(healthy()));
    advance_seconds(3).await;
    assert_eq!(fixture.suspend_reason().await, Some(SuspendReason::DataUnverified));
    advance_seconds(1).await;
    assert_eq!(fixture.suspend_reason().await, None);
}

#[tokio::test(start_paused = true)]
async fn quarantine_expires_but_low_capacity_lasts_until_cleared() {
    let data_loss = DataLoss { message: "a test".to_owned(), quarantine_left: Duration::from_secs(60) };
    let fixture = Fixture::start(Some(Health { data_loss: Some(data_loss), ..healthy() })).await;
    let low_capacity = LowCapacity { reason: SuspendReason::LowDisk, message: "a test".to_owned() };
    fixture.set_status(Some(Health { low_capacity: Some(low_capacity), ..healthy() }));
    advance_seconds(58).await;
    assert_eq!(fixture.suspend_reason().await, Some(SuspendReason::DataLoss));
    advance_seconds(2).await;
    assert_eq!(fixture.suspend_reason().await, Some(SuspendReason::LowDisk));
    fixture.set_status(Some(healthy()));
    advance_seconds(1).await;
    assert_eq!(fixture.suspend_reason().await, None);
}
