//! The routes and handlers of the `/records` endpoints: list, show, resolve, release, purge and
//! reindex.
//!
//! Responses never include credentials, the fingerprint, the fencing token, or stored headers and
//! body. The caller appears only as a hash, and the key only if it is a reference. The rules for
//! which changes are allowed are in `idempotency::protocol::operator`.

mod list;
mod purge;
mod resolve_release;
mod view;

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Extension, Router,
    extract::{Query, RawQuery, State, rejection::QueryRejection},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use oncegate_core::idempotency::protocol::operator::ActionError;

use self::resolve_release::Change;
use super::{
    Admin,
    api_types::{
        ListQuery, PurgePage, PurgeRequest, RecordPage, ReleaseRequest, ResolveRequest, StateChange,
    },
    audit,
    error::ApiError,
    extract::{Json, RecordPath},
};
use crate::{
    store::{IndexProgress, StoreError},
    telemetry::timestamp,
};

/// Returns the routes under `/records`. The caller must add authentication.
pub(super) fn router() -> Router<Arc<Admin>> {
    Router::new()
        .route("/records", get(list))
        .route("/records/reindex", post(reindex))
        .route("/records/purge", post(purge))
        .route("/records/{id}", get(show))
        .route(
            "/records/{id}/resolve",
            post(resolve_or_release::<ResolveRequest>),
        )
        .route(
            "/records/{id}/release",
            post(resolve_or_release::<ReleaseRequest>),
        )
}

