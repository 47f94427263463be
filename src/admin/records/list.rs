//! Reads one page of `GET /records`, from the index of unresolved records or by scanning the store.

use std::time::Duration;

use tokio::time::Instant;

use super::view;
use crate::{
    admin::{
        api_types::{ListQuery, MAX_PAGE_SIZE, RecordPage, RecordState},
        error::ApiError,
    },
    store::{Cursor, ListedRecord, Page, Store, StoreError, backend::Selection},
    telemetry::timestamp,
};

const DEFAULT_LIMIT: usize = 100;
/// The maximum number of store pages that one list request scans. If few records match the filter,
/// the client gets a short page and a cursor to continue from.
const MAX_STORE_PAGES: usize = 8;
/// A list request fetches no further pages after this time.
const TIME_BUDGET: Duration = Duration::from_secs(1);

pub(super) async fn page(store: &Store, query: &ListQuery) -> Result<RecordPage, ApiError> {
    let (mut cursor, limit) = cursor_and_limit(query)?;
    let (started, now) = (Instant::now(), timestamp::now());
    let mut records = Vec::new();
    for _ in 0..MAX_STORE_PAGES {
        let page = match read_page(store, query, &cursor, limit - records.len()).await {
            // Return the partial result. The client can resume from the cursor.
            Err(_) if !records.is_empty() => break,
            result => result?.ok_or_else(invalid_cursor)?,
        };
        let matching = page
            .records
            .iter()
            .filter(|entry| matches_query(query, entry));
        records.extend(matching.map(|entry| match &entry.summary {
            Ok(summary) => view::info(&entry.id, summary, now),
            Err(error) => view::unreadable(&entry.id, *error),
        }));
        let Some(next) = page.next else {
            return Ok(RecordPage {
                records,
                cursor: None,
            });
        };
        cursor = next;
        // Stop once half of the requested records have been found. Each read fetches only the
        // number still missing, so reaching the exact limit could take many small reads.
        if records.len() * 2 >= limit || started.elapsed() >= TIME_BUDGET {
            break;
        }
    }
    Ok(RecordPage {
        records,
        cursor: Some(cursor.to_string()),
    })
}

/// Reads from the index if it covers the query. If the index turns out to be incomplete, the
/// listing restarts as a scan, which may repeat records but omits none. Returns `None` if the
/// cursor is not valid for this store.
async fn read_page(
    store: &Store,
    query: &ListQuery,
    cursor: &Cursor,
    limit: usize,
) -> Result<Option<Page>, StoreError> {
    let is_indexed = matches!(
        query.state,
        Some(RecordState::Unknown | RecordState::Claimed)
    );
    // A cursor into the index is the start or a record ID. Any other one continues a Redis scan
    // from an earlier page.
    let continues_scan = cursor.in_id_order().is_none();
    if !is_indexed || continues_scan {
        return store.list(Selection::All, cursor, limit).await;
    }
    match store.list(Selection::Unresolved, cursor, limit).await? {
        Some(Page {
            is_complete: false, ..
        }) => store.list(Selection::All, &Cursor::Start, limit).await,
        page => Ok(page),
    }
}

pub(super) fn cursor_and_limit(query: &ListQuery) -> Result<(Cursor, usize), ApiError> {
    let cursor = query
        .cursor
        .as_deref()
        .unwrap_or_default()
        .parse()
        .map_err(|_| invalid_cursor())?;
    match query.limit.unwrap_or(DEFAULT_LIMIT) {
        limit @ 1..=MAX_PAGE_SIZE => Ok((cursor, limit)),
        limit => Err(ApiError::bad_request(format!(
            "`limit` must be between 1 and {MAX_PAGE_SIZE}, got `{limit}`."
        ))),
    }
}

pub(super) fn invalid_cursor() -> ApiError {
    ApiError::bad_request(
        "`cursor` is not valid for this store. Use the cursor from the previous page.",
    )
}

fn matches_query(query: &ListQuery, entry: &ListedRecord) -> bool {
    let (state, route) = match &entry.summary {
        // Shadow mode records never need resolving, and `/report` summarizes them.
        Ok(summary) if summary.route.is_shadow() => return false,
        Ok(summary) => (view::state(summary), Some(&*summary.route.0)),
        Err(_) => (RecordState::Unreadable, None),
    };
    query.state.is_none_or(|filter| filter == state)
        && query
            .route
            .as_deref()
            .is_none_or(|name| route == Some(name))
        && query
            .search
            .as_deref()
            .is_none_or(|text| matches_search(text, entry))
}

/// Returns whether `text` occurs in the record ID, request ID, trace ID, stamp or a reference,
/// ignoring case.
fn matches_search(text: &str, entry: &ListedRecord) -> bool {
    let text = fold_case(text.trim());
    let occurs_in = |value: &str| fold_case(value).contains(&text);
    let details = entry
        .summary
        .as_ref()
        .ok()
        .and_then(|summary| summary.details.as_deref());
    occurs_in(&entry.id.to_string())
        || details.is_some_and(|details| {
            details.request_id.as_deref().is_some_and(occurs_in)
                || details
                    .trace_id
                    .is_some_and(|id| occurs_in(&hex::encode(id)))
                || details
                    .stamp
                    .is_some_and(|stamp| occurs_in(&stamp.to_string()))
                || details
                    .references
                    .readable()
                    .iter()
                    .any(|reference| occurs_in(&reference.value))
        })
}

/// Uses upper case, because the lower case of a Greek sigma depends on its position in the word.
fn fold_case(text: &str) -> String {
    view::printable(text).to_uppercase()
}
