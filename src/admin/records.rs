//! The `/records` endpoints: list, show, resolve and release.
//!
//! Responses never include the caller, fingerprint, fencing token, or stored headers and body. They include the key
//! only if it is a reference. The rules for which changes are allowed are in `idempotency::operator`.

mod list;
mod purge;
mod resolve_release;
mod search;
mod view;

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Extension, Router,
    extract::{Query, RawQuery, State, rejection::QueryRejection},
    response::{IntoResponse, Response},
    routing::{get, post},
};

use self::resolve_release::Change;
use super::{
    api::{ListQuery, PurgePage, PurgeRequest, RecordPage, ReleaseRequest, ResolveRequest, Transition},
    audit,
    error::ApiError,
    extract::{Json, RecordPath},
};
use crate::{
    idempotency::operator::ActionError,
    store::{IndexProgress, Store, StoreError},
    telemetry::{metrics::Metrics, timestamp},
};

#[derive(Clone)]
struct Records {
    store: Arc<Store>,
    metrics: Arc<Metrics>,
}

/// Returns the routes under `/records`. The caller must add authentication.
pub(super) fn router<S>(store: Arc<Store>, metrics: Arc<Metrics>) -> Router<S> {
    Router::new()
        .route("/records", get(list))
        .route("/records/reindex", post(reindex))
        .route("/records/purge", post(purge))
        .route("/records/{id}", get(show))
        .route("/records/{id}/resolve", post(change::<ResolveRequest>))
        .route("/records/{id}/release", post(change::<ReleaseRequest>))
        .with_state(Records { store, metrics })
}

async fn list(
    State(records): State<Records>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<RecordPage>, ApiError> {
    let Query(query) = query?;
    list::page(&records.store, &query).await.map(Json)
}

async fn reindex(
    State(records): State<Records>,
    Extension(peer): Extension<SocketAddr>,
) -> Result<Json<serde_json::Value>, ApiError> {
    audit::reindex_requested(peer);
    let rebuilding = records.store.rebuild_index(true).await? == IndexProgress::Rebuilding;
    Ok(Json(serde_json::json!({ "rebuilding": rebuilding })))
}

async fn show(State(records): State<Records>, RecordPath(id): RecordPath) -> Result<Response, ApiError> {
    let now = timestamp::now();
    match records.store.read(&id).await {
        Ok(Some(stored)) => Ok(Json(view::details(&id, &stored, now)).into_response()),
        Ok(None) => Err(ActionError::NotFound.into()),
        Err(StoreError::Corrupt(error)) => Ok(Json(view::unreadable(&id, error)).into_response()),
        Err(error) => Err(error.into()),
    }
}

async fn purge(
    State(records): State<Records>,
    Extension(peer): Extension<SocketAddr>,
    RawQuery(query): RawQuery,
    Json(request): Json<PurgeRequest>,
) -> Result<Json<PurgePage>, ApiError> {
    // Ignoring a parameter such as `?dry_run=true` would delete records.
    if query.is_some_and(|query| !query.is_empty()) {
        return Err(ApiError::bad_request("This endpoint takes no query parameters. Put them in the JSON body."));
    }
    // A separate task, so that a client disconnect cannot cancel the audit entry.
    let task = tokio::spawn(async move { purge::page(&records.store, peer, &request).await });
    task.await.map_err(|error| ApiError::internal(format!("The purge failed: {error}.")))?.map(Json)
}

async fn change<R: TryInto<Change, Error = String>>(
    State(records): State<Records>,
    Extension(peer): Extension<SocketAddr>,
    RecordPath(id): RecordPath,
    Json(request): Json<R>,
) -> Result<Json<Transition>, ApiError> {
    let change = request.try_into().map_err(ApiError::bad_request)?;
    change.apply(&records.store, &records.metrics, peer, id).await.map(Json)
}

#[cfg(test)]
mod tests;
