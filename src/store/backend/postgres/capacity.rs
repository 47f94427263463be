//! Applies `store.max_size`, and stops new claims while the server's disk is full.
//!
//! SQL cannot see the free space, so only a failed write shows that it has run out. Small claims
//! would still fit in the table's pages, and their outcomes would not. Claims therefore wait until
//! a large test write has committed.

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use parking_lot::Mutex;
use tokio_postgres::types::Type;

use super::{column, int4, pool::Pool, unexpected_reply};
use crate::store::{
    Health, StoreError,
    checks::{health::LowCapacity, suspension::SuspendReason, usage::Space},
};

/// The least size of a test write, in bytes.
const MIN_TEST_SIZE: usize = 1 << 20;
const TEST_INTERVAL: Duration = Duration::from_secs(1);

/// The estimate reads one row for every so much of the limit that is in use, so an empty store
/// costs nothing.
const STEPS_PER_LIMIT: u64 = 16_384;

/// The least time for the statements of a check. No request waits for them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Capacity {
    /// `store.max_size`
    max_size: u64,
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

    /// Records that a write of `size` bytes failed for lack of space.
    pub(super) fn record_disk_full(&self, size: usize) {
        let first = DiskFull {
            test_size: MIN_TEST_SIZE,
            next_test: Instant::now() + TEST_INTERVAL,
        };
        let mut disk_full = self.disk_full.lock();
        let disk_full = disk_full.get_or_insert(first);
        disk_full.test_size = disk_full.test_size.max(size);
    }

    /// Fails with [`SuspendReason::Full`] from a failed write until a successful test write.
    pub(super) fn check_disk(&self) -> Result<(), StoreError> {
        if self.disk_full.lock().is_some() {
            Err(StoreError::Suspended(SuspendReason::Full))
        } else {
            Ok(())
        }
    }

    /// Makes a test write if one is due, and estimates the size of the records.
    pub(super) async fn measure(&self, pool: &Pool) -> Result<Health, StoreError> {
        let limit = CHECK_TIMEOUT.max(pool.timeout());
        if let Some(size) = self.start_test() {
            let (session, size) = (pool.get().await?, int4(size));
            if session
                .query_within(
                    "SELECT oncegate.test_write($1)",
                    &[(&size, Type::INT4)],
                    limit,
                )
                .await
                .is_ok()
            {
                *self.disk_full.lock() = None;
            }
        }
        let step = (self.max_size / STEPS_PER_LIMIT) as f64;
        let sql = "SELECT oncegate.estimate_size($1) AS used";
        let rows = pool
            .get()
            .await?
            .query_within(sql, &[(&step, Type::FLOAT8)], limit)
            .await?;
        let used =
            column::<i64>(rows.first().ok_or_else(unexpected_reply)?, "used")?.unsigned_abs();
        let message = if self.check_disk().is_err() {
            Some(
                "PostgreSQL has run out of disk space; free some, and lower store.max_size"
                    .to_owned(),
            )
        } else {
            (used >= self.max_size).then(|| {
                let (used, limit) = (ByteSize(used), ByteSize(self.max_size));
                format!(
                    "the store uses about {used} and its limit is {limit}; raise store.max_size or \
                     shorten `retention`"
                )
            })
        };
        Ok(Health {
            low_capacity: message.map(|message| LowCapacity {
                reason: SuspendReason::Full,
                message,
            }),
            space: Some(Space {
                used,
                limit: self.max_size,
            }),
            ..Health::default()
        })
    }

    /// Returns the size of the test write, if one is due.
    fn start_test(&self) -> Option<usize> {
        let (now, mut disk_full) = (Instant::now(), self.disk_full.lock());
        let due = disk_full
            .as_mut()
            .filter(|disk_full| disk_full.next_test <= now)?;
        due.next_test = now + TEST_INTERVAL;
        Some(due.test_size)
    }
}
