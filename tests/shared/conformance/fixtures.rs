//! Stores, records, assertions and common imports for tests that call a `Store` directly.

pub(crate) use std::{any::Any, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
pub(crate) use bytes::Bytes;
pub(crate) use http::{HeaderName, HeaderValue, StatusCode};
pub(crate) use oncegate::internal::store::{
    self, Cursor, ListedRecord, Location, OpenError, RedisAddress, RedisEndpoint, Selection,
    Settings, Store, StoreError,
};
pub(crate) use oncegate_core::idempotency::{
    CallerTag, Claim, ClaimRequest, ClaimToken, Disposition, Expect, Fingerprint, Keyring,
    RecordId, RouteName, StoreKey, StoredBody, StoredRecord, StoredResponse, SwapResult,
    UnknownReason, WallMillis, Write,
};
pub(crate) use tempfile::TempDir;

use std::{
    ops::Deref,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use oncegate::internal::{
    runtime::MemoryBudget,
    store::{
        Backend, Change, Health, IndexProgress, MemoryBackend, Page, Part, Row, RowPage, When,
        Written,
    },
};

pub(crate) use crate::support::redis::RedisServer;
use crate::support::{http1::Address, postgres::PostgresServer, redis_topology::RedisCluster};

/// Two instances on one backend, which may be the same instance. Each use as a `Store` goes to the
/// other one.
#[derive(Clone)]
pub(crate) struct Instances(Arc<([Arc<Store>; 2], AtomicUsize)>);

impl Instances {
    pub(crate) fn new(first: Arc<Store>, second: Arc<Store>) -> Self {
        Self(Arc::new(([first, second], AtomicUsize::new(0))))
    }

    pub(crate) fn both(&self) -> [&Store; 2] {
        self.0.0.each_ref().map(Arc::as_ref)
    }
}

impl Deref for Instances {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.0.0[self.0.1.fetch_add(1, Relaxed) % 2]
    }
}

/// The instances under test, with the directory or server that must outlive them.
pub(crate) struct TestStore {
    pub(crate) instances: Instances,
    _resources: Box<dyn Any>,
}

impl TestStore {
    async fn one_instance(settings: Settings, resources: impl Any) -> Self {
        let store = store::open(&settings).await.unwrap();
        Self {
            instances: Instances::new(Arc::clone(&store), store),
            _resources: Box::new(resources),
        }
    }

    async fn two_instances(settings: Settings, resources: impl Any) -> Self {
        let (first, second) = (
            store::open(&settings).await.unwrap(),
            store::open(&settings).await.unwrap(),
        );
        Self {
            instances: Instances::new(first, second),
            _resources: Box::new(resources),
        }
    }

    pub(crate) async fn memory() -> Self {
        Self::one_instance(settings(Location::Memory), ()).await
    }

    pub(crate) async fn embedded() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self::one_instance(settings(Location::File(store_path(&dir))), dir).await
    }

    pub(crate) async fn embedded_encrypted() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self::one_instance(encrypted_settings(Location::File(store_path(&dir))), dir).await
    }

    pub(crate) async fn postgres() -> Self {
        let server = PostgresServer::start();
        Self::one_instance(settings(postgres_location(&server.url())), server).await
    }

    pub(crate) async fn postgres_shared() -> Self {
        let server = PostgresServer::start();
        Self::two_instances(settings(postgres_location(&server.url())), server).await
    }

    pub(crate) async fn postgres_encrypted() -> Self {
        let server = PostgresServer::start();
        Self::two_instances(encrypted_settings(postgres_location(&server.url())), server).await
    }

    pub(crate) async fn redis() -> Self {
        let server = RedisServer::start_with(&[]);
        Self::one_instance(settings(Location::Redis(address_of(&server))), server).await
    }

    pub(crate) async fn redis_shared() -> Self {
        let server = RedisServer::start_with(&[]);
        Self::two_instances(settings(Location::Redis(address_of(&server))), server).await
    }

    pub(crate) async fn redis_encrypted() -> Self {
        let server = RedisServer::start_with(&[]);
        Self::two_instances(
            encrypted_settings(Location::Redis(address_of(&server))),
            server,
        )
        .await
    }

    pub(crate) async fn redis_cluster_shared() -> Self {
        let cluster = RedisCluster::start(3, 0);
        Self::two_instances(
            settings(cluster_location(&cluster, store::Credentials::default())),
            cluster,
        )
        .await
    }
}

