//! `POST /records/purge`: deletes the completed records that match a filter, in one part of the
//! store per request. A record is deleted only if it still has the token that was read.

use std::time::Duration;

use futures_util::future::join_all;
use oncegate_core::idempotency::{
    Record, RecordId, RecordSummary, StoredResponse, WallMillis, record::StateKind,
};
use tokio::time::Instant;

use super::{
    Concealer,
    change::check_reason,
    filter::{Period, Statuses},
    list::{invalid_cursor, parse_cursor},
    view,
};
use crate::{
    admin::{
        api_types::{PurgePage, PurgeRequest},
        audit,
        error::ApiError,
        operator::Operator,
    },
    store::{Cursor, ListedRecord, LoadError, Store, StoreError, backend::Selection},
    telemetry::timestamp,
};

const PAGE_SIZE: usize = 128;

/// How many records are deleted at once. A store that commits in batches can then fill one.
const CONCURRENT_DELETIONS: usize = 64;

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

/// A completed record that matches every filter.
struct Selected {
    id: RecordId,
    summary: RecordSummary,
    status: Option<u16>,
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
            let before_list = timestamp::now();
            let Some(mut page) = store.list(Selection::All, &cursor, PAGE_SIZE).await? else {
                return Err(invalid_cursor());
            };

            // The store has measured each record's age at some time during the call. A dry run
            // assumes the earliest and a purge the latest, so that a purge never deletes a record
            // at the end of the period that its dry run has left out.
            let read_at = if self.request.dry_run {
                before_list
            } else {
                WallMillis(timestamp::now().0 + ROUNDING_MILLIS)
            };

            progress.scanned += page.records.len();
            page.records.retain(|entry| {
                let summary = entry.summary.as_ref();
                summary.is_ok_and(|summary| self.matches_summary(summary, read_at))
            });

            let selected = self.select_by_status(store, &page.records).await?;
            if self.request.dry_run {
                self.add_to_dry_run(selected, read_at, progress);
            } else {
                delete(store, &selected, progress).await?;
            }

            let Some(next) = page.next else {
                return Ok(None);
            };
            cursor = next;
        }
        Ok(Some(cursor))
    }

    /// Returns those of `entries` whose response matches the filter `status`.
    async fn select_by_status(
        &self,
        store: &Store,
        entries: &[ListedRecord],
    ) -> Result<Vec<Selected>, StoreError> {
        let status_if_matching = |record: &Record| {
            let response = record.state.response()?;
            self.matches_status(response).then_some(response.status)
        };

        let mut selected = Vec::new();
        for chunk in entries.chunks(Store::MAX_INSPECTED) {
            let results = store.inspect_completed(chunk, status_if_matching).await?;

            for (entry, result) in chunk.iter().zip(results) {
                let matching = match result {
                    Ok(inspected) => inspected.flatten(),
                    Err(StoreError::NotLoaded(LoadError::Disappeared)) => None,
                    // An unreadable record is kept, because its outcome may be unknown.
                    Err(StoreError::Corrupt(_)) => None,
                    Err(error) => return Err(error),
                };

                if let (Some(status), Ok(summary)) = (matching, &entry.summary) {
                    selected.push(Selected {
                        id: entry.id,
                        summary: summary.clone(),
                        status: status.map(u16::from),
                    });
                }
            }
        }
        Ok(selected)
    }

    fn add_to_dry_run(
        &self,
        selected: Vec<Selected>,
        read_at: WallMillis,
        progress: &mut PurgePage,
    ) {
        for mut record in selected {
            count_purged(&record, progress);

            self.concealer.conceal(&mut record.summary.details);
            let mut info = view::info(&record.id, &record.summary, read_at);
            info.status = record.status;
            progress.records.push(info);
        }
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

/// Deletes each of `selected`, unless it has been replaced since it was listed. Every deletion is
/// added to `progress`, even if another one fails.
async fn delete(
    store: &Store,
    selected: &[Selected],
    progress: &mut PurgePage,
) -> Result<(), StoreError> {
    for chunk in selected.chunks(CONCURRENT_DELETIONS) {
        let deletions = chunk
            .iter()
            .map(|record| store.purge(&record.id, record.summary.token));
        let results = join_all(deletions).await;

        for (record, result) in chunk.iter().zip(&results) {
            if let Ok(true) = result {
                count_purged(record, progress);
            }
        }
        if let Some(error) = results.into_iter().find_map(Result::err) {
            return Err(error);
        }
    }
    Ok(())
}

fn count_purged(record: &Selected, progress: &mut PurgePage) {
    let route = record.summary.route.0.to_string();
    *progress.purged.entry(route).or_default() += 1;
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
        let mut progress = PurgePage::default();

        // The stub delays its reply to the read of a large record.
        let mut purging = Box::pin(purge.scan(&store, Cursor::Start, &mut progress));
        assert!(poll!(&mut purging).is_pending());
        release(&store).await;
        store_large_outcome(&store, KEY, OTHER_TOKEN, StateKind::Completed).await;

        assert_eq!(purging.await.unwrap(), None);
        assert!(progress.purged.is_empty());
        assert!(store.read(&id).await.unwrap().is_some());
    }
}
