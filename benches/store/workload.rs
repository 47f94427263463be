//! The workloads common to both stores: concurrent claim and complete pairs, and random reads.

use std::{
    ops::Range,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::StatusCode;
use oncegate::internal::{
    config,
    idempotency::{
        CallerTag, ClaimToken, Expect, Fingerprint, Record, RecordId, RouteName, State, StoredBody, StoredResponse,
        SwapResult, WallMillis, Write,
    },
    store::{Settings, Store, StoreError},
};
use rustix::time::{ClockId, clock_gettime};
use sha2::{Digest, Sha256};
use tokio::{task::JoinSet, time::sleep};

use crate::{Result, histogram::LatencyHistogram};

pub(crate) const ADMIN_TOKEN: &str = "admin-token-of-the-benchmark";

const MEASURE_CONCURRENCY: u64 = 32;
/// High enough to fill the embedded store's commit batches.
const FILL_CONCURRENCY: u64 = 1024;

/// Pairs measured at each size. Enough to include several checkpoints in the embedded store.
const PAIRS: u64 = 50_000;
const READS: u64 = 20_000;

/// Longer than any benchmark run.
const LONG_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Measured records expire quickly, so the size stays constant and the cost of expiry is included.
const SHORT_RETENTION: Duration = Duration::from_secs(1);

/// A store that rejects a claim for this long is considered full.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// Records with short retention are numbered from here.
const FIRST_TEMPORARY_RECORD: u64 = 1 << 40;

#[derive(Default)]
pub(crate) struct RunStats {
    pub(crate) pairs: u64,
    pub(crate) elapsed: Duration,
    /// CPU time of this process.
    pub(crate) cpu: Duration,
    pub(crate) claims: LatencyHistogram,
    /// Claims that were temporarily rejected and retried.
    pub(crate) rejected: u64,
}

impl RunStats {
    pub(crate) fn per_second(&self) -> f64 {
        self.pairs as f64 / self.elapsed.as_secs_f64()
    }

    pub(crate) fn micros_per_pair(&self, cpu: Duration) -> f64 {
        cpu.as_secs_f64() * 1e6 / self.pairs as f64
    }
}

/// Builds store settings for `url` with the normal configuration parser.
pub(crate) fn settings(url: &str) -> Result<Settings> {
    Ok(app_settings(url)?.store)
}

/// Builds the settings of an instance that uses the store at `url` and listens on free ports.
pub(crate) fn app_settings(url: &str) -> Result<config::Settings> {
    let text = format!(
        "[upstream]\nurl = \"http://127.0.0.1:1\"\n[store]\nurl = \"{url}\"\ntimeout = \"60s\"\nmax_size = \"1024GiB\"\n\
         [server]\nlisten = \"127.0.0.1:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\ntoken = \"{ADMIN_TOKEN}\"\n\
         [defaults]\nlease = \"10m\"\n"
    );
    let parsed = config::parse(&text, "benchmark", Path::new("/"), &|_| None);
    Ok(parsed.map_err(|diagnostics| format!("{diagnostics:?}"))?.settings)
}

/// Adds long-lived records, in record ID order if `is_sorted`.
pub(crate) async fn fill(store: &Arc<Store>, numbers: Range<u64>, is_sorted: bool) -> Result<RunStats> {
    let mut numbers: Vec<u64> = numbers.collect();
    if is_sorted {
        numbers.sort_by_cached_key(|number| id_prefix(*number));
    }
    run_pairs(store, numbers.into_iter(), FILL_CONCURRENCY, LONG_RETENTION).await
}

/// Runs the measured workload on a store of `size` records.
pub(crate) async fn measure(store: &Arc<Store>, size: u64) -> Result<RunStats> {
    let first = FIRST_TEMPORARY_RECORD * size.ilog10() as u64;
    run_pairs(store, first..first + PAIRS, MEASURE_CONCURRENCY, SHORT_RETENTION).await
}

/// Writes at full load until the process is killed.
pub(crate) async fn run_forever(store: &Arc<Store>, size: u64) -> Result<RunStats> {
    let first = FIRST_TEMPORARY_RECORD * size.ilog10() as u64 + PAIRS;
    run_pairs(store, first..u64::MAX, FILL_CONCURRENCY, SHORT_RETENTION).await
}

/// Reads random records one at a time. Returns the mean latency in microseconds.
pub(crate) async fn read(store: &Arc<Store>, size: u64) -> Result<f64> {
    let started = Instant::now();
    for read in 0..READS {
        // Use a hash as a deterministic random number.
        let number = id_prefix(FIRST_TEMPORARY_RECORD - read) % size;
        let found = store.read(&record_id(number)).await?.ok_or("a stored record is missing")?;
        if !matches!(found.record.state, State::Completed(_)) {
            return Err(format!("record {number} has no stored response").into());
        }
    }
    Ok(started.elapsed().as_secs_f64() * 1e6 / READS as f64)
}

async fn run_pairs(
    store: &Arc<Store>,
    numbers: impl Iterator<Item = u64> + Send + 'static,
    concurrency: u64,
    retention: Duration,
) -> Result<RunStats> {
    let numbers = Arc::new(Mutex::new(numbers));
    let (started, cpu) = (Instant::now(), process_cpu_time());
    let mut callers = JoinSet::new();
    for _ in 0..concurrency {
        let (store, numbers) = (Arc::clone(store), Arc::clone(&numbers));
        callers.spawn(async move {
            let mut stats = RunStats::default();
            loop {
                let next = numbers.lock().unwrap_or_else(PoisonError::into_inner).next();
                let Some(number) = next else { return Ok::<_, StoreError>(stats) };
                stats.rejected += run_pair(&store, number, retention, &mut stats.claims).await?;
                stats.pairs += 1;
            }
        });
    }
    let mut stats = RunStats::default();
    while let Some(task_stats) = callers.join_next().await {
        let task_stats = task_stats??;
        stats.pairs += task_stats.pairs;
        stats.claims.extend(&task_stats.claims);
        stats.rejected += task_stats.rejected;
    }
    (stats.elapsed, stats.cpu) = (started.elapsed(), process_cpu_time().saturating_sub(cpu));
    Ok(stats)
}

/// Claims and completes one record. Returns how many times the claim was rejected first.
async fn run_pair(
    store: &Store,
    number: u64,
    retention: Duration,
    claims: &mut LatencyHistogram,
) -> std::result::Result<u64, StoreError> {
    let id = record_id(number);
    let token = ClaimToken(std::array::from_fn(|byte| id.0[byte]));
    let record = |state, retention| Record {
        token,
        fingerprint: Fingerprint(id.0),
        caller: CallerTag([2; 32]),
        lease: Duration::from_secs(60),
        retention,
        started_at: WallMillis(1_800_000_000_000),
        details: None,
        route: RouteName::from("payments"),
        state,
    };
    let (mut rejected, first_attempt) = (0, Instant::now());
    loop {
        let started = Instant::now();
        match store.swap(&id, Expect::Absent, &Write::Claim(record(State::Claimed, LONG_RETENTION))).await {
            Ok(SwapResult::Applied) => {
                claims.add(started.elapsed());
                break;
            }
            // The claim was not applied, so retry as a client would.
            Err(StoreError::Busy | StoreError::Unreachable(_) | StoreError::Suspended(_))
                if first_attempt.elapsed() < RETRY_TIMEOUT =>
            {
                rejected += 1;
                sleep(Duration::from_millis(10)).await;
            }
            Ok(swapped) => return Err(unexpected(number, &swapped)),
            Err(error) => return Err(error),
        }
    }
    match store.swap(&id, Expect::HeldBy(token), &Write::Complete(record(completed_state(), retention))).await? {
        SwapResult::Applied => Ok(rejected),
        swapped @ (SwapResult::Recreated | SwapResult::Conflict { .. }) => Err(unexpected(number, &swapped)),
    }
}

fn unexpected(number: u64, swapped: &SwapResult) -> StoreError {
    StoreError::Refused(format!("record {number}: {swapped:?}"))
}

/// Hashes `number`, so that consecutive records are scattered like real ones.
pub(crate) fn record_id(number: u64) -> RecordId {
    RecordId(Sha256::digest(number.to_be_bytes()).into())
}

fn id_prefix(number: u64) -> u64 {
    let id = record_id(number).0;
    u64::from_be_bytes(std::array::from_fn(|byte| id[byte]))
}

fn completed_state() -> State {
    State::Completed(StoredResponse {
        status: Some(StatusCode::OK),
        headers: Vec::new(),
        body: StoredBody::Full { bytes: Bytes::from_static(&[b'x'; 200]), trailers: Vec::new() },
    })
}

pub(crate) fn process_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
