//! Reads one page of `GET /records`, from the index of unresolved records or by scanning the store.
//!
//! A record is *unresolved* if it is claimed or unknown. One page of the response can be made of
//! several pages from the store, because the filters are applied here.

use std::time::Duration;

use http::StatusCode;
use oncegate_core::idempotency::{
    Record, WallMillis, record::details::References, shadow::duplicate::Duplicate,
};
use tokio::{task::yield_now, time::Instant};

use super::{
    Concealer,
    filter::{Period, Statuses},
    search::{Match, Search},
    view,
};
use crate::{
    admin::{
        api_types::{ListQuery, MAX_PAGE_SIZE, RecordInfo, RecordPage, RecordState},
        error::ApiError,
    },
    store::{Cursor, ListedRecord, Page, Store, StoreError, backend::Selection},
    telemetry::timestamp,
};

const DEFAULT_LIMIT: usize = 100;

/// The maximum number of store pages that one list request scans. If few records match the filter,
/// the client gets a short page and a cursor to continue from.
const MAX_STORE_PAGES: usize = 64;

/// The most records in one store page of a scan. With one worker, proxied requests wait while a
/// page is decoded and filtered.
const SCAN_PAGE_SIZE: usize = 100;

/// A list request fetches no further pages after this time.
const TIME_BUDGET: Duration = Duration::from_secs(1);

