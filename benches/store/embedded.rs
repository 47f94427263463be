//! Embedded store benchmark. At each size a child process fills and measures the store, and is then killed so that
//! recovery can be timed.

use std::{
    env,
    fs::metadata,
    io::{BufRead, BufReader, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use oncegate::internal::store::{self, OpenError, Store};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{
    Result,
    machine::read_proc_kib,
    workload::{self, process_cpu_time},
};

/// From this size on, the store is filled in record ID order, which is several times faster. Measurements always use
/// random order.
pub(crate) const SORTED_FROM: u64 = 100_000;

/// The results that the child process prints as JSON. A pair is one claim and its completion.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measurements {
    pub(crate) pairs_per_second: f64,
    /// CPU time per pair.
    pub(crate) cpu_us: f64,
    /// Claim latency: p50, p99 and maximum.
    pub(crate) claim_us: [f64; 3],
    pub(crate) read_us: f64,
    /// File length and allocated size.
    pub(crate) file_bytes: [u64; 2],
    pub(crate) rss_bytes: u64,
    pub(crate) fill_pairs_per_second: f64,
    /// Claim latency while filling: p99.9 and maximum.
    pub(crate) fill_claim_us: [f64; 2],
    /// Temporarily rejected claims: while filling, and while measuring.
    pub(crate) rejected: [u64; 2],
}

/// The results for one store size.
pub(crate) struct Row {
    pub(crate) size: u64,
    pub(crate) measurements: Measurements,
    pub(crate) open_after_kill: Duration,
    pub(crate) open_after_close: Duration,
}

const LOAD_BEFORE_KILL: Duration = Duration::from_secs(10);

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Grows the store from `from` to `size` records and measures it.
pub(crate) async fn grow(file: &Path, from: u64, size: u64) -> Result<Row> {
    let child = Command::new(env::current_exe()?)
        .arg("fill")
        .arg(file)
        .args([from.to_string(), size.to_string()])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut child = KillOnDrop(child);
    let mut line = String::new();
    BufReader::new(child.0.stdout.take().ok_or("the child process has no stdout")?).read_line(&mut line)?;
    let measurements = serde_json::from_str(&line).map_err(|_| "the child process failed to fill the store")?;
    // The child keeps writing, so it is killed with a write-ahead log and open claims.
    sleep(LOAD_BEFORE_KILL).await;
    drop(child);

    let (store, open_after_kill) = open(file).await?;
    drop(store);
    let (store, open_after_close) = open(file).await?;
    drop(store);
    Ok(Row { size, measurements, open_after_kill, open_after_close })
}

/// Entry point of the child process.
pub(crate) async fn fill(file: &Path, from: u64, size: u64) -> Result<()> {
    let (store, _) = open(file).await?;
    let fill_stats = workload::fill(&store, from..size, from >= SORTED_FROM).await?;
    // Wait for the deletion of expired records to finish, so that it does not affect the measurement.
    let mut before = process_cpu_time();
    loop {
        sleep(Duration::from_secs(1)).await;
        let now = process_cpu_time();
        if now.saturating_sub(before) < Duration::from_millis(50) {
            break;
        }
        before = now;
    }
    let file_metadata = metadata(file)?;
    let read_us = workload::read(&store, size).await?;
    let stats = workload::measure(&store, size).await?;
    let measurements = Measurements {
        pairs_per_second: stats.per_second(),
        cpu_us: stats.micros_per_pair(stats.cpu),
        claim_us: [stats.claims.quantile(0.5), stats.claims.quantile(0.99), stats.claims.max_us()],
        read_us,
        file_bytes: [file_metadata.len(), file_metadata.blocks() * 512],
        rss_bytes: read_proc_kib("/proc/self/status", "VmRSS:")? << 10,
        fill_pairs_per_second: fill_stats.per_second(),
        fill_claim_us: [fill_stats.claims.quantile(0.999), fill_stats.claims.max_us()],
        rejected: [fill_stats.rejected, stats.rejected],
    };
    let mut out = std::io::stdout();
    writeln!(out, "{}", serde_json::to_string(&measurements)?)?;
    out.flush()?;
    // The timeout stops this process if the parent never kills it.
    drop(timeout(Duration::from_secs(60), workload::run_forever(&store, size)).await);
    Ok(())
}

/// Opens the store and returns the time that took.
async fn open(file: &Path) -> Result<(Arc<Store>, Duration)> {
    let settings = workload::settings(&format!("file:{}", file.display()))?;
    loop {
        let started = Instant::now();
        match store::open(&settings).await {
            Ok(store) => return Ok((store, started.elapsed())),
            // The previous handle's writer thread is still closing the file.
            Err(OpenError::InUse(_)) => sleep(Duration::from_millis(100)).await,
            Err(error) => return Err(error.into()),
        }
    }
}
