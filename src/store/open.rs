//! Selects the backend that `store.url` names, to open it or to inspect it. A new backend is added
//! here.

use std::{
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use tokio::{runtime::Handle, task::spawn_blocking, time::sleep};

use super::{
    Backend, Location, OpenError, Rotation, Settings, Store, StoreError,
    backend::{
        embedded,
        finding::Finding,
        memory::MemoryBackend,
        postgres::{self, PostgresBackend},
        redis::{self, RedisBackend},
        status::StatusRead,
    },
    checks::address::{self, AddressCheck},
};
use crate::{BoxError, runtime::memory_budget::MemoryBudget};

/// The delay between the attempts of [`open_or_retry`], which doubles after each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Opens the configured backend. With Redis, each runtime in `workers` may get its own connection.
///
/// If a server is unreachable, the backend still opens, and its operations fail until it connects.
/// Only an instance has an `address_check`.
pub(super) async fn open_backend(
    settings: &Settings,
    workers: &Arc<[Handle]>,
    address_check: Option<Arc<AddressCheck>>,
) -> Result<Box<dyn Backend>, OpenError> {
    let backend: Box<dyn Backend> = match &settings.location {
        Location::Memory => Box::new(MemoryBackend::default()),
        Location::File(path) => open_file(path, settings).await?,
        Location::Postgres(address) => {
            let postgres =
                Box::pin(PostgresBackend::open(settings, address, address_check)).await?;
            Box::new(postgres)
        }
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            Box::new(RedisBackend::open(settings, workers, address_check).await?)
        }
    };

    #[cfg(any(test, feature = "failpoints"))]
    let backend = super::backend::failpoints::wrap(backend);
    Ok(backend)
}

async fn open_file(path: &Path, settings: &Settings) -> Result<Box<dyn Backend>, OpenError> {
    let file = path.to_owned();
    let timeout = settings.timeout;
    let max_size = settings.max_size;

    match spawn_blocking(move || embedded::open(&file, timeout, max_size)).await {
        Ok(opened) => Ok(Box::new(opened?)),
        Err(join_error) => Err(OpenError::File {
            path: path.to_owned(),
            source: join_error.into(),
        }),
    }
}

/// Opens a backend only to read it. A missing store is not created, and appears empty. May block on
/// disk I/O.
pub(super) async fn open_read_only(settings: &Settings) -> Result<Box<dyn Backend>, OpenError> {
    if let Location::File(path) = &settings.location {
        return embedded::open_read_only(path, settings.timeout);
    }
    if let Location::Postgres(address) = &settings.location
        && !postgres::has_tables(settings, address).await?
    {
        return Ok(Box::new(MemoryBackend::default()));
    }

    // With `wait_replicas`, the Redis backend would write a dummy key to wait for its replication.
    let without_wait = Settings {
        wait_replicas: 0,
        ..settings.clone()
    };
    let no_workers = Arc::default();
    open_backend(&without_wait, &no_workers, None).await
}

/// Opens the configured store for a command, with no memory limit on the responses read from it.
///
/// # Errors
/// Fails if the store is locked, damaged or misconfigured.
pub async fn open(settings: &Settings) -> Result<Arc<Store>, OpenError> {
    let unlimited = MemoryBudget::new(u64::MAX);
    let no_workers = Arc::default();
    let backend = open_backend(settings, &no_workers, None).await?;
    Ok(Arc::new(Store::new(backend, settings, &unlimited)))
}

/// Opens the configured store for an instance. The responses read from it count against `budget`.
///
/// # Errors
/// Fails like [`open`], and if there are two stores behind its address.
pub async fn open_with_budget(
    settings: &Settings,
    budget: &MemoryBudget,
    workers: &Arc<[Handle]>,
) -> Result<Arc<Store>, OpenError> {
    let store = Arc::new(Store::without_backend(settings, budget));
    store.connect(settings, workers).await?;
    Ok(store)
}

