//! Redis store benchmark: throughput, latency, CPU and memory at each size.

use std::{path::Path, time::Duration};

use oncegate::internal::store;
use redis::{Client, Connection, InfoDict, cmd};

use crate::{Result, server::Redis, workload};

/// The results for one store size. A pair is one claim and its completion.
pub(crate) struct Row {
    pub(crate) size: u64,
    pub(crate) pairs_per_second: f64,
    /// CPU time per pair: in Redis, and in this process.
    pub(crate) cpu_us: [f64; 2],
    /// Claim latency: p50 and p99.
    pub(crate) claim_us: [f64; 2],
    pub(crate) read_us: f64,
    pub(crate) bytes_per_record: f64,
    pub(crate) fill_pairs_per_second: f64,
    pub(crate) fill_claim_max_us: f64,
}

/// An upper bound that allows for Redis resizing its hash table.
const PEAK_BYTES_PER_RECORD: u64 = 1000;

/// Measures each size that fits in memory and passes the results to `on_row`.
pub(crate) async fn grow(directory: &Path, sizes: &[u64], mut on_row: impl FnMut(Row)) -> Result<()> {
    let server = Redis::start(directory)?;
    let mut connection = Client::open(format!("unix:{}", server.socket().display()))?.get_connection()?;
    let store = store::open(&workload::settings(&format!("redis+unix:{}", server.socket().display()))?).await?;
    // The first claim on an empty Redis waits for the startup checks, so keep it out of the measurement.
    let mut size = 0;
    workload::fill(&store, 0..1, false).await?;
    let (empty, _) = usage(&mut connection)?;
    for &next in sizes {
        if available_memory()? < (next - size) * PEAK_BYTES_PER_RECORD {
            eprintln!("Redis: not enough memory for {next} records; skipping");
            break;
        }
        let fill_stats = workload::fill(&store, size.max(1)..next, false).await?;
        size = next;
        let read_us = workload::read(&store, size).await?;
        let (full, before) = usage(&mut connection)?;
        let stats = workload::measure(&store, size).await?;
        let (_, after) = usage(&mut connection)?;
        on_row(Row {
            size,
            pairs_per_second: stats.per_second(),
            cpu_us: [stats.micros_per_pair(after.saturating_sub(before)), stats.micros_per_pair(stats.cpu)],
            claim_us: [0.5, 0.99].map(|quantile| stats.claims.quantile(quantile)),
            read_us,
            bytes_per_record: full.saturating_sub(empty) as f64 / size as f64,
            fill_pairs_per_second: fill_stats.per_second(),
            fill_claim_max_us: fill_stats.claims.max_us(),
        });
    }
    Ok(())
}

/// Returns the memory (in bytes) and total CPU time used by Redis.
pub(crate) fn usage(connection: &mut Connection) -> Result<(u64, Duration)> {
    let info: InfoDict = cmd("INFO").query(connection)?;
    let seconds = |name| info.get::<f64>(name).ok_or("the INFO reply has no CPU time");
    let cpu = seconds("used_cpu_user")? + seconds("used_cpu_sys")?;
    Ok((info.get("used_memory").ok_or("the INFO reply has no used_memory")?, Duration::from_secs_f64(cpu)))
}

/// Returns the machine's available memory in bytes.
fn available_memory() -> Result<u64> {
    Ok(crate::machine::read_proc_kib("/proc/meminfo", "MemAvailable:")? << 10)
}
