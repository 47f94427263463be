//! Applies `store.max_size`, and stops new claims while the server's disk is full.
//!
//! SQL cannot see the free disk space, so only a failed write shows that it has run out. A claim is
//! small, and may still fit in a page that the table already has. Its request would then execute,
//! and the larger outcome could not be stored. Claims are therefore refused from the first such
//! failure until a large *test write* of dummy rows has committed.

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use parking_lot::Mutex;
use tokio_postgres::types::Type;

use super::{
    column, first_row, int4,
    pool::{Params, Pool},
};
use crate::store::{
    Health, StoreError,
    checks::{health::LowCapacity, suspension::SuspendReason, usage::Space},
};

const TEST_WRITE: &str = "SELECT oncegate.test_write($1)";
const ESTIMATE_SIZE: &str = "SELECT oncegate.estimate_size($1) AS used";

/// The least size of a test write, in bytes.
const MIN_TEST_SIZE: usize = 1 << 20;

const TEST_INTERVAL: Duration = Duration::from_secs(1);

/// `oncegate.estimate_size` reads a sample of the rows, each of which stands for at least
/// `store.max_size` divided by this number. With a limit of 1 GiB, it reads at most about one row
/// per 64 KiB of records, and so almost nothing in a nearly empty store.
const SAMPLE_RESOLUTION: u64 = 16_384;

/// The time limit of the statements here, unless `store.timeout` is longer. No request waits for
/// them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Capacity {
    max_size: u64,
    /// This is set from a write that fails for lack of space until a test write succeeds.
    disk_full: Mutex<Option<DiskFull>>,
}

struct DiskFull {
    /// The size of the test write in bytes, which is at least that of every write that has failed.
    test_size: usize,
    next_test: Instant,
}

impl Capacity {
    pub(super) fn new(max_size: u64) -> Self {
        Self {
            max_size,
            disk_full: Mutex::default(),
        }
    }

    pub(super) fn record_disk_full(&self, size: usize) {
        let first_failure = DiskFull {
            test_size: MIN_TEST_SIZE,
            next_test: Instant::now() + TEST_INTERVAL,
        };

        let mut guard = self.disk_full.lock();
        let disk_full = guard.get_or_insert(first_failure);
        disk_full.test_size = disk_full.test_size.max(size);
    }

    pub(super) fn check_disk(&self) -> Result<(), StoreError> {
        if self.is_disk_full() {
            return Err(StoreError::Suspended(SuspendReason::Full));
        }
        Ok(())
    }

    pub(super) async fn measure(&self, pool: &Pool) -> Result<Health, StoreError> {
        let time_limit = CHECK_TIMEOUT.max(pool.timeout());
        self.test_disk_if_due(pool, time_limit).await?;
        let used = self.estimate_size(pool, time_limit).await?;

        let space = Space {
            used,
            limit: self.max_size,
        };
        Ok(Health {
            low_capacity: self.low_capacity(used),
            space: Some(space),
            ..Health::default()
        })
    }

    async fn test_disk_if_due(&self, pool: &Pool, time_limit: Duration) -> Result<(), StoreError> {
        let Some(size) = self.start_test() else {
            return Ok(());
        };

        let session = pool.get().await?;
        let params: &Params<'_> = &[(&int4(size), Type::INT4)];
        let written = session.query_within(TEST_WRITE, params, time_limit).await;
        // A failed test is not an error of the health poll. The disk just stays marked as full.
        if written.is_ok() {
            *self.disk_full.lock() = None;
        }
        Ok(())
    }

    /// If a test write is due, returns its size and schedules the next one.
    fn start_test(&self) -> Option<usize> {
        let now = Instant::now();
        let mut guard = self.disk_full.lock();
        let disk_full = guard.as_mut()?;
        if now < disk_full.next_test {
            return None;
        }

        disk_full.next_test = now + TEST_INTERVAL;
        Some(disk_full.test_size)
    }

    async fn estimate_size(&self, pool: &Pool, time_limit: Duration) -> Result<u64, StoreError> {
        let min_bytes_per_sample = (self.max_size / SAMPLE_RESOLUTION) as f64;
        let params: &Params<'_> = &[(&min_bytes_per_sample, Type::FLOAT8)];

        let session = pool.get().await?;
        let rows = session
            .query_within(ESTIMATE_SIZE, params, time_limit)
            .await?;

        let used: i64 = column(first_row(&rows)?, "used")?;
        // SQL has no unsigned type, and the estimate is never negative.
        Ok(used.unsigned_abs())
    }

    fn low_capacity(&self, used: u64) -> Option<LowCapacity> {
        let message = if self.is_disk_full() {
            "PostgreSQL has run out of disk space; free some, and lower store.max_size".to_owned()
        } else if used >= self.max_size {
            let used = ByteSize(used);
            let limit = ByteSize(self.max_size);
            format!(
                "the store uses about {used} and its limit is {limit}; raise store.max_size or \
                 shorten `retention`"
            )
        } else {
            return None;
        };

        Some(LowCapacity {
            reason: SuspendReason::Full,
            message,
        })
    }

    fn is_disk_full(&self) -> bool {
        self.disk_full.lock().is_some()
    }
}
