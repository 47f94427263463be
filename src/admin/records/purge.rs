//! `POST /records/purge`: deletes the completed records that match a filter, in one part of the
//! store per request. A record is deleted only if it still has the token that was read.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use oncegate_core::idempotency::{
    RecordSummary, State, StoredResponse, policy::StatusPattern, record::StateKind,
};
use tokio::time::Instant;

use super::{
    change::check_reason,
    list::{CONCURRENT_RECORDS, invalid_cursor, parse_cursor},
    view,
};
use crate::{
    admin::{
        api_types::{PurgePage, PurgeRequest, RecordInfo},
        audit,
        error::ApiError,
    },
    store::{Cursor, ListedRecord, LoadError, Store, StoreError, backend::Selection},
    telemetry::timestamp,
};

const PAGE_SIZE: usize = 128;

/// A request starts no further page after this time.
const TIME_BUDGET: Duration = Duration::from_secs(1);

/// Handles one request. Unless it is a dry run, the deletions are audited even if the scan then
/// fails.
pub(super) async fn page(
    store: &Store,
    peer: SocketAddr,
    request: &PurgeRequest,
) -> Result<PurgePage, ApiError> {
    validate(request).map_err(ApiError::bad_request)?;
    let cursor = parse_cursor(request.cursor.as_deref())?;

    let mut progress = PurgePage::default();
    let result = scan(store, request, cursor, &mut progress).await;

    if !request.dry_run {
        let purged = progress.purged.values().sum();
        let error = result.as_ref().err().map(|error| error.detail.as_str());
        audit::purge_ended(peer, request, purged, error);
    }

    let next = result?;
    progress.cursor = next.map(|cursor| cursor.to_string());
    Ok(progress)
}

fn validate(request: &PurgeRequest) -> Result<(), String> {
    let has_filter = request.route.is_some()
        || !request.status.is_empty()
        || request.older_than_seconds.is_some()
        || request.newer_than_seconds.is_some();
    if !has_filter {
        let message =
            "Set at least one of `route`, `status`, `older_than_seconds` and `newer_than_seconds`.";
        return Err(message.to_owned());
    }

    for text in &request.status {
        if text.parse::<StatusPattern>().is_err() {
            let hint = "Use a code such as 404, a class such as 4xx or a range such as 411-415.";
            return Err(format!("Invalid status `{text:.20}`. {hint}"));
        }
    }

    if let Some(older) = request.older_than_seconds
        && let Some(newer) = request.newer_than_seconds
        && older >= newer
    {
        return Err(format!(
            "No record can be both older than {older} s and newer than {newer} s."
        ));
    }

    if !request.dry_run {
        check_reason(request.reason.as_deref())?;
    }
    Ok(())
}

/// Purges until [`TIME_BUDGET`] is used up, and returns the cursor to continue from, or `None` at
/// the end of the store. `progress` is accurate even after an error.
async fn scan(
    store: &Store,
    request: &PurgeRequest,
    mut cursor: Cursor,
    progress: &mut PurgePage,
) -> Result<Option<Cursor>, ApiError> {
    let started = Instant::now();

    // A dry run returns each record, so it also stops to keep its response small.
    while started.elapsed() < TIME_BUDGET && progress.records.len() < PAGE_SIZE {
        let Some(page) = store.list(Selection::All, &cursor, PAGE_SIZE).await? else {
            return Err(invalid_cursor());
        };

        progress.scanned += page.records.len();
        for entries in page.records.chunks(CONCURRENT_RECORDS) {
            purge_concurrently(store, request, entries, progress).await?;
        }

        let Some(next) = page.next else {
            return Ok(None);
        };
        cursor = next;
    }
    Ok(Some(cursor))
}

/// Purges the selected ones among `entries`. Every deletion is added to `progress`, even if another
/// one fails.
async fn purge_concurrently(
    store: &Store,
    request: &PurgeRequest,
    entries: &[ListedRecord],
    progress: &mut PurgePage,
) -> Result<(), StoreError> {
    let purges = entries
        .iter()
        .map(|entry| purge_if_selected(store, request, entry));
    let results = join_all(purges).await;

    let mut first_error = None;
    for result in results {
        match result {
            Ok(Some(record)) => count_purged(request, record, progress),
            Ok(None) => {}
            Err(error) => {
                first_error.get_or_insert(error);
            }
        }
    }

    first_error.map_or(Ok(()), Err)
}

fn count_purged(request: &PurgeRequest, record: RecordInfo, progress: &mut PurgePage) {
    let route = record.route.clone().unwrap_or_default();
    *progress.purged.entry(route).or_default() += 1;

    if request.dry_run {
        progress.records.push(record);
    }
}

/// Returns the record if it was deleted, or would be.
async fn purge_if_selected(
    store: &Store,
    request: &PurgeRequest,
    entry: &ListedRecord,
) -> Result<Option<RecordInfo>, StoreError> {
    let Ok(listed) = &entry.summary else {
        return Ok(None);
    };
    if !matches_summary(request, listed) {
        return Ok(None);
    }

    let stored = match store.read(&entry.id).await {
        Ok(Some(stored)) => stored,
        Ok(None) | Err(StoreError::NotLoaded(LoadError::Disappeared)) => return Ok(None),
        // An unreadable record is kept, because its outcome may be unknown.
        Err(StoreError::Corrupt(_)) => return Ok(None),
        Err(error) => return Err(error),
    };

    // The filters are checked again, because the record may have been replaced since it was listed.
    let response = match &stored.record.state {
        State::Completed(response) => response,
        State::Claimed | State::Unknown { .. } => return Ok(None),
    };
    let summary = RecordSummary::from(&stored);
    if !matches_status(request, response) || !matches_summary(request, &summary) {
        return Ok(None);
    }

    if !request.dry_run && !store.purge(&entry.id, stored.record.token).await? {
        return Ok(None);
    }

    let mut info = view::info(&entry.id, &summary, timestamp::now());
    info.status = response.status.map(u16::from);
    Ok(Some(info))
}

fn matches_status(request: &PurgeRequest, response: &StoredResponse) -> bool {
    if response.is_cancellation() {
        return request.includes_cancellations();
    }
    if request.status.is_empty() {
        return true;
    }

    let Some(status) = response.status else {
        return false;
    };
    request
        .status
        .iter()
        .filter_map(|text| text.parse::<StatusPattern>().ok())
        .any(|pattern| pattern.covers(status.into()))
}

/// Checks every filter except `status`, which a summary does not contain. The separate records that
/// shadow mode keeps for its predictions never match.
fn matches_summary(request: &PurgeRequest, summary: &RecordSummary) -> bool {
    let is_completed = match summary.state {
        StateKind::Completed => true,
        StateKind::Claimed | StateKind::Unknown(_) => false,
    };
    if !is_completed || summary.route.is_shadow() {
        return false;
    }

    if let Some(route) = request.route.as_deref()
        && route != &*summary.route.0
    {
        return false;
    }

    // `idle` is the time since the last write, which normally is the one that completed the record.
    let since_completion = summary.idle;
    if let Some(min_age) = request.older_than_seconds
        && since_completion.as_secs() < min_age
    {
        return false;
    }

    // For `newer_than_seconds`, the age is the longer of two times. `oncegate migrate` writes each
    // record again, which resets `idle`. The time since the request arrived keeps such an old
    // record from counting as new.
    let since_arrival = timestamp::now().since(summary.started_at);
    let age = since_completion.max(since_arrival);
    request
        .newer_than_seconds
        .is_none_or(|max_age| age.as_secs() < max_age)
}
