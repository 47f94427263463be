//! `POST /records/purge`: deletes the completed records that match a filter, in one part of the
//! store per request. A record is deleted only if it still has the token that was read.

use std::time::Duration;

use futures_util::future::join_all;
use oncegate_core::idempotency::{
    RecordId, RecordSummary, State, StoredResponse, WallMillis, record::StateKind,
};
use tokio::time::Instant;

use super::{
    Concealer,
    change::check_reason,
    filter::{Period, Statuses},
    list::{CONCURRENT_RECORDS, invalid_cursor, parse_cursor},
    view,
};
use crate::{
    admin::{
        api_types::{PurgePage, PurgeRequest, RecordInfo},
        audit,
        error::ApiError,
        operator::Operator,
    },
    store::{Cursor, ListedRecord, LoadError, Store, StoreError, backend::Selection},
    telemetry::timestamp,
};

const PAGE_SIZE: usize = 128;

/// A request starts no further page after this time.
const TIME_BUDGET: Duration = Duration::from_secs(1);

/// More than the error of two estimates of one time, which come from clocks in whole milliseconds.
const ROUNDING_MILLIS: u64 = 5;

/// Handles one request. Unless it is a dry run, the deletions are audited even if the scan then
/// fails.
pub(super) async fn page(
    store: &Store,
    concealer: &Concealer,
    operator: Operator,
    request: &PurgeRequest,
) -> Result<PurgePage, ApiError> {
    let purge = Purge::new(request, concealer)?;
    let cursor = parse_cursor(request.cursor.as_deref())?;

    let mut progress = PurgePage::default();
    let result = purge.scan(store, cursor, &mut progress).await;

    if !request.dry_run {
        let purged = progress.purged.values().sum();
        let error = result.as_ref().err().map(|error| error.detail.as_str());
        let line = audit::purge_ended(operator, request, purged, error);
        progress.warnings = line.warnings().await;
    }

    let next = result.map_err(|error| error.with_warnings(&progress.warnings))?;
    progress.cursor = next.map(|cursor| cursor.to_string());
    Ok(progress)
}

/// A valid request, with its filters parsed.
struct Purge<'a> {
    request: &'a PurgeRequest,
    concealer: &'a Concealer,
    statuses: Statuses,
    period: Period,
}

impl<'a> Purge<'a> {
    fn new(request: &'a PurgeRequest, concealer: &'a Concealer) -> Result<Self, ApiError> {
        let has_filter = request.route.is_some()
            || !request.status.is_empty()
            || request.older_than.is_some()
            || request.newer_than.is_some();
        if !has_filter {
            return Err(ApiError::bad_request(
                "Set at least one of `route`, `status`, `older_than` and `newer_than`.",
            ));
        }

        let statuses = Statuses::parse(request.status.iter().map(String::as_str))?;
        let period = Period::new(request.older_than, request.newer_than)?;
        if !request.dry_run {
            check_reason(request.reason.as_deref()).map_err(ApiError::bad_request)?;
        }

        Ok(Self {
            request,
            concealer,
            statuses,
            period,
        })
    }

    /// Purges until [`TIME_BUDGET`] is used up, and returns the cursor to continue from, or `None`
    /// at the end of the store. `progress` is accurate even after an error.
    async fn scan(
        &self,
        store: &Store,
        mut cursor: Cursor,
        progress: &mut PurgePage,
    ) -> Result<Option<Cursor>, ApiError> {
        let started = Instant::now();

        // A dry run returns each record, so it also stops to keep its response small.
        while started.elapsed() < TIME_BUDGET && progress.records.len() < PAGE_SIZE {
            let read_at = timestamp::now();
            let Some(mut page) = store.list(Selection::All, &cursor, PAGE_SIZE).await? else {
                return Err(invalid_cursor());
            };

            progress.scanned += page.records.len();
            page.records.retain(|entry| {
                let summary = entry.summary.as_ref();
                summary.is_ok_and(|summary| self.matches_summary(summary, read_at))
            });
            for entries in page.records.chunks(CONCURRENT_RECORDS) {
                self.purge_concurrently(store, entries, progress).await?;
            }

            let Some(next) = page.next else {
                return Ok(None);
            };
            cursor = next;
        }
        Ok(Some(cursor))
    }

