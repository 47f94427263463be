//! Counts the records whose outcome is unknown, using the store's index of *unresolved* (claimed or
//! unknown) records.
//!
//! Nothing is written when a lease expires, so the claims of a dead instance can only be found by
//! polling. A background task does that, reports unknown records as metrics and log events, and
//! rebuilds the index if it is incomplete.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use oncegate_core::idempotency::{
    RecordId, RecordSummary, RouteName, StateKind, UnknownReason, WallMillis,
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    runtime::shutdown::{Phase, Shutdown},
    store::{
        Cursor, Store, StoreError,
        backend::{Selection, listing::IndexProgress},
    },
    telemetry::{
        LogLimiter,
        log::with_sources,
        metrics::{Metrics, NO_ROUTE, Sample},
        timestamp,
    },
};

/// Records per read of the index. It is small because Redis cannot process claims while it reads a
/// page.
const PAGE_SIZE: usize = 100;
/// Bounds the work and memory of one count to 20,000 records.
const MAX_PAGES: usize = 200;

/// A record whose outcome is unknown. Times are by this instance's wall clock, except for
/// `started_at`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct UnknownRecord {
    route: RouteName,
    started_at: WallMillis,
    expires_at: WallMillis,
    /// Whether less than a quarter of the retention remains.
    is_expiring: bool,
    /// Whether the cause is an expired lease, whose holder may still store an outcome.
    has_expired_lease: bool,
}

impl UnknownRecord {
    /// Returns `None` for a record that was written in shadow mode, or one whose outcome is not
    /// unknown.
    fn new(summary: &RecordSummary, now: WallMillis) -> Option<Self> {
        let is_unknown = matches!(summary.effective_state(), StateKind::Unknown(_))
            && !summary.route.is_shadow();
        let since_last_write = summary.idle;
        let remaining = summary.retention.saturating_sub(since_last_write);
        is_unknown.then(|| Self {
            route: summary.route.clone(),
            started_at: summary.started_at,
            expires_at: WallMillis(
                now.0
                    .saturating_add(u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX)),
            ),
            is_expiring: remaining < summary.retention / 4,
            has_expired_lease: summary.effective_state()
                == StateKind::Unknown(UnknownReason::LeaseExpired),
        })
    }
}

/// Statistics of a set of unknown records. All fields are zero for an empty set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnknownTotals {
    /// The number of records.
    pub count: u32,
    /// The number of records that have less than a quarter of their retention left.
    pub expiring: u32,
    /// The time since the oldest request arrived.
    pub oldest_age: Duration,
    /// The time until the first record expires.
    pub earliest_expiry: Duration,
}

impl UnknownTotals {
    fn add(&mut self, record: &UnknownRecord, now: WallMillis) {
        let remaining = record.expires_at.since(now);
        self.earliest_expiry = if self.count == 0 {
            remaining
        } else {
            self.earliest_expiry.min(remaining)
        };
        self.oldest_age = self.oldest_age.max(now.since(record.started_at));
        self.count += 1;
        self.expiring += u32::from(record.is_expiring);
    }
}

/// The result of reading the index once.
#[derive(Debug, Default)]
struct Snapshot {
    records: BTreeMap<RecordId, UnknownRecord>,
    /// False if the index is incomplete, could not be read, or has too many entries.
    is_complete: bool,
}

impl Snapshot {
    async fn read(store: &Store) -> Self {
        let (mut records, mut is_complete, mut cursor) = (BTreeMap::new(), true, Cursor::Start);
        for _ in 0..MAX_PAGES {
            // An error or a rejected cursor (`None`) leaves the snapshot incomplete. The store logs
            // its own outages.
            let Ok(Some(page)) = store
                .list_unmetered(Selection::Unresolved, &cursor, PAGE_SIZE)
                .await
            else {
                break;
            };
            let now = timestamp::now();
            for listed in &page.records {
                if let Ok(summary) = &listed.summary
                    && let Some(record) = UnknownRecord::new(summary, now)
                {
                    records.insert(listed.id, record);
                }
            }
            is_complete &= page.is_complete;
            let Some(next) = page.next else {
                return Self {
                    records,
                    is_complete,
                };
            };
            cursor = next;
            // The memory store never yields, and this thread may also serve requests.
            tokio::task::yield_now().await;
        }
        Self {
            records,
            is_complete: false,
        }
    }