async fn list(
    State(admin): State<Arc<Admin>>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<RecordPage>, ApiError> {
    let Query(query) = query?;
    list::page(&admin.store, &query).await.map(Json)
}

async fn reindex(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<SocketAddr>,
) -> Result<Json<serde_json::Value>, ApiError> {
    audit::requested(peer, "reindex", "index rebuild requested");
    // Only marks the index of unresolved records as incomplete. `store::checks::unresolved` then rebuilds
    // it.
    let restart = true;
    let rebuilding = admin.store.rebuild_index(restart).await? == IndexProgress::Rebuilding;
    Ok(Json(serde_json::json!({ "rebuilding": rebuilding })))
}

async fn show(
    State(admin): State<Arc<Admin>>,
    RecordPath(id): RecordPath,
) -> Result<Response, ApiError> {
    let now = timestamp::now();
    match admin.store.read(&id).await {
        Ok(Some(stored)) => Ok(Json(view::details(&id, &stored, now)).into_response()),
        Ok(None) => Err(ActionError::NotFound.into()),
        Err(StoreError::Corrupt(error)) => Ok(Json(view::unreadable(&id, error)).into_response()),
        Err(error) => Err(error.into()),
    }
}

async fn purge(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<SocketAddr>,
    RawQuery(query): RawQuery,
    Json(request): Json<PurgeRequest>,
) -> Result<Json<PurgePage>, ApiError> {
    // Ignoring a parameter such as `?dry_run=true` would delete records.
    if query.is_some_and(|query| !query.is_empty()) {
        return Err(ApiError::bad_request(
            "This endpoint takes no query parameters. Put them in the JSON body.",
        ));
    }
    purge::page(&admin.store, peer, &request).await.map(Json)
}

async fn resolve_or_release<R: TryInto<Change, Error = String>>(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<SocketAddr>,
    RecordPath(id): RecordPath,
    Json(request): Json<R>,
) -> Result<Json<StateChange>, ApiError> {
    let change = request.try_into().map_err(ApiError::bad_request)?;
    change
        .apply(&admin.store, &admin.metrics, peer, id)
        .await
        .map(Json)
}

#[cfg(test)]
mod tests {
    use axum::extract::{FromRequest, Request};
    use futures_util::FutureExt;
    use http::StatusCode;
    use oncegate_core::idempotency::{
        StoredBody,
        protocol::operator::{OperatorAction, Resolution},
    };
    use serde::de::DeserializeOwned;

    use super::*;

    fn parse_query(text: &str) -> Result<(), ApiError> {
        let Query(query) = Query::try_from_uri(&format!("/records?{text}").parse().unwrap())?;
        list::cursor_and_limit(&query).map(drop)
    }

    fn parse<R: DeserializeOwned + TryInto<Change, Error = String>>(
        body: &str,
    ) -> Result<Change, String> {
        let extracted =
            Json::<R>::from_request(Request::new(body.to_owned().into()), &()).now_or_never();
        extracted
            .expect("the body is in memory")
            .map_err(|error| error.detail)?
            .0
            .try_into()
    }

    #[test]
    fn query_error_names_invalid_parameter() {
        let id = "00".repeat(32);
        for good in [
            "",
            "&",
            "state=unknown",
            "state=unreadable&limit=500",
            "route=a+b%2Fc",
            "cursor=",
            "cursor=s0-1f&limit=1",
        ] {
            parse_query(good).unwrap_or_else(|error| panic!("{good}: {error:?}"));
        }
        parse_query(&format!("cursor=b{id}")).unwrap();
        for (bad, part) in [
            ("stat=unknown", "`stat`"),
            ("=x", "``"),
            ("state=expired", "state: unknown variant"),
            ("state=", "state: unknown variant"),
            ("limit=0", "`limit`"),
            ("limit=501", "`limit`"),
            ("limit=many", "limit: "),
            ("limit=", "limit: "),
            ("cursor=x", "`cursor`"),
            ("cursor=b00", "`cursor`"),
            ("state=unknown&state=unknown", "duplicate field `state`"),
            ("token=s3cret", "`token`"),
        ] {
            let error = parse_query(bad).expect_err(bad).detail;
            assert!(error.contains(part), "{bad}: {error}");
        }
    }

    #[test]
    fn invalid_body_error_names_cause() {
        for (bad, part) in [
            ("", "JSON"),
            ("[]", "JSON"),
            ("{}", "executed"),
            (r#"{"executed": true}"#, "reason"),
            (r#"{"executed": true, "reason": " \t\n "}"#, "reason"),
            (r#"{"executed": true, "reason": null}"#, "reason"),
            (r#"{"executed": true, "reason": 1}"#, "JSON"),
            (r#"{"executed": "yes", "reason": "r"}"#, "JSON"),
            (
                r#"{"executed": true, "reason": "r", "executed": false}"#,
                "executed",
            ),
            (
                r#"{"executed": true, "reason": "r", "force": true}"#,
                "`force`",
            ),
            (
                r#"{"executed": true, "reason": "r", "body": "x"}"#,
                "status",
            ),
            (
                r#"{"executed": true, "reason": "r", "content_type": "a/b"}"#,
                "status",
            ),
            (r#"{"executed": true, "reason": "r", "status": 99}"#, "99"),
            (r#"{"executed": true, "reason": "r", "status": 103}"#, "103"),
            (r#"{"executed": true, "reason": "r", "status": 600}"#, "600"),
            (
                r#"{"executed": true, "reason": "r", "status": 70000}"#,
                "JSON",
            ),
            (r#"{"executed": true, "reason": "r", "status": -1}"#, "JSON"),
            (
                r#"{"executed": true, "reason": "r", "status": 204, "body": "x"}"#,
                "204",
            ),
            (
                r#"{"executed": true, "reason": "r", "status": 304, "content_type": "a/b"}"#,
                "304",
            ),
            (
                r#"{"executed": true, "reason": "r", "status": 200, "content_type": "a/b\r\nx: y"}"#,
                "content_type",
            ),
            (
                r#"{"executed": true, "reason": "r", "status": 200, "content_type": "text"}"#,
                "content_type",
            ),
            (
                r#"{"executed": false, "reason": "r", "status": 200}"#,
                "not executed",
            ),
            (
                r#"{"executed": false, "reason": "r", "body": "x"}"#,
                "status",
            ),
        ] {
            let error = parse::<ResolveRequest>(bad).map(|_| ()).expect_err(bad);
            assert!(error.contains(part), "{bad}: {error}");
        }
        for (bad, part) in [
            ("{}", "reason"),
            (r#"{"reason": ""}"#, "reason"),
            (r#"{"reason": "r", "executed": true}"#, "`executed`"),
            (r#"{"reason": "r", "force": "yes"}"#, "JSON"),
            (r#"[true, "r"]"#, "JSON object"),
        ] {
            let error = parse::<ReleaseRequest>(bad).map(|_| ()).expect_err(bad);
            assert!(error.contains(part), "{bad}: {error}");
        }
        let long = format!(r#"{{"reason": "{}"}}"#, "r".repeat(501));
        assert!(parse::<ReleaseRequest>(&long).is_err());
    }

    #[test]
    fn valid_body_parses_to_action() {
        let change = r#"{"executed": true, "status": 201, "body": "{\"id\":1}", "content_type": "application/json", "reason": " seen in the ledger\n"}"#;
        let change = parse::<ResolveRequest>(change).unwrap();
        assert_eq!(change.reason, "seen in the ledger");
        let OperatorAction::Resolve(Resolution::Executed(Some(response))) = change.action else {
            panic!("{:?}", change.action)
        };
        assert_eq!(response.status, Some(StatusCode::CREATED));
        assert_eq!(response.headers.len(), 1);
        assert_eq!(response.headers[0].1, "application/json");
        assert_eq!(
            response.body,
            StoredBody::Full {
                bytes: r#"{"id":1}"#.into(),
                trailers: Vec::new()
            }
        );

        let parse_action = |text: &str| parse::<ResolveRequest>(text).unwrap().action;
        assert_eq!(
            parse_action(r#"{"executed": true, "reason": "r"}"#),
            OperatorAction::Resolve(Resolution::Executed(None))
        );
        assert_eq!(
            parse_action(r#"{"executed": false, "reason": "r"}"#),
            OperatorAction::Resolve(Resolution::NotExecuted)
        );
        let OperatorAction::Resolve(Resolution::Executed(Some(empty))) =
            parse_action(r#"{"executed": true, "status": 204, "reason": "r"}"#)
        else {
            panic!("expected a stored response")
        };
        assert_eq!(
            (empty.status, empty.headers.len()),
            (Some(StatusCode::NO_CONTENT), 0)
        );
        for (text, force) in [
            (r#"{"reason": "r"}"#, false),
            (r#"{"reason": "r", "force": true}"#, true),
        ] {
            assert_eq!(
                parse::<ReleaseRequest>(text).unwrap().action,
                OperatorAction::Release { force }
            );
        }
    }
}