type WriteFuture<'a> = futures_util::future::BoxFuture<'a, Result<Written, StoreError>>;

/// A memory backend whose writes go through a function.
struct Intercepted<W>(Arc<MemoryBackend>, W);

/// Returns a store over `backend` that calls `write` instead of [`Backend::write`].
pub(crate) fn intercepted<W>(backend: Arc<MemoryBackend>, write: W) -> Arc<Store>
where
    W: for<'a> Fn(&'a MemoryBackend, &'a RecordId, When<'a>, &'a Change<'a>) -> WriteFuture<'a>,
    W: Send + Sync + 'static,
{
    let backend = Box::new(Intercepted(backend, write));
    Arc::new(Store::new(
        backend,
        &settings(Location::Memory),
        &MemoryBudget::new(u64::MAX),
    ))
}

#[async_trait]
impl<W> Backend for Intercepted<W>
where
    W: for<'a> Fn(&'a MemoryBackend, &'a RecordId, When<'a>, &'a Change<'a>) -> WriteFuture<'a>,
    W: Send + Sync + 'static,
{
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        self.1(&self.0, id, when, change).await
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        self.0.read(id, part).await
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        self.0.scan(which, from, limit).await
    }

    async fn swap_settings(
        &self,
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        self.0.swap_settings(old, new).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.0.health().await
    }
}

/// The size limit of the embedded store.
pub(crate) const MAX_SIZE: u64 = 1 << 30;

/// Short enough for a test to wait out.
pub(crate) const QUARANTINE: Duration = Duration::from_millis(300);

/// Long enough that store operations do not time out on a busy machine.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn settings(location: Location) -> Settings {
    Settings {
        location,
        namespace: "test".to_owned(),
        timeout: STORE_TIMEOUT,
        allow_eviction: false,
        assume_noeviction: false,
        assume_durable: false,
        compress_encrypted: false,
        quarantine: QUARANTINE,
        hash_key: oncegate_core::idempotency::HashKey::PLAIN,
        max_size: MAX_SIZE,
        keys: Keyring::none(),
        tls: None,
        wait_replicas: 0,
        sentinel_auth: None,
        rotation: store::Rotation::default(),
    }
}

pub(crate) fn encrypted_settings(location: Location) -> Settings {
    Settings {
        keys: Keyring::new([Some(StoreKey::new([7; 32]))]),
        ..settings(location)
    }
}

pub(crate) async fn open(location: Location) -> Result<Arc<Store>, OpenError> {
    store::open(&settings(location)).await
}

pub(crate) fn address_of(server: &RedisServer) -> RedisAddress {
    let Address::Tcp(address) = server.address() else {
        panic!("not on TCP")
    };
    RedisAddress {
        endpoint: RedisEndpoint::Tcp(address.ip().to_string(), address.port()),
        credentials: Default::default(),
        database: 0,
    }
}

pub(crate) fn postgres_location(url: &str) -> Location {
    let text = format!("[upstream]\nurl = \"http://127.0.0.1:9\"\n[store]\nurl = {url:?}\n");
    oncegate::internal::config::parse(&text, "test.toml", ".".as_ref(), &|_| None)
        .unwrap()
        .settings
        .store
        .location
}

pub(crate) fn cluster_location(
    cluster: &RedisCluster,
    credentials: store::Credentials,
) -> Location {
    let seeds = cluster
        .nodes
        .iter()
        .map(|node| ("127.0.0.1".to_owned(), node.port()))
        .collect();
    Location::Cluster(store::ClusterAddress {
        seeds,
        tls: false,
        credentials,
    })
}

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn token(number: u8) -> ClaimToken {
    ClaimToken([number; 16])
}

/// Returns IDs in the order of their numbers. The first 64 are each in another Redis partition.
pub(crate) fn record_id(number: u64) -> RecordId {
    let mut bytes = [0xC7; 32];
    bytes[0] = u8::try_from(number.saturating_mul(4)).unwrap_or(u8::MAX);
    bytes[1..9].copy_from_slice(&number.to_be_bytes());
    RecordId(bytes)
}