    /// Adds the unexpired records of `previous` if this snapshot is incomplete, so that a store
    /// outage or a lost index does not clear an alert.
    fn fill_from(&mut self, previous: Self, now: WallMillis) {
        if self.is_complete {
            return;
        }
        for (id, record) in previous.records {
            if record.expires_at > now && self.records.len() < PAGE_SIZE * MAX_PAGES {
                self.records.entry(id).or_insert(record);
            }
        }
    }
}

/// Returns the totals over all routes, and whether they include every unknown record.
pub async fn count(store: &Store) -> (UnknownTotals, bool) {
    let (mut totals, snapshot, now) = (
        UnknownTotals::default(),
        Snapshot::read(store).await,
        timestamp::now(),
    );
    snapshot
        .records
        .values()
        .for_each(|record| totals.add(record, now));
    (totals, snapshot.is_complete)
}

/// The pause between two counts.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// After a slow count, the pause is this many times as long as the count took, up to
/// [`MAX_INTERVAL`].
const PAUSE_FACTOR: u32 = 20;
const MAX_INTERVAL: Duration = Duration::from_secs(15);
/// How long instances need to write what they could not during an outage. They retry at least every
/// 5 seconds.
const RECOVERY_TIME: Duration = Duration::from_secs(7);
/// Keeps the events of one count from overflowing the log queue.
const MAX_EVENTS_PER_COUNT: usize = 1024;

/// The totals of the last count, by route label.
#[derive(Default)]
struct Gauges {
    routes: BTreeMap<Arc<str>, UnknownTotals>,
    is_complete: bool,
}

struct Watcher {
    store: Arc<Store>,
    metrics: Arc<Metrics>,
    gauges: Arc<ArcSwap<Gauges>>,
    previous: Snapshot,
    error_log: LogLimiter<600>,
}

/// Registers the gauges and starts the task. It stops, and releases `store`, when the listener
/// closes.
pub(crate) fn spawn_watcher(store: Arc<Store>, metrics: &Arc<Metrics>, shutdown: Shutdown) {
    let gauges = Arc::new(ArcSwap::from_pointee(Gauges::default()));
    let (sampled, weak_metrics) = (Arc::clone(&gauges), Arc::downgrade(metrics));
    metrics.register_sampler(move || {
        weak_metrics
            .upgrade()
            .map(|metrics| sampled.load().samples(&metrics))
            .unwrap_or_default()
    });
    let metrics = Arc::clone(metrics);
    let previous = Snapshot {
        records: BTreeMap::new(),
        is_complete: true,
    };
    let watcher = Watcher {
        store,
        metrics,
        gauges,
        previous,
        error_log: LogLimiter::new(),
    };
    tokio::spawn(async move {
        tokio::select! {
            () = watcher.run() => {}
            () = shutdown.reached(Phase::Draining) => {}
        }
    });
}

impl Watcher {
    /// Repeatedly rebuilds the index, if needed, for up to `rebuild_time`, then counts the unknown
    /// records and pauses.
    async fn run(mut self) {
        let mut rebuild_time = POLL_INTERVAL;
        loop {
            let progress = self.maintain_until(Instant::now() + rebuild_time).await;
            let started = Instant::now();
            self.count().await;
            let pause = (started.elapsed() * PAUSE_FACTOR).clamp(POLL_INTERVAL, MAX_INTERVAL);
            if progress == IndexProgress::Idle {
                sleep(pause).await;
                rebuild_time = POLL_INTERVAL;
            } else {
                // Spend the pause on the unfinished rebuild.
                rebuild_time = pause;
            }
        }
    }

    /// Runs rebuild steps until none remains or `deadline` passes. To limit the load on the store,
    /// each step is followed by a sleep three times as long as the step.
    async fn maintain_until(&mut self, deadline: Instant) -> IndexProgress {
        while Instant::now() < deadline {
            let started = Instant::now();
            let restart = false;
            match self.store.rebuild_index(restart).await {
                Ok(IndexProgress::Rebuilding) => {
                    sleep_until(deadline.min(started + started.elapsed() * 4)).await
                }
                // The store logs its own outages.
                Ok(IndexProgress::Idle) | Err(StoreError::Unreachable(_)) => {
                    return IndexProgress::Idle;
                }
                Err(error) => {
                    if self.error_log.allow() {
                        tracing::warn!(
                            error = with_sources(&error),
                            "cannot maintain the index of unresolved records, so \
                             oncegate_unknown_records may be too low; if this continues, run \
                             `oncegate doctor`"
                        );
                    }
                    return IndexProgress::Idle;
                }
            }
        }
        IndexProgress::Rebuilding
    }

