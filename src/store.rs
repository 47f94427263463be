//! Record storage: the [`Store`] trait and its memory, embedded and Redis backends.
//!
//! A store provides compare-and-swap on records with expiry. It contains no policy: [`crate::idempotency`] decides what
//! to write and how to respond when the store fails.

use std::{future::Future, path::PathBuf, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::runtime::Handle;

use self::encoding::encrypt::RecordEncoder;
pub use self::listing::{Cursor, IndexPage, IndexProgress, ListedRecord, Page};
use crate::{
    idempotency::{
        ClaimToken, Expect, HashKey, Keyring, RecordId, StoredRecord, SwapResult, Write, codec::DecodeError,
        decide::StoreFailure,
    },
    runtime::memory_budget::MemoryBudget,
    tls,
};

pub mod admission;
pub mod config_check;
mod credentials;
mod deferred;
pub mod embedded;
mod encoding;
#[cfg(any(test, feature = "failpoints"))]
mod failpoints;
pub mod id_settings;
pub mod inspect;
pub mod listing;
pub mod memory;
mod metered;
pub mod redis;
mod response_memory;
pub mod retry;
mod tombstones;
pub mod unresolved;
pub mod usage;

pub use self::{
    config_check::StoreStatus,
    credentials::{CredentialReader, CredentialSource, Credentials, Rotation},
    metered::metered,
};

/// The future returned by store operations, boxed so that [`Store`] can be a trait object.
pub type StoreFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send + 'a>>;

/// A type-erased error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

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
    fn health(&self) -> StoreFuture<'_, StoreStatus>;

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

    /// Returns how full the store is, without I/O. Backends instead report their measurements in [`StoreStatus`], from
    /// which [`admission::AdmissionStore`] computes this value.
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

/// A failed store operation.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The operation was never sent, so it was not applied.
    #[error("the store cannot be reached")]
    NotSent(#[source] BoxError),
    /// The store replied with an error. The operation was not applied.
    #[error("the store rejected the operation: {0}")]
    Refused(String),
    /// Writes are disabled until the process restarts. The operation was not applied.
    #[error("the store is no longer writable: {0}")]
    Frozen(String),
    /// New claims are suspended. The operation was not applied.
    #[error("new claims suspended: {0}")]
    Suspended(admission::SuspendReason),
    /// The store is overloaded. The operation was not applied, and a retry may succeed.
    #[error("the store is overloaded")]
    Busy,
    /// No usable reply arrived. The operation may or may not have been applied.
    #[error("the store did not confirm the operation")]
    Indeterminate(#[source] BoxError),
    /// The record exists, but its response does not fit in the available `limits.body_memory`. Nothing was changed.
    #[error("stored response exceeds available `limits.body_memory`")]
    MemoryLimit,
    /// A record with an outcome was deleted while it was being read. Nothing was changed. A claim must not be repeated,
    /// because it would succeed and execute the operation again.
    #[error("the record was deleted while it was being read")]
    Disappeared,
    /// The stored value cannot be decoded.
    #[error("the record cannot be read: {0}")]
    Corrupt(#[source] DecodeError),
}

impl StoreError {
    /// Returns the error's category, which determines how the proxy handles a request whose key could not be claimed.
    #[must_use]
    pub fn failure(&self) -> StoreFailure {
        match self {
            Self::NotSent(_) | Self::Refused(_) | Self::Frozen(_) => StoreFailure::NotApplied,
            Self::Suspended(reason) if reason.allows_bypass() => StoreFailure::NotApplied,
            // An overloaded store is not down, so it must not be bypassed.
            Self::Suspended(_) | Self::Busy => StoreFailure::ClaimsSuspended,
            Self::Disappeared => StoreFailure::ClaimsSuspended,
            Self::Indeterminate(_) => StoreFailure::Indeterminate,
            Self::Corrupt(_) => StoreFailure::Unreadable,
            Self::MemoryLimit => StoreFailure::MemoryLimit,
        }
    }
}

/// The validated `[store]` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The backend and its address.
    pub location: Location,
    /// The prefix of every Redis key. Also an input to record IDs.
    pub namespace: String,
    /// The timeout for one operation.
    pub timeout: Duration,
    /// Whether to accept a Redis eviction policy, which can lose records.
    pub allow_eviction: bool,
    /// Whether to treat a Redis that does not report its eviction policy as `noeviction`.
    pub assume_noeviction: bool,
    /// The keys that encrypt and decrypt stored responses.
    pub keys: Keyring,
    /// The key that record IDs, fingerprints and caller tags are hashed with.
    pub hash_key: HashKey,
    /// The embedded store's size limit in bytes. New claims are suspended above it.
    pub max_size: u64,
    /// How long claims are suspended after data loss.
    pub quarantine: Duration,
    /// The TLS client configuration for Redis, if enabled.
    pub tls: Option<tls::Client>,
    /// The number of Redis replicas that must acknowledge each claim and outcome.
    pub wait_replicas: u32,
    /// The credentials for the Sentinels.
    pub sentinel_auth: Option<Credentials>,
    /// Where new connections get credentials that have changed since startup.
    pub rotation: Rotation,
}

impl Settings {
    /// Makes stores opened with these settings use the credentials of `new` for new connections. Returns whether the
    /// credentials changed. Does nothing if `new` has another address, because its credentials are for that server.
    pub fn reload_credentials(&mut self, new: &Self) -> bool {
        if !self.location.has_same_address(&new.location) {
            return false;
        }
        let changed = self.location != new.location || self.sentinel_auth != new.sentinel_auth;
        (self.location, self.sentinel_auth) = (new.location.clone(), new.sentinel_auth.clone());
        self.rotation.redis.reload(new.location.credentials(), &new.rotation.redis);
        self.rotation.sentinel.reload(new.sentinel_auth.clone().unwrap_or_default(), &new.rotation.sentinel);
        changed
    }
}

/// The default `store.quarantine`. Most clients stop retrying automatically within a minute.
pub const QUARANTINE: Duration = Duration::from_secs(60);

/// The parsed `store.url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// `memory:`
    Memory,
    /// `file:PATH`, already resolved against the configuration file's folder.
    File(PathBuf),
    /// `redis://…`, `rediss://…` or `redis+unix:PATH`
    Redis(RedisAddress),
    /// `redis+sentinel://…` or `rediss+sentinel://…`
    Sentinel(SentinelAddress),
    /// `redis+cluster://…` or `rediss+cluster://…`
    Cluster(ClusterAddress),
}

impl Location {
    /// Returns the username and password in the URL.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        self.clone().split_credentials().1
    }

    /// Returns whether the URLs are equal apart from their credentials.
    #[must_use]
    pub fn has_same_address(&self, other: &Self) -> bool {
        self.clone().split_credentials().0 == other.clone().split_credentials().0
    }

    fn split_credentials(mut self) -> (Self, Credentials) {
        let credentials = match &mut self {
            Self::Memory | Self::File(_) => Credentials::default(),
            Self::Redis(address) => {
                Credentials { username: address.username.take(), password: address.password.take() }
            }
            Self::Sentinel(address) => std::mem::take(&mut address.credentials),
            Self::Cluster(address) => std::mem::take(&mut address.credentials),
        };
        (self, credentials)
    }
}

