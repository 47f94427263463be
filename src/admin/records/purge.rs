//! `POST /records/purge`: deletes the completed records that match a filter, in one part of the
//! store per request.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use oncegate_core::idempotency::{
    RecordSummary, State, StoredResponse, policy::StatusPattern, record::StateKind,
};
use tokio::time::Instant;

use super::{list::invalid_cursor, resolve_release::check_reason, view};
use crate::{
    admin::{
        api_types::{MAX_PURGE_SAMPLE, PurgePage, PurgeRequest, RecordInfo},
        audit,
        error::ApiError,
    },
    store::{Cursor, ListedRecord, LoadError, Store, StoreError, backend::Selection},
    telemetry::timestamp,
};

const PAGE_SIZE: usize = 128;
/// How many records are read at once. A read loads the stored response, which competes with replays
/// for memory.
const CONCURRENT_RECORDS: usize = 16;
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
    let cursor = request
        .cursor
        .as_deref()
        .unwrap_or_default()
        .parse()
        .map_err(|_| invalid_cursor())?;
    let mut progress = PurgePage::default();
    let result = scan(store, request, cursor, &mut progress).await;
    if !request.dry_run {
        let error = result.as_ref().err().map(|error| error.detail.as_str());
        audit::purge_ended(peer, request, progress.purged.values().sum(), error);
    }
    Ok(PurgePage {
        cursor: result?.map(|cursor| cursor.to_string()),
        ..progress
    })
}

fn validate(request: &PurgeRequest) -> Result<(), String> {
    let PurgeRequest {
        route,
        status,
        older_than_seconds: older,
        newer_than_seconds: newer,
        ..
    } = request;
    if route.is_none() && status.is_empty() && older.is_none() && newer.is_none() {
        return Err(
            "Set at least one of `route`, `status`, `older_than_seconds` and `newer_than_seconds`."
                .to_owned(),
        );
    }
    for text in status {
        if text.parse::<StatusPattern>().is_err() {
            let hint = "Use a code such as 404, a class such as 4xx or a range such as 411-415.";
            return Err(format!("Invalid status `{text:.20}`. {hint}"));
        }
    }
    if let (Some(older), Some(newer)) = (older, newer)
        && older >= newer
    {
        return Err(format!(
            "No record can be both older than {older} s and newer than {newer} s."
        ));
    }
    if !request.dry_run {
        check_reason(request.reason.clone())?;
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
    while started.elapsed() < TIME_BUDGET {
        let page = store
            .list(Selection::All, &cursor, PAGE_SIZE)
            .await?
            .ok_or_else(invalid_cursor)?;
        progress.scanned += page.records.len();
        for entries in page.records.chunks(CONCURRENT_RECORDS) {
            let results = join_all(
                entries
                    .iter()
                    .map(|entry| purge_if_selected(store, request, entry)),
            )
            .await;
            // Count every deletion in this chunk before returning an error.
            let (successes, failures): (Vec<_>, Vec<_>) =
                results.into_iter().partition(Result::is_ok);
            for record in successes.into_iter().filter_map(|result| result.ok()?) {
                *progress
                    .purged
                    .entry(record.route.clone().unwrap_or_default())
                    .or_default() += 1;
                if request.dry_run && progress.records.len() < MAX_PURGE_SAMPLE {
                    progress.records.push(record);
                }
            }
            if let Some(error) = failures.into_iter().find_map(Result::err) {
                return Err(error.into());
            }
        }
        let Some(next) = page.next else {
            return Ok(None);
        };
        cursor = next;
    }
    Ok(Some(cursor))
}

/// Returns the record if it was deleted, or would be.
async fn purge_if_selected(
    store: &Store,
    request: &PurgeRequest,
    entry: &ListedRecord,
) -> Result<Option<RecordInfo>, StoreError> {
    if !entry
        .summary
        .as_ref()
        .is_ok_and(|summary| matches_summary(request, summary))
    {
        return Ok(None);
    }
    let stored = match store.read(&entry.id).await {
        Ok(Some(stored)) => stored,
        // Skip a record that is already gone. Keep an unreadable one, because its outcome may be
        // unknown.
        Ok(None) | Err(StoreError::Corrupt(_) | StoreError::NotLoaded(LoadError::Disappeared)) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    // Check again, because the record may have been replaced since it was listed.
    let State::Completed(response) = &stored.record.state else {
        return Ok(None);
    };
    let summary = RecordSummary::from(&stored);
    if !matches_status(request, response) || !matches_summary(request, &summary) {
        return Ok(None);
    }
    let is_purged = request.dry_run || store.purge(&entry.id, stored.record.token).await?;
    let status = response.status.map(u16::from);
    Ok(is_purged.then(|| RecordInfo {
        status,
        ..view::info(&entry.id, &summary, timestamp::now())
    }))
}

fn matches_status(request: &PurgeRequest, response: &StoredResponse) -> bool {
    if request.status.is_empty() {
        return true;
    }

    // The filter selects responses of the upstream. Purging a cancellation along with them would
    // let a delayed request execute after its client has given up.
    if response.is_cancellation() {
        return false;
    }

    let mut patterns = request
        .status
        .iter()
        .filter_map(|text| text.parse::<StatusPattern>().ok());
    response
        .status
        .is_some_and(|status| patterns.any(|pattern| pattern.covers(status.into())))
}

/// Checks every filter except `status`, which a summary does not contain. `idle` is the time since
/// completion. The separate records that shadow mode keeps for its predictions never match.
fn matches_summary(request: &PurgeRequest, summary: &RecordSummary) -> bool {
    // A migration restarts `idle`, which must not make an old record look new.
    let since_arrival = timestamp::now().since(summary.started_at);
    summary.state == StateKind::Completed
        && !summary.route.is_shadow()
        && request
            .route
            .as_deref()
            .is_none_or(|route| route == &*summary.route.0)
        && request
            .older_than_seconds
            .is_none_or(|age| summary.idle.as_secs() >= age)
        && request
            .newer_than_seconds
            .is_none_or(|age| summary.idle.max(since_arrival).as_secs() < age)
}
