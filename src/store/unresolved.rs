//! Counts the records whose outcome is unknown, using the store's index of unresolved records.
//!
//! Nothing is written when a lease expires, so the claims of a dead instance can only be found by polling.

pub mod watcher;

use std::{collections::BTreeMap, time::Duration};

use super::{Cursor, Store, backend::Selection};
use crate::{
    idempotency::{RecordId, RecordSummary, RouteName, StateKind, WallMillis},
    telemetry::timestamp,
};

/// Small, because claims wait behind a page in Redis.
const PAGE_SIZE: usize = 100;
/// Bounds the work and memory of one count to 20,000 records.
const MAX_PAGES: usize = 200;

/// A record whose outcome is unknown. Times are by this instance's wall clock, except for `started_at`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct UnknownRecord {
    route: RouteName,
    started_at: WallMillis,
    expires_at: WallMillis,
    /// Whether less than a quarter of the retention remains.
    is_expiring: bool,
}

impl UnknownRecord {
    /// Returns `None` for a shadow record, or one whose outcome is not unknown.
    fn new(summary: &RecordSummary, now: WallMillis) -> Option<Self> {
        let is_unknown = matches!(summary.effective_state(), StateKind::Unknown(_)) && !summary.route.is_shadow();
        let remaining = summary.retention.saturating_sub(summary.idle);
        is_unknown.then(|| Self {
            route: summary.route.clone(),
            started_at: summary.started_at,
            expires_at: WallMillis(now.0.saturating_add(u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX))),
            is_expiring: remaining < summary.retention / 4,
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
        self.earliest_expiry = if self.count == 0 { remaining } else { self.earliest_expiry.min(remaining) };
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
    /// Reads the index, and calls `visit` for each unknown record.
    async fn read(store: &Store, mut visit: impl FnMut(&RecordId, &RecordSummary, &UnknownRecord)) -> Self {
        let (mut records, mut is_complete, mut cursor) = (BTreeMap::new(), true, Cursor::Start);
        for _ in 0..MAX_PAGES {
            // The store logs its own outages.
            let Ok(Some(page)) = store.list_unmetered(Selection::Unresolved, &cursor, PAGE_SIZE).await else { break };
            let now = timestamp::now();
            for listed in &page.records {
                if let Ok(summary) = &listed.summary
                    && let Some(record) = UnknownRecord::new(summary, now)
                {
                    visit(&listed.id, summary, &record);
                    records.insert(listed.id, record);
                }
            }
            is_complete &= page.is_complete;
            let Some(next) = page.next else { return Self { records, is_complete } };
            cursor = next;
            // The memory store never yields, and this thread may also serve requests.
            tokio::task::yield_now().await;
        }
        Self { records, is_complete: false }
    }

    /// Adds the unexpired records of `previous` if this snapshot is incomplete, so that a store outage or a lost index
    /// does not clear an alert.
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
    let (mut totals, now) = (UnknownTotals::default(), timestamp::now());
    let is_complete = Snapshot::read(store, |_, _, record| totals.add(record, now)).await.is_complete;
    (totals, is_complete)
}