    /// Purges the selected ones among `entries`. Every deletion is added to `progress`, even if
    /// another one fails.
    async fn purge_concurrently(
        &self,
        store: &Store,
        entries: &[ListedRecord],
        progress: &mut PurgePage,
    ) -> Result<(), StoreError> {
        let purges = entries
            .iter()
            .map(|entry| self.purge_if_selected(store, &entry.id));
        let results = join_all(purges).await;

        let mut first_error = None;
        for result in results {
            match result {
                Ok(Some(record)) => self.count_purged(record, progress),
                Ok(None) => {}
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }

        first_error.map_or(Ok(()), Err)
    }

    fn count_purged(&self, record: RecordInfo, progress: &mut PurgePage) {
        let route = record.route.clone().unwrap_or_default();
        *progress.purged.entry(route).or_default() += 1;

        if self.request.dry_run {
            progress.records.push(record);
        }
    }

    /// Returns the record if it was deleted, or would be.
    async fn purge_if_selected(
        &self,
        store: &Store,
        id: &RecordId,
    ) -> Result<Option<RecordInfo>, StoreError> {
        let before_read = timestamp::now();
        let stored = match store.read(id).await {
            Ok(Some(stored)) => stored,
            Ok(None) | Err(StoreError::NotLoaded(LoadError::Disappeared)) => return Ok(None),
            // An unreadable record is kept, because its outcome may be unknown.
            Err(StoreError::Corrupt(_)) => return Ok(None),
            Err(error) => return Err(error),
        };

        // The store has measured the record's age at some time during the read. A dry run assumes
        // the earliest and a purge the latest, so that a purge never deletes a record at the end of
        // the period that its dry run has left out.
        let read_at = if self.request.dry_run {
            before_read
        } else {
            WallMillis(timestamp::now().0 + ROUNDING_MILLIS)
        };

        // The filters are checked again, because the record may have been replaced since it was
        // listed.
        let response = match &stored.record.state {
            State::Completed(response) => response,
            State::Claimed | State::Unknown { .. } => return Ok(None),
        };
        let mut summary = RecordSummary::from(&stored);
        if !self.matches_status(response) || !self.matches_summary(&summary, read_at) {
            return Ok(None);
        }

        if !self.request.dry_run && !store.purge(id, stored.record.token).await? {
            return Ok(None);
        }

        self.concealer.conceal(&mut summary.details);
        let mut info = view::info(id, &summary, timestamp::now());
        info.status = response.status.map(u16::from);
        Ok(Some(info))
    }

    fn matches_status(&self, response: &StoredResponse) -> bool {
        if response.is_cancellation() {
            return self.request.includes_cancellations();
        }
        self.statuses.include(response.status.map(u16::from))
    }

    /// Checks every filter except `status`, which a summary does not contain. The separate records
    /// that shadow mode keeps for its predictions never match.
    fn matches_summary(&self, summary: &RecordSummary, read_at: WallMillis) -> bool {
        let is_completed = match summary.state {
            StateKind::Completed => true,
            StateKind::Claimed | StateKind::Unknown(_) => false,
        };
        if !is_completed || summary.route.is_shadow() {
            return false;
        }

        if let Some(route) = self.request.route.as_deref()
            && route != &*summary.route.0
        {
            return false;
        }

        self.period.includes(summary, read_at)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;
    use serde_json::json;

    use super::*;
    use crate::store::tests::{KEY, OTHER_TOKEN, TOKEN, release, store_large_outcome, stub};

    #[tokio::test]
    async fn record_that_replaces_the_selected_one_is_kept() {
        let (store, _) = stub();
        let id = RecordId([KEY; 32]);
        store_large_outcome(&store, KEY, TOKEN, StateKind::Completed).await;

        let request = json!({"status": ["200"], "reason": "a test"});
        let request = serde_json::from_value(request).unwrap();
        let concealer = Concealer::new(&Default::default());
        let purge = Purge::new(&request, &concealer).unwrap();

        // The stub delays its reply to the read of a large record.
        let mut purging = Box::pin(purge.purge_if_selected(&store, &id));
        assert!(poll!(&mut purging).is_pending());
        release(&store).await;
        store_large_outcome(&store, KEY, OTHER_TOKEN, StateKind::Completed).await;

        assert!(purging.await.unwrap().is_none());
        assert!(store.read(&id).await.unwrap().is_some());
    }
}