/// Returns a claim whose lease and retention outlast any test.
pub(crate) fn claim(number: u64, owner: u8) -> Claim {
    let request = ClaimRequest {
        id: record_id(number),
        fingerprint: Fingerprint([owner; 32]),
        caller: CallerTag([7; 32]),
        other_headers: None,
        sender: None,
        route: RouteName::from("create-payment"),
        started_at: WallMillis(1_796_000_000_000 + u64::from(owner)),
        details: None,
        lease: HOUR,
        retention: 24 * HOUR,
        window: None,
        upload_time: Duration::ZERO,
    };
    request.to_claim(token(owner), None)
}

pub(crate) fn stored_response(body: impl Into<Bytes>) -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: vec![
            (
                HeaderName::from_static("content-type"),
                HeaderValue::from_static("application/json"),
            ),
            (
                HeaderName::from_static("link"),
                HeaderValue::from_static("</a>"),
            ),
            (
                HeaderName::from_static("link"),
                HeaderValue::from_static("</b>"),
            ),
        ],
        body: StoredBody::Full {
            bytes: body.into(),
            trailers: Vec::new(),
        },
    }
}

pub(crate) fn complete(claim: &Claim, body: impl Into<Bytes>) -> Write {
    claim.finish(Disposition::Complete(stored_response(body)))
}

pub(crate) fn mark_unknown(claim: &Claim) -> Write {
    claim.finish(Disposition::Unknown {
        reason: UnknownReason::ResponseLost,
        response: None,
    })
}

/// Asserts that the swap's precondition failed, and returns the record found.
#[track_caller]
pub(crate) fn expect_conflict(swapped: Result<SwapResult, StoreError>) -> Option<StoredRecord> {
    match swapped {
        Ok(SwapResult::Conflict { current }) => current,
        other => panic!("expected a conflict, got {other:?}"),
    }
}

#[track_caller]
pub(crate) fn expect_applied(swapped: Result<SwapResult, StoreError>) {
    assert_eq!(swapped.unwrap(), SwapResult::Applied);
}

/// Calls `poll` until it returns a value. Panics after 20 seconds.
pub(crate) async fn poll_until<T>(mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), polling)
        .await
        .expect("timed out waiting for the store")
}

pub(crate) fn store_path(dir: &TempDir) -> PathBuf {
    dir.path().join("store.db")
}

pub(crate) async fn unresolved_page(store: &Store, from: &Cursor, limit: usize) -> Page {
    store
        .list(Selection::Unresolved, from, limit)
        .await
        .unwrap()
        .unwrap()
}

/// Runs maintenance until the index is complete.
pub(crate) async fn build_index(store: &Store) {
    poll_until(async || {
        while matches!(store.rebuild_index().await, Ok(IndexProgress::Rebuilding)) {}
        unresolved_page(store, &Cursor::Start, 1)
            .await
            .is_complete
            .then_some(())
    })
    .await;
}

/// Returns the indexed IDs from all pages, or `None` if the index is incomplete.
pub(crate) async fn indexed(store: &Store) -> Option<Vec<RecordId>> {
    let (mut ids, mut cursor) = (Vec::new(), Cursor::Start);
    loop {
        let page =
            Some(unresolved_page(store, &cursor, 7).await).filter(|page| page.is_complete)?;
        assert!(page.records.len() <= 7);
        ids.extend(page.records.iter().map(|listed| listed.id));
        let Some(next) = page.next else {
            return Some(ids);
        };
        cursor = next;
    }
}

pub(crate) async fn acquire(store: &Store, claim: &Claim) -> RecordId {
    expect_applied(
        store
            .swap(&claim.id, Expect::Absent, &claim.acquire())
            .await,
    );
    claim.id
}

pub(crate) async fn execute(store: &Store, claim: &Claim) {
    acquire(store, claim).await;
    expect_applied(
        store
            .swap(
                &claim.id,
                Expect::HeldBy(claim.token),
                &complete(claim, "paid"),
            )
            .await,
    );
}