/// The address of a Redis primary managed by Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentinelAddress {
    /// Hosts and ports of the Sentinels.
    pub sentinels: Vec<(String, u16)>,
    /// Whether the URL scheme requires TLS.
    pub tls: bool,
    /// The primary's name in the Sentinel configuration.
    pub master: String,
    /// The credentials for the primary.
    pub credentials: Credentials,
    /// Database number.
    pub database: u32,
}

/// The address of a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterAddress {
    /// Hosts and ports of the nodes used to discover the rest.
    pub seeds: Vec<(String, u16)>,
    /// Whether the URL scheme requires TLS.
    pub tls: bool,
    /// The credentials for all nodes.
    pub credentials: Credentials,
}

/// The address of a standalone Redis server.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisAddress {
    /// TCP or unix socket.
    pub endpoint: RedisEndpoint,
    /// ACL user; `None` is `default`.
    pub username: Option<String>,
    /// Password.
    pub password: Option<String>,
    /// Database number.
    pub database: u32,
}

/// The transport address of a Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedisEndpoint {
    /// Host and port.
    Tcp(String, u16),
    /// Host and port, with TLS.
    Tls(String, u16),
    /// A unix socket.
    Unix(PathBuf),
}

impl std::fmt::Debug for RedisAddress {
    /// Redacts the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisAddress")
            .field("endpoint", &self.endpoint)
            .field("username", &self.username)
            .field("password", &self.password.as_ref().map(|_| "***"))
            .field("database", &self.database)
            .finish()
    }
}

/// A failure to open a store. An unreachable Redis does not cause one, because the store keeps reconnecting.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the file (exit code 73).
    #[error(
        "the store {} is in use by another process. Only one oncegate may use an embedded store: stop the other \
         process, or use Redis (store.url = \"redis://…\") to run several instances", .0.display()
    )]
    InUse(PathBuf),
    /// The file cannot be opened or created, or is not a store (exit code 73).
    #[error("the store {} (store.url) cannot be opened: {source}", path.display())]
    File {
        /// The path of the store file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: BoxError,
    },
    /// Redis is reachable but has the wrong version, role, eviction policy or credentials (exit code 69).
    #[error("{0}")]
    Unusable(String),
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
