//! The `/records` endpoints: list, show, resolve and release.
//!
//! Responses never include the key, caller, fingerprint, fencing token, or stored headers and body. The rules for which
//! changes are allowed are in `idempotency::operator`.

mod list_query;
mod resolve_release;
mod to_json;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use self::list_query::ListQuery;
use super::{AdminResponse, audit::AuditLog, get_only, method_not_allowed, not_found};
use crate::{
    idempotency::RecordId,
    store::{Store, StoreError, listing::ListedRecord},
    telemetry::{metrics::Metrics, timestamp},
};

/// The maximum number of store pages that one list request scans. If few records match the filter, the client gets a
/// short page and a cursor to continue from.
const MAX_STORE_PAGES: usize = 8;
/// A list request fetches no further pages after this time.
const LIST_TIME_BUDGET: Duration = Duration::from_secs(1);

/// Handles requests under `/records`.
pub(super) struct RecordsApi {
    store: Arc<dyn Store>,
    metrics: Arc<Metrics>,
}

impl fmt::Debug for RecordsApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordsApi").finish_non_exhaustive()
    }
}

pub(super) struct RecordsRequest<'a> {
    pub(super) peer: SocketAddr,
    pub(super) method: &'a Method,
    /// The part of the path after `/records`.
    pub(super) subpath: &'a str,
    pub(super) query: Option<&'a str>,
    /// `None` if the body was too large or incomplete.
    pub(super) body: Option<&'a Bytes>,
}

impl RecordsApi {
    pub(super) fn new(store: Arc<dyn Store>, metrics: Arc<Metrics>) -> Self {
        Self { store, metrics }
    }

    /// Handles a request that has already been authorized.
    pub(super) async fn handle(&self, audit: &AuditLog, request: &RecordsRequest<'_>) -> AdminResponse {
        let Some(path) = request.subpath.strip_prefix('/') else {
            return match request.method {
                &Method::GET | &Method::HEAD => self.list(request.query).await,
                _ => method_not_allowed("GET, HEAD"),
            };
        };
        let (record_id, verb) = path.split_once('/').map_or((path, None), |(record_id, verb)| (record_id, Some(verb)));
        let action = match verb {
            None => None,
            Some("resolve") => Some(resolve_release::ActionKind::Resolve),
            Some("release") => Some(resolve_release::ActionKind::Release),
            Some(_) => return not_found(),
        };
        let record_id = match record_id.parse::<RecordId>() {
            Ok(record_id) => record_id,
            Err(error) => {
                return bad_request(&format!("Invalid record ID: {error}."));
            }
        };
        if let Some(query) = request.query.filter(|query| !query.is_empty()) {
            return bad_request(&format!(
                "Unexpected query `{}`. This endpoint takes no query parameters.",
                truncate(query)
            ));
        }
        match action {
            None => match request.method {
                &Method::GET | &Method::HEAD => self.show(&record_id).await,
                _ => get_only(request.method, not_found),
            },
            Some(action) if request.method == Method::POST => {
                resolve_release::handle(&*self.store, audit, &self.metrics, request, action, record_id).await
            }
            Some(_) => method_not_allowed("POST"),
        }
    }

    async fn list(&self, query: Option<&str>) -> AdminResponse {
        let query = match ListQuery::parse(query.unwrap_or_default()) {
            Ok(query) => query,
            Err(detail) => return bad_request(&detail),
        };
        let started = tokio::time::Instant::now();
        let now = timestamp::now();
        let mut records: Vec<Value> = Vec::new();
        let mut cursor = query.cursor.clone();
        for _ in 0..MAX_STORE_PAGES {
            let page = match self.store.list(&cursor, query.limit - records.len()).await {
                Ok(Some(page)) => page,
                Ok(None) => {
                    return bad_request("`cursor` is not valid for this store. Use the cursor from the previous page.");
                }
                // Return the partial result. The client can resume from the cursor.
                Err(_) if !records.is_empty() => break,
                Err(error) => return store_error_response(&error),
            };
            records.extend(
                page.records
                    .iter()
                    .filter(|entry| !is_shadow_record(entry) && query.matches(&entry.summary))
                    .map(|entry| to_json::list_entry(entry, now)),
            );
            let Some(next) = page.next else {
                return AdminResponse::json(StatusCode::OK, &json!({ "records": records, "cursor": null }));
            };
            cursor = next;
            // Stop once half of the requested records have been found. Each read fetches only the number still missing,
            // so reaching the exact limit could take many small reads.
            if records.len() * 2 >= query.limit || started.elapsed() >= LIST_TIME_BUDGET {
                break;
            }
        }
        AdminResponse::json(StatusCode::OK, &json!({ "records": records, "cursor": cursor.to_string() }))
    }

    async fn show(&self, record_id: &RecordId) -> AdminResponse {
        let now = timestamp::now();
        match self.store.read(record_id).await {
            Ok(Some(stored)) => AdminResponse::json(StatusCode::OK, &to_json::record(record_id, &stored, now)),
            Ok(None) => record_not_found(),
            Err(StoreError::Corrupt(error)) => {
                AdminResponse::json(StatusCode::OK, &to_json::unreadable(record_id, error))
            }
            Err(error) => store_error_response(&error),
        }
    }
}

/// Returns whether shadow mode wrote this record. Such records are not listed: they never need resolving, and `/shadow`
/// summarizes them.
fn is_shadow_record(entry: &ListedRecord) -> bool {
    entry.summary.as_ref().is_ok_and(|summary| summary.route.is_shadow())
}

fn bad_request(detail: &str) -> AdminResponse {
    AdminResponse::problem(StatusCode::BAD_REQUEST, detail)
}

fn record_not_found() -> AdminResponse {
    let detail = "No record has this ID. The key was never used, was released, or has expired.";
    AdminResponse::problem(StatusCode::NOT_FOUND, detail)
}

/// Returns a 503 that includes the store's error message. Only authorized operators see this level of detail.
fn store_error_response(error: &StoreError) -> AdminResponse {
    let cause = match error {
        StoreError::NotSent(cause) | StoreError::Indeterminate(cause) => format!(": {cause}"),
        StoreError::Corrupt(cause) => format!(": {cause}"),
        StoreError::Refused(_)
        | StoreError::Suspended(_)
        | StoreError::Frozen(_)
        | StoreError::MemoryLimit
        | StoreError::Disappeared
        | StoreError::Busy => String::new(),
    };
    AdminResponse::problem(StatusCode::SERVICE_UNAVAILABLE, &format!("{error}{cause}"))
}

/// Shortens client input for quoting in an error message.
fn truncate(text: &str) -> String {
    let short: String = text.chars().take(60).collect();
    if short.len() < text.len() { format!("{short}…") } else { short }
}

#[cfg(test)]
mod tests;
