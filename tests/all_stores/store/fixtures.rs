//! Stores, records, assertions and common imports for tests that call the `Store` trait directly.

pub(crate) use std::{any::Any, path::PathBuf, sync::Arc, time::Duration};

pub(crate) use bytes::Bytes;
pub(crate) use http::{HeaderName, HeaderValue, StatusCode};
pub(crate) use oncegate::{
    idempotency::{
        CallerTag, Claim, ClaimToken, Expect, Fingerprint, Keyring, RecordId, RouteName, Settlement, StoreKey,
        StoredBody, StoredRecord, StoredResponse, SwapResult, UnknownReason, WallMillis, Write,
    },
    store::{
        self, Cursor, ListedRecord, Location, OpenError, RedisAddress, RedisEndpoint, Settings, Store, StoreError,
    },
};
pub(crate) use tempfile::TempDir;

use crate::support::http1::Address;
pub(crate) use crate::support::redis::RedisServer;

/// A store under test, with the directory or server that must outlive it.
pub(crate) struct TestStore {
    pub(crate) store: Arc<dyn Store>,
    _resources: Box<dyn Any>,
}

impl TestStore {
    pub(crate) async fn memory() -> Self {
        Self { store: open(Location::Memory).await.unwrap(), _resources: Box::new(()) }
    }

    pub(crate) async fn embedded() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = open(Location::File(dir.path().join("store.db"))).await.unwrap();
        Self { store, _resources: Box::new(dir) }
    }

    pub(crate) async fn redis() -> Self {
        let server = RedisServer::start_with(&[]);
        let store = open(Location::Redis(address_of(&server))).await.unwrap();
        Self { store, _resources: Box::new(server) }
    }

    pub(crate) async fn embedded_encrypted() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = store::open(&encrypted_settings(Location::File(dir.path().join("store.db")))).await.unwrap();
        Self { store, _resources: Box::new(dir) }
    }

    pub(crate) async fn redis_encrypted() -> Self {
        let server = RedisServer::start_with(&[]);
        let store = store::open(&encrypted_settings(Location::Redis(address_of(&server)))).await.unwrap();
        Self { store, _resources: Box::new(server) }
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
        quarantine: QUARANTINE,
        hash_key: oncegate::idempotency::HashKey::PLAIN,
        max_size: MAX_SIZE,
        keys: Keyring::none(),
        tls: None,
        wait_replicas: 0,
        sentinel_auth: None,
        rotation: store::Rotation::default(),
    }
}

pub(crate) fn encrypted_settings(location: Location) -> Settings {
    Settings { keys: Keyring::new([Some(StoreKey::new([7; 32]))]), ..settings(location) }
}

pub(crate) async fn open(location: Location) -> Result<Arc<dyn Store>, OpenError> {
    store::open(&settings(location)).await
}

pub(crate) fn address_of(server: &RedisServer) -> RedisAddress {
    let Address::Tcp(address) = server.address() else { panic!("not on TCP") };
    RedisAddress {
        endpoint: RedisEndpoint::Tcp(address.ip().to_string(), address.port()),
        username: None,
        password: None,
        database: 0,
    }
}

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn token(number: u8) -> ClaimToken {
    ClaimToken([number; 16])
}

pub(crate) fn record_id(number: u64) -> RecordId {
    let mut bytes = [0xC7; 32];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    RecordId(bytes)
}

/// Returns a claim whose lease and retention outlast any test.
pub(crate) fn claim(number: u64, owner: u8) -> Claim {
    Claim {
        id: record_id(number),
        token: token(owner),
        fingerprint: Fingerprint([owner; 32]),
        caller: CallerTag([7; 32]),
        route: RouteName::from("create-payment"),
        started_at: WallMillis(1_796_000_000_000 + u64::from(owner)),
        details: None,
        lease: HOUR,
        retention: 24 * HOUR,
        window: None,
        previous: None,
    }
}

pub(crate) fn stored_response(body: impl Into<Bytes>) -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: vec![
            (HeaderName::from_static("content-type"), HeaderValue::from_static("application/json")),
            (HeaderName::from_static("link"), HeaderValue::from_static("</a>")),
            (HeaderName::from_static("link"), HeaderValue::from_static("</b>")),
        ],
        body: StoredBody::Full { bytes: body.into(), trailers: Vec::new() },
    }
}

pub(crate) fn complete(claim: &Claim, body: impl Into<Bytes>) -> Write {
    claim.settle(Settlement::Complete(stored_response(body)))
}

pub(crate) fn mark_unknown(claim: &Claim) -> Write {
    claim.settle(Settlement::Unknown { reason: UnknownReason::ResponseLost, response: None })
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
    tokio::time::timeout(Duration::from_secs(20), polling).await.expect("timed out waiting for the store")
}

pub(crate) fn store_path(dir: &TempDir) -> PathBuf {
    dir.path().join("store.db")
}
