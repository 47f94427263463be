//! Record storage: the [`Store`] trait and its memory, embedded and Redis backends.
//!
//! A store provides compare-and-swap on records with expiry. It contains no policy: [`crate::idempotency`] decides what
//! to write and how to respond when the store fails.

use std::{future::Future, pin::Pin, sync::Arc};

use bytes::Bytes;
use tokio::runtime::Handle;

use self::encoding::encrypt::RecordEncoder;
pub use self::listing::{Cursor, IndexPage, IndexProgress, ListedRecord, Page};
use crate::{
    idempotency::{ClaimToken, Expect, RecordId, StoredRecord, SwapResult, Write},
    runtime::memory_budget::MemoryBudget,
};

mod credentials;
mod deferred;
pub mod embedded;
mod encoding;
mod error;
#[cfg(any(test, feature = "failpoints"))]
mod failpoints;
pub mod health;
pub mod id_settings;
pub mod inspect;
pub mod listing;
pub mod memory;
mod metered;
pub mod redis;
mod response_memory;
pub mod retry;
mod settings;
pub mod suspension;
mod tombstones;
pub mod unresolved;
pub mod usage;

pub use self::{
    credentials::{CredentialReader, CredentialSource, Credentials, Rotation},
    error::{BoxError, OpenError, StoreError},
    health::Health,
    metered::metered,
    settings::{ClusterAddress, Location, QUARANTINE, RedisAddress, RedisEndpoint, SentinelAddress, Settings},
};

/// The future returned by store operations, boxed so that [`Store`] can be a trait object.
pub type StoreFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send + 'a>>;

/// Linearizable record storage with expiry, timed by the store's own clock.
///
/// Every operation finishes within `store.timeout`, except that a listing or a large response is transferred in steps
/// that may queue and take one timeout each. Dropping a future leaves the result unknown, as with
/// [`StoreError::Indeterminate`].
pub trait Store: Send + Sync + 'static {
    /// Atomically applies `write` if the record matches `expect`, as specified by
    /// [`RecordSlot::swap`](crate::idempotency::RecordSlot::swap).
    ///
    /// Makes one attempt. On success the write is as durable as the backend allows. A refused swap returns the existing
    /// record, but omits a large response unless `Write::needs_response` is true.
    ///
    /// After an operator releases a record, its former claim holder cannot recreate it by renewing or by marking it
    /// unknown. If the holder later receives the upstream's response, that response is still stored.
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult>;

    /// Returns the record, if it exists and has not expired.
    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>>;

    /// Reports data loss and low capacity.
    fn health(&self) -> StoreFuture<'_, Health>;

    /// Atomically stores `new`, if given, provided that the stored settings equal `expected`. Returns the settings that
    /// are stored afterwards, or `None` if there are none.
    ///
    /// The value is opaque to the store and never expires. See [`id_settings`].
    fn swap_settings<'a>(&'a self, expected: Option<&'a [u8]>, new: Option<&'a [u8]>)
    -> StoreFuture<'a, Option<Bytes>>;

    /// Deletes a completed record, provided that it still has this token. Returns whether it was deleted.
    ///
    /// Unlike an operator's release, this leaves no tombstone for each record, so it frees space in a full store.
    fn purge<'a>(&'a self, id: &'a RecordId, token: ClaimToken) -> StoreFuture<'a, bool> {
        Box::pin(
            async move { Ok(self.swap(id, Expect::AnyState(token), &Write::Delete).await? == SwapResult::Applied) },
        )
    }

    /// Returns how full the store is, without I/O. Backends instead report their measurements in [`Health`], from
    /// which [`suspension::AdmissionStore`] computes this value.
    fn usage(&self) -> usage::Usage {
        usage::Usage::default()
    }

    /// Returns whether records are spread over shards that fail independently.
    ///
    /// If so, [`StoreError::Suspended`] applies to one shard only.
    fn is_sharded(&self) -> bool;

    /// Returns how many data losses this instance has detected, or learned of from other instances. Always 0 for a
    /// backend that cannot lose records while it is open.
    fn data_loss_count(&self) -> u64 {
        0
    }

    /// Returns a page of up to `limit` records, capped at [`MAX_PAGE_SIZE`](listing::MAX_PAGE_SIZE), or `None` if the
    /// cursor is not from this store. The work per call is bounded regardless of the store's size.
    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>>;

    /// Returns up to `limit` claimed and unknown records with IDs above `after`, in ID order. The work does not depend
    /// on the number of completed records.
    ///
    /// The records come from an advisory index, which no decision about a request uses. The default implementation has
    /// no index, and returns an empty, incomplete page.
    fn list_unresolved(&self, _after: Option<RecordId>, _limit: usize) -> StoreFuture<'_, IndexPage> {
        Box::pin(async { Ok(IndexPage::default()) })
    }

    /// Does a bounded amount of work to complete the index, if it is incomplete.
    fn maintain_index(&self) -> StoreFuture<'_, IndexProgress> {
        Box::pin(async { Ok(IndexProgress::Idle) })
    }

    /// Marks the index as incomplete, so that it is rebuilt. Returns `false` if this store never needs a rebuild.
    fn invalidate_index(&self) -> StoreFuture<'_, bool> {
        Box::pin(async { Ok(false) })
    }

    /// Checks that the store is reachable and can accept claims. Used for readiness.
    fn ping(&self) -> StoreFuture<'_, ()>;
}

