//! Lists the calls to the upstream that are running without a claim, for the report.

use std::{collections::BTreeMap, mem::DropGuard, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The report blames the upstream for a call that has run this long.
pub(crate) const SLOW_CALL: Duration = Duration::from_secs(5);

/// The lookups of callers and the requests of shadow routes. Executions are not here, because the
/// table of their claims already lists them.
#[derive(Debug, Default)]
pub(crate) struct RunningCalls(Mutex<BTreeMap<u64, Instant>>);

impl RunningCalls {
    /// Lists a call until the returned guard is dropped.
    #[must_use]
    pub(crate) fn start(&self) -> DropGuard<u64, impl FnOnce(u64)> {
        let mut calls = self.0.lock();
        let id = calls.last_key_value().map_or(0, |(last, _)| last + 1);

        calls.insert(id, Instant::now());
        DropGuard::new(id, |id| {
            self.0.lock().remove(&id);
        })
    }

    /// Returns when each call started.
    pub(crate) fn running_since(&self) -> Vec<Instant> {
        self.0.lock().values().copied().collect()
    }
}
