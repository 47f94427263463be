//! Counts the records whose outcome is unknown, using the store's index of unresolved records.
//!
//! Nothing is written when a lease expires, so the claims of a dead instance can only be found by
//! polling. A background task does that, reports unknown records as metrics and log events, and
//! rebuilds the index if it is incomplete.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use oncegate_core::{
    data_loss::new_store::MAX_RECONNECT_DELAY,
    idempotency::{RecordId, RecordSummary, RouteName, StateKind, UnknownReason, WallMillis},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    runtime::shutdown::{Phase, Shutdown},
    store::{
        Cursor, Store, StoreError,
        backend::{Selection, listing::IndexProgress},
        retry::MAX_BACKGROUND_DELAY,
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
/// The most pages of one count, which bounds its work and memory.
const MAX_PAGES: usize = 200;
const MAX_RECORDS: usize = PAGE_SIZE * MAX_PAGES;

const MIN_PAUSE: Duration = Duration::from_secs(5);
/// The pause is this many times as long as the last count took, within [`MIN_PAUSE`] and
/// [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 20;
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(15);

/// A rebuild step and the pause after it take this many times as long as the step alone, which
/// limits the load on the store.
const REBUILD_SLOWDOWN: u32 = 4;

/// How long instances need after an outage to store the outcomes whose writes failed during it,
/// besides one `store.timeout` for an attempt that is still waiting when the outage ends.
const RECOVERY_TIME: Duration = MAX_RECONNECT_DELAY.saturating_add(MAX_BACKGROUND_DELAY);

/// The most log events of one count. More could overflow the log queue.
const MAX_EVENTS_PER_COUNT: usize = 1024;

const EXPIRED_CLAIM: &str =
    "found an expired claim; check whether the upstream executed it, then resolve the record";
const EXPIRING: &str =
    "an unresolved record expires soon; resolve it, or a later retry will execute again";

#[derive(Clone, Debug, PartialEq, Eq)]
struct UnknownRecord {
    route: RouteName,
    /// When the request arrived, by the clock of the instance that claimed it.
    started_at: WallMillis,
    /// When the retention ends, by this instance's clock.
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
        let reason = match summary.effective_state() {
            StateKind::Unknown(reason) => reason,
            StateKind::Claimed | StateKind::Completed => return None,
        };
        if summary.route.is_shadow() {
            return None;
        }

        let since_last_write = summary.idle;
        let remaining = summary.retention.saturating_sub(since_last_write);
        let remaining_millis = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);

        Some(Self {
            route: summary.route.clone(),
            started_at: summary.started_at,
            expires_at: WallMillis(now.0.saturating_add(remaining_millis)),
            is_expiring: remaining < summary.retention / 4,
            has_expired_lease: reason == UnknownReason::LeaseExpired,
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
        if record.is_expiring {
            self.expiring += 1;
        }
    }
}

#[derive(Debug, Default)]
struct Snapshot {
    records: BTreeMap<RecordId, UnknownRecord>,
    unreadable: BTreeSet<RecordId>,
    /// False if the index is incomplete, could not be read, or has too many entries.
    is_complete: bool,
}

impl Snapshot {
    async fn read(store: &Store) -> Self {
        let mut snapshot = Self::default();
        // An error leaves the snapshot incomplete. The store logs its own outages.
        let _ = snapshot.add_from_index(store).await;
        snapshot
    }

    /// Adds the records of each page. Those of earlier pages remain after an error.
    async fn add_from_index(&mut self, store: &Store) -> Result<(), StoreError> {
        let mut is_index_complete = true;
        let mut cursor = Cursor::Start;

        for _ in 0..MAX_PAGES {
            let listing = store.list_unmetered(Selection::Unresolved, &cursor, PAGE_SIZE);
            // A rejected cursor leaves the snapshot incomplete.
            let Some(page) = listing.await? else {
                break;
            };

            let now = timestamp::now();
            for listed in &page.records {
                let Ok(summary) = &listed.summary else {
                    self.unreadable.insert(listed.id);
                    continue;
                };
                if let Some(record) = UnknownRecord::new(summary, now) {
                    self.records.insert(listed.id, record);
                }
            }
            is_index_complete &= page.is_complete;

            let Some(next) = page.next else {
                self.is_complete = is_index_complete;
                break;
            };
            cursor = next;

            // The memory store never yields, and this thread may also serve requests.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn count(&self, now: WallMillis) -> UnknownCount {
        let mut totals = UnknownTotals::default();
        for record in self.records.values() {
            totals.add(record, now);
        }
        UnknownCount {
            totals,
            unreadable: self.unreadable.len() as u32,
            is_complete: self.is_complete,
        }
    }

    fn has_new_expired_claim(&self, previous: &Self) -> bool {
        self.records
            .iter()
            .any(|(id, record)| record.has_expired_lease && !previous.records.contains_key(id))
    }

    /// Adds the unexpired records of `previous` if this snapshot is incomplete, so that a store
    /// outage or a lost index does not clear an alert.
    fn fill_from(&mut self, previous: Self, now: WallMillis) {
        if self.is_complete {
            return;
        }

        for (id, record) in previous.records {
            if record.expires_at > now && self.records.len() < MAX_RECORDS {
                self.records.entry(id).or_insert(record);
            }
        }
    }
}

/// The result of [`count`].
#[derive(Clone, Copy, Debug, Default)]
pub struct UnknownCount {
    /// The totals over all routes.
    pub totals: UnknownTotals,
    /// The number of entries in the index whose records cannot be decoded, and may be unknown too.
    pub unreadable: u32,
    /// Whether the count covers the whole store.
    pub is_complete: bool,
}

impl UnknownCount {
    /// Returns whether the totals certainly include every unknown record.
    pub(crate) fn is_exact(&self) -> bool {
        self.is_complete && self.unreadable == 0
    }

    /// Returns the words that precede the number in a message.
    pub(crate) fn qualifier(&self) -> &'static str {
        if self.is_exact() { "" } else { "at least " }
    }
}

/// Makes one count, independently of the background task.
pub async fn count(store: &Store) -> UnknownCount {
    Snapshot::read(store).await.count(timestamp::now())
}

/// Like [`count`], but fails if the store does, instead of returning an incomplete count.
pub(crate) async fn try_count(store: &Store) -> Result<UnknownCount, StoreError> {
    let mut snapshot = Snapshot::default();
    snapshot.add_from_index(store).await?;
    Ok(snapshot.count(timestamp::now()))
}

/// Gives access to the background task's latest count.
#[derive(Default)]
pub(crate) struct LatestCount(Arc<ArcSwap<Gauges>>);

impl LatestCount {
    pub(crate) fn get(&self) -> UnknownCount {
        self.0.load().count
    }

    /// Like [`get`](Self::get), but counts again if that is cheap, so that the first unknown records
    /// show at once.
    pub(crate) async fn current(&self, store: &Store) -> UnknownCount {
        const MAX_WAIT: Duration = Duration::from_secs(1);

        let latest = self.get();
        if latest.totals.count as usize >= PAGE_SIZE {
            return latest;
        }

        match timeout(MAX_WAIT, count(store)).await {
            Ok(current) if current.is_complete || current.totals.count > latest.totals.count => {
                current
            }
            Ok(_) => UnknownCount {
                is_complete: false,
                ..latest
            },
            Err(_) => latest,
        }
    }
}

struct Watcher {
    store: Arc<Store>,
    store_timeout: Duration,
    metrics: Arc<Metrics>,
    gauges: Arc<ArcSwap<Gauges>>,
    /// The result of the last count, so that only changes are logged.
    previous: Snapshot,
    error_log: LogLimiter<600>,
}

/// Registers the gauges and starts the task. It stops, and drops `store`, when shutdown closes the
/// listener.
pub(crate) fn spawn_watcher(
    store: Arc<Store>,
    store_timeout: Duration,
    metrics: &Arc<Metrics>,
    shutdown: Shutdown,
) -> LatestCount {
    let gauges = Arc::new(ArcSwap::from_pointee(Gauges::default()));

    let sampled_gauges = Arc::clone(&gauges);
    // `metrics` owns the sampler, so a strong reference would be a cycle.
    let weak_metrics = Arc::downgrade(metrics);
    metrics.register_sampler(move || match weak_metrics.upgrade() {
        Some(metrics) => sampled_gauges.load().samples(&metrics),
        None => Vec::new(),
    });

    let watcher = Watcher {
        store,
        store_timeout,
        metrics: Arc::clone(metrics),
        gauges: Arc::clone(&gauges),
        // `Watcher::count` takes an incomplete previous snapshot as a sign of an outage, and may
        // then wait. The first count follows no outage, so this snapshot is marked as complete.
        previous: Snapshot {
            is_complete: true,
            ..Snapshot::default()
        },
        error_log: LogLimiter::new(),
    };
    tokio::spawn(async move {
        tokio::select! {
            () = watcher.run() => {}
            () = shutdown.reached(Phase::Draining) => {}
        }
    });
    LatestCount(gauges)
}

impl Watcher {
    async fn run(mut self) {
        let mut rebuild_time = MIN_PAUSE;
        loop {
            let progress = self.rebuild_until(Instant::now() + rebuild_time).await;

            let started = Instant::now();
            self.count().await;
            let pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);

            match progress {
                IndexProgress::Idle => {
                    sleep(pause).await;
                    rebuild_time = MIN_PAUSE;
                }
                // The rebuild is unfinished, so the time until the next count is spent on it
                // instead of sleeping.
                IndexProgress::Rebuilding => rebuild_time = pause,
            }
        }
    }

    async fn rebuild_until(&mut self, deadline: Instant) -> IndexProgress {
        while Instant::now() < deadline {
            let started = Instant::now();
            match self.store.rebuild_index().await {
                Ok(IndexProgress::Rebuilding) => {
                    let next_step = started + started.elapsed() * REBUILD_SLOWDOWN;
                    sleep_until(next_step.min(deadline)).await;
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

    async fn count(&mut self) {
        let previous = std::mem::take(&mut self.previous);
        let mut snapshot = Snapshot::read(&self.store).await;

        // The first count after an outage can run before the instances have stored the outcomes
        // that they could not write during it. Their claims would be reported as expired.
        let may_follow_outage = !previous.is_complete;
        if may_follow_outage && snapshot.has_new_expired_claim(&previous) {
            tracing::info!("waiting for delayed outcomes before counting expired claims");
            sleep(self.store_timeout + RECOVERY_TIME).await;
            snapshot = Snapshot::read(&self.store).await;
        }
        log_changes(&previous, &snapshot);

        let now = timestamp::now();
        snapshot.fill_from(previous, now);
        let gauges = Gauges::new(&snapshot, &self.metrics, now);
        self.gauges.store(Arc::new(gauges));
        self.previous = snapshot;
    }
}

fn log_changes(previous: &Snapshot, current: &Snapshot) {
    let mut events = 0;
    let mut report = |id, record, message| {
        events += 1;
        if events <= MAX_EVENTS_PER_COUNT {
            log_record(id, record, message);
        }
    };

    for (id, record) in &current.records {
        // A different start time means that a newer request has replaced the record.
        let known = previous
            .records
            .get(id)
            .filter(|known| known.started_at == record.started_at);

        // Only an expired lease needs logging here. Other unknown outcomes are logged when they
        // are stored.
        if record.has_expired_lease && known.is_none() {
            report(id, record, EXPIRED_CLAIM);
        }

        let was_expiring = known.is_some_and(|known| known.is_expiring);
        if record.is_expiring && !was_expiring {
            report(id, record, EXPIRING);
        }
    }

    if events > MAX_EVENTS_PER_COUNT {
        let omitted = events - MAX_EVENTS_PER_COUNT;
        tracing::warn!(
            omitted,
            "too many unknown records to log; run `oncegate keys list --state unknown`"
        );
    }
}

fn log_record(id: &RecordId, record: &UnknownRecord, message: &str) {
    let since = timestamp::rfc3339(record.started_at);
    let expires_at = timestamp::rfc3339(record.expires_at);
    tracing::warn!(record_id = %id, route = %record.route, since, expires_at, "{message}");
}

struct RouteGauge {
    name: &'static str,
    help: &'static str,
    value: fn(UnknownTotals) -> f64,
}

const ROUTE_GAUGES: [RouteGauge; 4] = [
    RouteGauge {
        name: "oncegate_unknown_records",
        help: "Records in the store whose outcome is unknown, including those of other instances",
        value: |totals| f64::from(totals.count),
    },
    RouteGauge {
        name: "oncegate_unknown_expiring_records",
        help: "Unknown records that have less than a quarter of their retention left",
        value: |totals| f64::from(totals.expiring),
    },
    RouteGauge {
        name: "oncegate_unknown_oldest_age_seconds",
        help: "Time since the request of the oldest unknown record arrived, or 0 if there is none",
        value: |totals| totals.oldest_age.as_secs_f64(),
    },
    RouteGauge {
        name: "oncegate_unknown_earliest_expiry_seconds",
        help: "Time until the first unknown record reaches the end of its retention, or 0 if there \
               is none",
        value: |totals| totals.earliest_expiry.as_secs_f64(),
    },
];

/// The totals of the last count, by route label.
#[derive(Default)]
struct Gauges {
    routes: BTreeMap<Arc<str>, UnknownTotals>,
    count: UnknownCount,
}

impl Gauges {
    fn new(snapshot: &Snapshot, metrics: &Metrics, now: WallMillis) -> Self {
        let labels = metrics.route_labels();
        let no_route = Arc::<str>::from(NO_ROUTE);

        let mut routes: BTreeMap<_, UnknownTotals> = BTreeMap::new();
        for record in snapshot.records.values() {
            // Only known routes become labels, so that stored data cannot create new metric series.
            let label = labels.get(&record.route.0).unwrap_or(&no_route);
            let totals = routes.entry(Arc::clone(label)).or_default();
            totals.add(record, now);
        }

        Self {
            routes,
            count: snapshot.count(now),
        }
    }

    /// Returns the value of every series. A route without unknown records has zeros.
    fn samples(&self, metrics: &Metrics) -> Vec<Sample> {
        let labels = metrics.route_labels();

        let mut samples = Vec::new();
        for gauge in ROUTE_GAUGES {
            for label in &labels {
                let totals = self.routes.get(label).copied().unwrap_or_default();
                let sample = Sample::gauge(gauge.name, gauge.help, (gauge.value)(totals));
                samples.push(sample.with_label("route", label));
            }
        }

        samples.push(Sample::gauge(
            "oncegate_unknown_unreadable_records",
            "Records that may be unknown, but are not counted because they cannot be decoded",
            f64::from(self.count.unreadable),
        ));
        samples.push(Sample::gauge(
            "oncegate_unknown_index_complete",
            "1 if the last count of unknown records covered the whole store, otherwise 0",
            f64::from(self.count.is_complete),
        ));
        samples
    }
}