/// Opens the configured store with no memory limit on the responses read from it.
///
/// # Errors
/// See [`open_with_budget`].
pub async fn open(settings: &Settings) -> Result<Arc<dyn Store>, OpenError> {
    open_with_budget(settings, &MemoryBudget::new(u64::MAX), &Arc::default()).await
}

/// Opens the configured store, counting responses read from disk or Redis against the memory `budget`.
///
/// Each runtime in `workers` gets its own Redis connection. If Redis is unreachable, the store still opens, and its
/// operations fail until it connects.
///
/// # Errors
/// Returns an [`OpenError`] if the store is locked, damaged or misconfigured.
pub async fn open_with_budget(
    settings: &Settings,
    budget: &MemoryBudget,
    workers: &Arc<[Handle]>,
) -> Result<Arc<dyn Store>, OpenError> {
    let store: Arc<dyn Store> = match &settings.location {
        Location::Memory => Arc::new(memory::MemoryStore::new()),
        Location::File(path) => {
            let (path, timeout, max_size) = (path.clone(), settings.timeout, settings.max_size);
            let encoder = RecordEncoder::new(&settings.keys);
            let opened = tokio::task::spawn_blocking({
                let path = path.clone();
                move || embedded::open(&path, timeout, max_size, encoder)
            });
            match opened.await {
                Ok(opened) => Arc::new(opened?.with_memory_budget(budget)),
                Err(error) => return Err(OpenError::File { path, source: error.into() }),
            }
        }
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            let store = redis::RedisStore::start(settings, budget, workers)?;
            store.wait_for_first_connect().await?;
            Arc::new(store)
        }
    };
    #[cfg(any(test, feature = "failpoints"))]
    let store = failpoints::wrap(store);
    Ok(store)
}

/// Like [`open_with_budget`], but logs a locked, damaged or misconfigured store and keeps trying in the background.
/// Operations fail until the store is usable.
///
/// # Errors
/// Fails only if the OS random number generator does.
pub async fn open_or_retry(
    settings: &Settings,
    budget: &MemoryBudget,
    workers: &Arc<[Handle]>,
) -> Result<Arc<dyn Store>, OpenError> {
    let error = match open_with_budget(settings, budget, workers).await {
        Ok(store) => return Ok(store),
        Err(error) => error,
    };
    tracing::error!("starting without the store, because no route enforces idempotency: {error}");
    let store: Arc<dyn Store> = match error {
        // A Redis store reconnects and repeats its checks by itself.
        OpenError::Unusable(_) => Arc::new(redis::RedisStore::start(settings, budget, workers)?),
        OpenError::InUse(_) | OpenError::File { .. } => {
            Arc::new(deferred::DeferredStore::start(settings.clone(), budget.clone(), &error))
        }
    };
    Ok(store)
}
