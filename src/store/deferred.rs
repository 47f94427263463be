//! An embedded store that could not be opened at startup, and is opened in the background as soon as possible.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use tokio::{task::AbortHandle, time::sleep};

use super::{
    Cursor, Health, IndexPage, IndexProgress, OpenError, Page, Settings, Store, StoreError, StoreFuture,
    open_with_budget,
};
use crate::{
    idempotency::{ClaimToken, Expect, RecordId, StoredRecord, SwapResult, Write},
    runtime::memory_budget::MemoryBudget,
};

/// The delay between attempts, which doubles after each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Refuses every operation until the file is open. Dropping it stops the attempts.
pub(super) struct DeferredStore {
    opened: Arc<OnceLock<Arc<dyn Store>>>,
    first_error: String,
    task: AbortHandle,
}

impl DeferredStore {
    /// Keeps trying to open a store whose first attempt failed with `error`.
    pub(super) fn start(settings: Settings, budget: MemoryBudget, error: &OpenError) -> Self {
        let opened = Arc::new(OnceLock::new());
        let (result, mut last_error) = (Arc::clone(&opened), error.to_string());
        let task = tokio::spawn(async move {
            let mut delay = INITIAL_BACKOFF;
            let store = loop {
                sleep(delay).await;
                delay = (delay * 2).min(MAX_BACKOFF);
                match open_with_budget(&settings, &budget, &Arc::default()).await.map_err(|error| error.to_string()) {
                    Ok(store) => break store,
                    Err(error) if error == last_error => {}
                    Err(error) => {
                        tracing::error!("{error}");
                        last_error = error;
                    }
                }
            };
            result.get_or_init(|| store);
            tracing::info!("the store is available again");
        });
        Self { opened, first_error: error.to_string(), task: task.abort_handle() }
    }

    fn with_store<'a, T: 'a>(
        &'a self,
        operation: impl FnOnce(&'a dyn Store) -> StoreFuture<'a, T>,
    ) -> StoreFuture<'a, T> {
        match self.opened.get() {
            Some(store) => operation(store.as_ref()),
            None => Box::pin(async move { Err(StoreError::Refused(self.first_error.clone())) }),
        }
    }
}

impl Store for DeferredStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        self.with_store(move |store| store.swap(id, expect, write))
    }

    fn purge<'a>(&'a self, id: &'a RecordId, token: ClaimToken) -> StoreFuture<'a, bool> {
        self.with_store(move |store| store.purge(id, token))
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        self.with_store(move |store| store.read(id))
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.with_store(move |store| store.swap_settings(expected, new))
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        self.with_store(|store| store.health())
    }

    fn is_sharded(&self) -> bool {
        false
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        self.with_store(move |store| store.list(from, limit))
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        self.with_store(move |store| store.list_unresolved(after, limit))
    }

    fn maintain_index(&self) -> StoreFuture<'_, IndexProgress> {
        self.with_store(|store| store.maintain_index())
    }

    fn invalidate_index(&self) -> StoreFuture<'_, bool> {
        self.with_store(|store| store.invalidate_index())
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        self.with_store(|store| store.ping())
    }
}

impl Drop for DeferredStore {
    fn drop(&mut self) {
        self.task.abort();
    }
}