impl Store {
    async fn connect(&self, settings: &Settings, workers: &Arc<[Handle]>) -> Result<(), OpenError> {
        let address_check = AddressCheck::new(&self.suspensions, &self.identity.unmarked_until);
        let backend = open_backend(settings, workers, Some(address_check)).await?;
        self.backend.get_or_init(|| backend);
        Ok(())
    }
}

/// Like [`open_with_budget`], but logs a locked, damaged or misconfigured store and keeps trying in
/// the background until the store is dropped. Operations fail until it is usable, so call this only
/// if no route enforces idempotency.
pub async fn open_or_retry(
    settings: &Settings,
    budget: &MemoryBudget,
    workers: &Arc<[Handle]>,
) -> Arc<Store> {
    let error = match open_with_budget(settings, budget, workers).await {
        Ok(store) => return store,
        Err(error) => error.to_string(),
    };
    tracing::error!("starting without the store, because no route enforces idempotency: {error}");

    let store = Arc::new(Store::without_backend(settings, budget));
    tokio::spawn(retry_until_open(
        Arc::downgrade(&store),
        settings.clone(),
        Arc::clone(workers),
        error,
    ));
    store
}

async fn retry_until_open(
    weak_store: Weak<Store>,
    settings: Settings,
    workers: Arc<[Handle]>,
    mut last_error: String,
) {
    let mut delay = INITIAL_BACKOFF;
    loop {
        sleep(delay).await;
        delay = (delay * 2).min(MAX_BACKOFF);

        let Some(store) = weak_store.upgrade() else {
            return;
        };
        let error = match store.connect(&settings, &workers).await {
            Ok(()) => {
                tracing::info!("the store is available again");
                return;
            }
            Err(error) => error.to_string(),
        };

        if error != last_error {
            tracing::error!("{error}");
            last_error = error;
        }
    }
}

/// Runs the diagnostics for the configured store. Performs blocking I/O for the embedded store.
pub async fn inspect(settings: &Settings) -> Vec<Finding> {
    match &settings.location {
        Location::Memory => vec![Finding::warning(
            "store",
            "in memory: records are lost when oncegate exits, and retries then execute again",
            "set store.url = \"file:oncegate.db\" for a durable store, which starts empty",
        )],
        Location::File(path) => embedded::inspect(path, settings.max_size, settings.timeout),
        Location::Postgres(address) => postgres::inspect(settings, address).await,
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            redis::inspect(settings).await
        }
    }
}

/// Returns a finding if there are two stores behind the address.
pub async fn inspect_address(settings: &Settings) -> Option<Finding> {
    let comparison = match &settings.location {
        Location::Postgres(address) => postgres::comparison(settings, address)?,
        Location::Redis(address) => redis::comparison(settings, address),
        Location::Memory | Location::File(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            return None;
        }
    };
    address::diagnose(&comparison).await
}

/// Logs in to each primary with the credentials in `settings`, without falling back to earlier
/// ones.
///
/// # Errors
/// Returns a message without secrets if a server rejects the credentials or cannot be reached.
pub async fn check_credentials(settings: Settings) -> Result<(), String> {
    let settings = Settings {
        rotation: Rotation::default(),
        ..settings
    };

    match &settings.location {
        Location::Memory | Location::File(_) => Ok(()),
        Location::Postgres(address) => postgres::check_credentials(&settings, address).await,
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            redis::check_credentials(&settings).await
        }
    }
}

/// Returns the statuses of a shared store, without writing to it.
pub(crate) async fn read_statuses(settings: &Settings) -> StatusRead {
    match open_read_only(settings).await {
        Ok(backend) => backend.read_statuses().await,
        Err(error) => Err(StoreError::Unreachable(error.to_string().into())),
    }
}

/// Returns the encoded [ID settings](super::checks::id_settings) that the store holds, without
/// writing to it or locking it.
///
/// # Errors
/// Fails if the store cannot be read.
pub async fn read_settings(settings: &Settings) -> Result<Option<Bytes>, BoxError> {
    if let Location::File(path) = &settings.location {
        return embedded::read_settings(path);
    }

    let backend = open_read_only(settings).await?;
    Ok(backend.swap_settings(None, None).await?)
}
