//! Keeps this instance's status in a shared store, from its start to its shutdown.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    admin::{Admin, api_types::Reloaded},
    report::{FailedCheck, Reporter},
    runtime::shutdown::{Phase, Shutdown},
    store::Store,
    telemetry::log::with_sources,
};

const INTERVAL: Duration = Duration::from_secs(10);

/// After this many failed writes in a row, the previous status is about to expire.
const FAILURES_TO_WARN: u32 = 3;

/// How long the answer to a reload waits for the store, in total.
const RELOAD_WAIT: Duration = Duration::from_secs(1);

pub(super) struct StatusWriter {
    store: Arc<Store>,
    admin: Arc<Admin>,
    reporter: Arc<Reporter>,
    /// The writes that have failed in a row. This lock is held during a write, so that an older
    /// status cannot replace a newer one.
    failures: Mutex<u32>,
    stop: CancellationToken,
}

impl StatusWriter {
    /// Writes the status now, periodically and when the instance starts to drain.
    pub(super) fn start(
        store: Arc<Store>,
        admin: Arc<Admin>,
        reporter: Arc<Reporter>,
        shutdown: Shutdown,
    ) -> Arc<Self> {
        let writer = Arc::new(Self {
            store,
            admin,
            reporter,
            failures: Mutex::default(),
            stop: CancellationToken::new(),
        });

        tokio::spawn(Arc::clone(&writer).run(shutdown));
        writer
    }

    async fn run(self: Arc<Self>, shutdown: Shutdown) {
        // An instance that is still getting ready must not fail the `--check` of the others.
        self.write(Vec::new()).await;

        let mut is_draining = false;
        loop {
            tokio::select! {
                () = sleep(INTERVAL) => {}
                () = shutdown.reached(Phase::NotReady), if !is_draining => is_draining = true,
                () = self.stop.cancelled() => return,
            }
            Arc::clone(&self).update().await;
        }
    }

    /// Writes the status, and meanwhile adds the instances that lack its routes to `reply`.
    pub(super) async fn after_reload(self: Arc<Self>, reply: Option<&mut Reloaded>) {
        // As a task, a slow write still finishes after the answer.
        let update = tokio::spawn(Arc::clone(&self).update());
        let started = Instant::now();

        if let Some(reply) = reply {
            let stored = self.store.read_statuses(RELOAD_WAIT).await;
            let others = self.reporter.others(stored, started);
            reply.other_instances = self.reporter.with_other_routes(&others);
            reply.warnings.extend(others.gap);
        }
        let _ = timeout_at(started + RELOAD_WAIT, update).await;
    }

    /// Writes the status with the current results of the readiness checks.
    async fn update(self: Arc<Self>) {
        self.write(self.admin.failed_checks().await).await;
    }

    async fn write(&self, failed: Vec<FailedCheck>) {
        let mut failures = self.failures.lock().await;
        if self.stop.is_cancelled() {
            return;
        }

        // With thousands of routes, this would hold up the other tasks of its thread.
        let (reporter, checks) = (Arc::clone(&self.reporter), self.admin.checks(failed));
        let Ok(status) = spawn_blocking(move || reporter.encoded_status(checks)).await else {
            return;
        };

        let written = self.store.write_status(&self.reporter.id, &status);
        let Err(error) = written.await else {
            *failures = 0;
            return;
        };
        *failures = failures.saturating_add(1);
        if *failures == FAILURES_TO_WARN {
            tracing::warn!(
                error = with_sources(&error),
                "cannot write this instance's status, so the reports of others will omit it"
            );
        }
    }

    pub(super) async fn remove(&self) {
        self.stop.cancel();
        let _no_write = self.failures.lock().await;

        // If this fails, the status expires.
        let _ = self.store.remove_status(&self.reporter.id).await;
    }
}