/// Returns the next records that match `query`, with the exact matches first. The page can be short
/// even if more records follow.
pub(super) async fn page(
    store: &Store,
    concealer: &Concealer,
    query: &ListQuery,
) -> Result<RecordPage, ApiError> {
    let mut cursor = parse_cursor(query.cursor.as_deref())?;
    let mut limit = check_limit(query.limit)?;
    let statuses = Statuses::parse(query.status.iter().flat_map(|list| list.split(',')))?;
    let period = Period::new(query.older_than, query.newer_than)?;
    let search = concealer.search(query.search.as_deref().unwrap_or_default());
    if needs_status(query) {
        // Reading more responses, if they are large, could outlast the client's timeout.
        limit = limit.min(DEFAULT_LIMIT);
    }

    let started = Instant::now();
    let now = timestamp::now();

    let mut scanned = 0;
    let mut unreadable_references = 0;
    let (mut exact, mut partial) = (Vec::new(), Vec::new());
    let mut is_finished = false;
    for _ in 0..MAX_STORE_PAGES {
        let missing = limit - exact.len() - partial.len();
        let read_at = timestamp::now();
        let page = match read_page(store, query, &cursor, missing).await {
            Ok(Some(page)) => page,
            Ok(None) => return Err(invalid_cursor()),
            Err(error) if missing == limit => return Err(error.into()),
            // The client gets the partial result, and can resume from the cursor.
            Err(_) => break,
        };
        scanned += page.records.len();

        let mut matching = page.records;
        matching.retain(|entry| period.may_include(entry, read_at));
        unreadable_references += matching
            .iter()
            .filter(|entry| may_hide_match(query, entry))
            .count();

        let (mut exact_entries, mut partial_entries) = (Vec::new(), Vec::new());
        for mut entry in matching {
            if let Ok(summary) = &mut entry.summary {
                concealer.conceal(&mut summary.details);
            }

            match matches_query(query, &search, &entry) {
                Some(Match::Exact) => exact_entries.push(entry),
                Some(Match::Partial) => partial_entries.push(entry),
                None => {}
            }
        }
        exact.extend(describe_all(store, query, &statuses, &exact_entries, now).await);
        partial.extend(describe_all(store, query, &statuses, &partial_entries, now).await);

        let Some(next) = page.next else {
            is_finished = true;
            break;
        };
        cursor = next;

        // Half of the requested records are enough. Each read fetches only the number still
        // missing, so reaching the exact limit could take many small reads.
        let has_enough = (exact.len() + partial.len()) * 2 >= limit;
        if has_enough || started.elapsed() >= TIME_BUDGET {
            break;
        }

        // The memory store never waits, so its scan would not let other tasks run.
        yield_now().await;
    }

    Ok(RecordPage {
        partial_matches: partial.len(),
        records: exact.into_iter().chain(partial).collect(),
        scanned,
        unreadable_references,
        cursor: (!is_finished).then(|| cursor.to_string()),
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
    let is_indexed = match query.state {
        Some(RecordState::Unknown | RecordState::Claimed) => true,
        Some(RecordState::Completed | RecordState::Unreadable | RecordState::Duplicate) | None => {
            false
        }
    };
    let continues_scan = match cursor {
        Cursor::Start | Cursor::After(_) => false,
        // The index never returns such a cursor, so an earlier page has fallen back to a scan.
        Cursor::Scan { .. } => true,
    };
    let scan_limit = limit.min(SCAN_PAGE_SIZE);
    if !is_indexed || continues_scan {
        return store.list(Selection::All, cursor, scan_limit).await;
    }

    let Some(page) = store.list(Selection::Unresolved, cursor, limit).await? else {
        return Ok(None);
    };
    if !page.is_complete {
        return store.list(Selection::All, &Cursor::Start, scan_limit).await;
    }
    Ok(Some(page))
}

fn needs_status(query: &ListQuery) -> bool {
    query.upstream_status == Some(true) || query.status.is_some()
}

/// Describes those of `entries` that have one of `statuses`.
async fn describe_all(
    store: &Store,
    query: &ListQuery,
    statuses: &Statuses,
    entries: &[ListedRecord],
    now: WallMillis,
) -> Vec<RecordInfo> {
    if !needs_status(query) {
        return entries.iter().map(|entry| describe(entry, now)).collect();
    }

    let mut records = Vec::new();
    for chunk in entries.chunks(Store::MAX_INSPECTED) {
        let results = store.inspect_completed(chunk, Record::api_status).await;

        for (index, entry) in chunk.iter().enumerate() {
            let status = match &results {
                Ok(results) => results[index].as_ref().map(|status| status.flatten()),
                Err(error) => Err(error),
            };
            records.extend(with_status(describe(entry, now), status, statuses));
        }
    }
    records
}

fn describe(entry: &ListedRecord, now: WallMillis) -> RecordInfo {
    match &entry.summary {
        Ok(summary) => view::info(&entry.id, summary, now),
        Err(error) => view::unreadable(&entry.id, *error),
    }
}

/// Adds `status` to a completed record. Returns `None` if the record has none of `statuses`.
fn with_status(
    mut info: RecordInfo,
    status: Result<Option<StatusCode>, &StoreError>,
    statuses: &Statuses,
) -> Option<RecordInfo> {
    if info.state == RecordState::Completed {
        match status {
            Ok(status) => info.upstream_status = status.map(u16::from),
            // The record may have one of `statuses`, so it is listed.
            Err(error) => {
                info.problem
                    .get_or_insert_with(|| format!("the status cannot be read: {error}"));
                return Some(info);
            }
        }
    }

    statuses.include(info.upstream_status).then_some(info)
}

/// Parses the `cursor` of a request. A missing or empty one stands for the start of the store.
pub(super) fn parse_cursor(text: Option<&str>) -> Result<Cursor, ApiError> {
    text.unwrap_or_default()
        .parse()
        .map_err(|_| invalid_cursor())
}

pub(super) fn check_limit(limit: Option<usize>) -> Result<usize, ApiError> {
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_PAGE_SIZE).contains(&limit) {
        let detail = format!("`limit` must be between 1 and {MAX_PAGE_SIZE}, got `{limit}`.");
        return Err(ApiError::bad_request(detail));
    }
    Ok(limit)
}

pub(super) fn invalid_cursor() -> ApiError {
    ApiError::bad_request(
        "`cursor` is not valid for this store. Use the cursor from the previous page.",
    )
}

/// Returns whether the references of `entry` cannot be read, although a search must consider them.
fn may_hide_match(query: &ListQuery, entry: &ListedRecord) -> bool {
    // A record that cannot be decoded may have any state and route.
    let Ok(summary) = &entry.summary else {
        return true;
    };
    let Some(details) = &summary.details else {
        return false;
    };

    match details.references {
        References::Encrypted(_) => matches_state_and_route(query, entry),
        References::Plain(_) => false,
    }
}

fn matches_query(query: &ListQuery, search: &Search, entry: &ListedRecord) -> Option<Match> {
    if !matches_state_and_route(query, entry) {
        return None;
    }

    match search.compare(entry)? {
        Match::Partial if query.exact == Some(true) => None,
        kind @ (Match::Exact | Match::Partial) => Some(kind),
    }
}

fn matches_state_and_route(query: &ListQuery, entry: &ListedRecord) -> bool {
    let has_state = |state| query.state.is_none_or(|wanted| wanted == state);
    let has_route = |route: &str| query.route.as_ref().is_none_or(|wanted| wanted == route);

    match &entry.summary {
        // Other shadow records never need resolving, and `/report` summarizes them.
        Ok(summary) if summary.route.is_shadow() => {
            query.state == Some(RecordState::Duplicate)
                && Duplicate::in_summary(summary).is_some_and(|found| has_route(&found.route.0))
        }
        Ok(summary) => has_state(view::state(summary)) && has_route(&summary.route.0),
        Err(_) => has_state(RecordState::Unreadable) && query.route.is_none(),
    }
}
