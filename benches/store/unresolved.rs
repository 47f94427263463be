//! Measures `GET /records?state=unknown` with 50 unknown records among many completed ones.

use std::{
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{HeaderValue, Method, StatusCode, header::CONTENT_TYPE};
use oncegate::internal::{
    app::App,
    idempotency::{
        CallerTag, Claim, ClaimToken, Expect, Fingerprint, RecordId, RouteName, Settlement, StoredBody, StoredResponse,
        SwapResult, WallMillis, Write, details::RequestDetails,
    },
    store::{self, Store},
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::sleep,
};

use crate::{Result, redis_store, server::Redis, workload};

const UNKNOWN: u64 = 50;
const SAMPLES: usize = 21;
/// High enough to fill the embedded store's commit batches.
const SEED_CONCURRENCY: usize = 1024;
const REBUILD_TIMEOUT: Duration = Duration::from_secs(600);

/// Prints a table with one row per store. The embedded store is created in `directory`.
pub(crate) async fn run(directory: &Path, completed: u64) -> Result<()> {
    println!("{UNKNOWN} unknown among {completed} completed records\n");
    println!("| Store | Listing, median | Listing, max | Start to complete index | Bytes per completed record |");
    println!("|---|---|---|---|---|");
    {
        // Unix socket paths must be short.
        let directory = tempfile::tempdir()?;
        let server = Redis::start(directory.path())?;
        let socket = format!("unix:{}", server.socket().display());
        let mut connection = redis::Client::open(socket.as_str())?.get_connection()?;
        let (url, (empty, _)) = (format!("redis+{socket}"), redis_store::usage(&mut connection)?);
        seed(&url, completed).await?;
        // The index has no marker yet, so the time to a complete index is that of a full rebuild.
        let times = measure(&url).await?;
        let (full, _) = redis_store::usage(&mut connection)?;
        println!("| Redis | {times} | {} |", full.saturating_sub(empty) / completed);
    }
    let file = directory.join("store");
    let url = format!("file:{}", file.display());
    seed(&url, completed).await?;
    let times = measure(&url).await?;
    println!("| Embedded | {times} | {} |", file.metadata()?.len() / completed);
    Ok(())
}

/// Writes completed records that have a 200-byte response and one header, then claims whose leases expire at once.
async fn seed(url: &str, completed: u64) -> Result<()> {
    let store = store::open(&workload::settings(url)?).await?;
    let mut ids: Vec<RecordId> = (0..completed).map(workload::record_id).collect();
    // The embedded store fills several times faster in ID order. In Redis, that order would put each batch in one
    // partition and leave stale index members, which real traffic does not.
    if url.starts_with("file:") {
        ids.sort_unstable();
    }
    for batch in ids.chunks(SEED_CONCURRENCY) {
        try_join_all(batch.iter().map(|id| execute(&store, *id))).await?;
    }
    for id in (completed..completed + UNKNOWN).map(workload::record_id) {
        apply(&store, id, Expect::Absent, claim(id, Duration::from_millis(1)).acquire()).await?;
    }
    Ok(())
}

async fn execute(store: &Store, id: RecordId) -> Result<()> {
    let claim = claim(id, Duration::from_secs(600));
    let response = StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: vec![(CONTENT_TYPE, HeaderValue::from_static("application/json"))],
        body: StoredBody::Full { bytes: Bytes::from_static(&[b'x'; 200]), trailers: Vec::new() },
    };
    apply(store, id, Expect::Absent, claim.acquire()).await?;
    apply(store, id, Expect::HeldBy(claim.token), claim.settle(Settlement::Complete(response))).await
}

async fn apply(store: &Store, id: RecordId, expect: Expect, write: Write) -> Result<()> {
    let swapped = store.swap(&id, expect, &write).await?;
    if swapped == SwapResult::Applied { Ok(()) } else { Err(format!("record {id}: {swapped:?}").into()) }
}

fn claim(id: RecordId, lease: Duration) -> Claim {
    let (method, request_id, trace_id) = (Some(Method::POST), Some("r".repeat(36)), Some([3; 16]));
    Claim {
        id,
        token: ClaimToken([1; 16]),
        fingerprint: Fingerprint(id.0),
        caller: CallerTag([2; 32]),
        route: RouteName::from("payments"),
        started_at: WallMillis(1_800_000_000_000),
        details: Some(Arc::new(RequestDetails { method, request_id, trace_id, ..RequestDetails::default() })),
        lease,
        retention: Duration::from_secs(24 * 3600),
        window: None,
        previous: None,
    }
}

/// Starts an instance on the store, and returns the three time columns.
async fn measure(url: &str) -> Result<String> {
    let started = Instant::now();
    let app = Box::pin(App::start(workload::app_settings(url)?)).await?;
    let admin = app.admin_address().ok_or("the admin API is disabled")?;
    while !get(admin, "/metrics").await?.contains("\noncegate_unknown_index_complete 1") {
        if started.elapsed() > REBUILD_TIMEOUT {
            return Err("timed out waiting for the index".into());
        }
        sleep(Duration::from_millis(100)).await;
    }
    let indexed = started.elapsed();
    let mut times = Vec::new();
    for _ in 0..SAMPLES {
        let started = Instant::now();
        let page: Value = serde_json::from_str(&get(admin, "/records?state=unknown").await?)?;
        times.push(started.elapsed());
        if page["records"].as_array().map(Vec::len) != Some(UNKNOWN as usize) || !page["cursor"].is_null() {
            return Err(format!("expected one page of {UNKNOWN} records, got {page}").into());
        }
    }
    Box::pin(app.stop(Duration::ZERO)).await?;
    times.sort_unstable();
    Ok(format!("{:.1?} | {:.1?} | {indexed:.1?}", times[SAMPLES / 2], times[SAMPLES - 1]))
}

/// Returns the body of an admin API response.
async fn get(admin: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin).await?;
    let token = workload::ADMIN_TOKEN;
    let head = format!("GET {path} HTTP/1.1\r\nHost: {admin}\r\nAuthorization: Bearer {token}\r\n");
    stream.write_all((head + "Connection: close\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.split_once("\r\n\r\n").ok_or("the response has no body")?.1.to_owned())
}