    /// Reads the index, logs what has changed since the previous count, and updates the gauges.
    async fn count(&mut self) {
        let (previous, mut events) = (std::mem::take(&mut self.previous), 0);
        let mut snapshot = Snapshot::read(&self.store).await;
        // The first count after an outage can overtake the outcomes that instances could not write
        // during it.
        let is_new = |id: &RecordId| !previous.records.contains_key(id);
        if !previous.is_complete
            && snapshot
                .records
                .iter()
                .any(|(id, record)| record.has_expired_lease && is_new(id))
        {
            tracing::info!("waiting for delayed outcomes before counting expired claims");
            sleep(RECOVERY_TIME).await;
            snapshot = Snapshot::read(&self.store).await;
        }
        for (id, record) in &snapshot.records {
            // A different start time means that a newer request has replaced the record.
            let known = previous
                .records
                .get(id)
                .filter(|known| known.started_at == record.started_at);
            // Only an expired lease needs logging here. Other unknown outcomes are logged when they
            // are stored.
            let is_new_expired_claim = known.is_none() && record.has_expired_lease;
            let starts_expiring =
                record.is_expiring && !known.is_some_and(|known| known.is_expiring);
            let messages = [
                is_new_expired_claim.then_some(EXPIRED_CLAIM),
                starts_expiring.then_some(EXPIRING),
            ];
            for message in messages.into_iter().flatten() {
                events += 1;
                if events <= MAX_EVENTS_PER_COUNT {
                    log_record(id, record, message);
                }
            }
        }
        if events > MAX_EVENTS_PER_COUNT {
            let omitted = events - MAX_EVENTS_PER_COUNT;
            tracing::warn!(
                omitted,
                "too many unknown records to log; run `oncegate keys list --state unknown`"
            );
        }

        let now = timestamp::now();
        snapshot.fill_from(previous, now);
        let mut gauges = Gauges {
            routes: BTreeMap::new(),
            is_complete: snapshot.is_complete,
        };
        let (labels, no_route) = (self.metrics.route_labels(), Arc::<str>::from(NO_ROUTE));
        for record in snapshot.records.values() {
            // Use only the labels of known routes, so that stored data cannot create new metric
            // series.
            let label = labels.get(&record.route.0).unwrap_or(&no_route);
            gauges
                .routes
                .entry(Arc::clone(label))
                .or_default()
                .add(record, now);
        }
        self.gauges.store(Arc::new(gauges));
        self.previous = snapshot;
    }
}

const EXPIRED_CLAIM: &str =
    "found an expired claim; check whether the upstream executed it, then resolve the record";
const EXPIRING: &str =
    "an unresolved record expires soon; resolve it, or a later retry will execute again";

fn log_record(id: &RecordId, record: &UnknownRecord, message: &str) {
    let (since, expires_at) = (
        timestamp::rfc3339(record.started_at),
        timestamp::rfc3339(record.expires_at),
    );
    tracing::warn!(record_id = %id, route = %record.route, since, expires_at, "{message}");
}

impl Gauges {
    fn samples(&self, metrics: &Metrics) -> Vec<Sample> {
        let (labels, mut samples) = (metrics.route_labels(), Vec::new());
        let mut per_route = |name: &'static str,
                             help: &'static str,
                             value: fn(UnknownTotals) -> f64| {
            for label in &labels {
                let totals = self.routes.get(label).copied().unwrap_or_default();
                samples.push(Sample::gauge(name, help, value(totals)).with_label("route", label));
            }
        };
        per_route(
            "oncegate_unknown_records",
            "Records in the store whose outcome is unknown, including those of other instances",
            |totals| f64::from(totals.count),
        );
        per_route(
            "oncegate_unknown_expiring_records",
            "Unknown records that have less than a quarter of their retention left",
            |totals| f64::from(totals.expiring),
        );
        per_route(
            "oncegate_unknown_oldest_age_seconds",
            "Time since the request of the oldest unknown record arrived, or 0 if there is none",
            |totals| totals.oldest_age.as_secs_f64(),
        );
        per_route(
            "oncegate_unknown_earliest_expiry_seconds",
            "Time until the first unknown record reaches the end of its retention, or 0 if there \
             is none",
            |totals| totals.earliest_expiry.as_secs_f64(),
        );
        samples.push(Sample::gauge(
            "oncegate_unknown_index_complete",
            "1 if the last count of unknown records covered the whole store, otherwise 0",
            f64::from(u8::from(self.is_complete)),
        ));
        samples
    }
}
