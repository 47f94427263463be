//! The routes and handlers of the `/records` endpoints: list, show, response, resolve, compare,
//! release, purge and reindex.
//!
//! Responses never include credentials, the fingerprint, or the fencing token, and only
//! [`response`] shows a stored body. The caller appears only as a hash, and the key only if it is a
//! reference. The rules for which changes are allowed are in `idempotency::protocol::operator`.

mod change;
mod compare;
mod conceal;
mod filter;
mod list;
mod purge;
mod resolve_release;
mod response;
mod search;
mod view;

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Query, RawQuery, State, rejection::QueryRejection},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use oncegate_core::idempotency::protocol::operator::ActionError;

use self::change::Change;
pub(super) use self::conceal::Concealer;
use super::{
    Admin,
    api_types::{
        ListQuery, PurgePage, PurgeRequest, RecordPage, Reindexed, ReleaseRequest, ResolveRequest,
        StateChange,
    },
    audit,
    error::ApiError,
    extract::{Json, RecordPath},
    operator::Operator,
};
use crate::{
    store::{IndexProgress, StoreError},
    telemetry::timestamp,
};

/// Returns the routes under `/records`. They have no authentication of their own.
pub(super) fn router() -> Router<Arc<Admin>> {
    Router::new()
        .route("/records", get(list))
        .route("/records/reindex", post(reindex))
        .route("/records/purge", post(purge))
        .route("/records/{id}", get(show))
        .route("/records/{id}/response", get(response::show))
        .route(
            "/records/{id}/resolve",
            post(resolve_or_release::<ResolveRequest>),
        )
        .route("/records/{id}/compare", post(compare::compare))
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
    let concealer = admin.concealer.load_full();
    list::page(&admin.store, &concealer, &query).await.map(Json)
}

async fn reindex(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
) -> Result<Json<Reindexed>, ApiError> {
    let line = audit::requested(operator, "reindex", "index rebuild requested");

    // The index lists the claimed and unknown records. `store::checks::unresolved` rebuilds it in
    // the background.
    match admin.store.invalidate_index().await {
        Ok(progress) => Ok(Json(Reindexed {
            rebuilding: progress == IndexProgress::Rebuilding,
            warnings: line.warnings().await,
        })),
        Err(error) => Err(line.annotate(error).await),
    }
}

async fn show(
    State(admin): State<Arc<Admin>>,
    RecordPath(id): RecordPath,
) -> Result<Response, ApiError> {
    let now = timestamp::now();
    match admin.store.read(&id).await {
        Ok(Some(mut stored)) => {
            admin.concealer.load().conceal(&mut stored.record.details);
            Ok(Json(view::details(&admin, &id, &stored, now)).into_response())
        }
        Ok(None) => Err(ActionError::NotFound.into()),
        Err(StoreError::Corrupt(error)) => Ok(Json(view::unreadable(&id, error)).into_response()),
        Err(error) => Err(error.into()),
    }
}

async fn purge(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
    RawQuery(query): RawQuery,
    Json(request): Json<PurgeRequest>,
) -> Result<Json<PurgePage>, ApiError> {
    // Ignoring a parameter such as `?dry_run=true` would delete records.
    if query.is_some_and(|query| !query.is_empty()) {
        return Err(ApiError::bad_request(
            "This endpoint takes no query parameters. Put them in the JSON body.",
        ));
    }

    let concealer = admin.concealer.load_full();
    purge::page(&admin.store, &concealer, operator, &request)
        .await
        .map(Json)
}

async fn resolve_or_release<R: TryInto<Change, Error = String>>(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
    RecordPath(id): RecordPath,
    Json(request): Json<R>,
) -> Result<Json<StateChange>, ApiError> {
    let change = request.try_into().map_err(ApiError::bad_request)?;
    change.apply(&admin, operator, id).await.map(Json)
}

#[cfg(test)]
mod tests {
    use axum::extract::{FromRequest, Request};
    use futures_util::FutureExt;
    use http::StatusCode;
    use oncegate_core::idempotency::{
        StoredBody, StoredResponse,
        protocol::operator::{OperatorAction, Resolution, Seen},
    };
    use serde::de::DeserializeOwned;

    use super::*;

    fn parse_query(text: &str) -> Result<(), ApiError> {
        let uri = format!("/records?{text}").parse().unwrap();
        let Query(query) = Query::<ListQuery>::try_from_uri(&uri)?;

        list::parse_cursor(query.cursor.as_deref())?;
        list::check_limit(query.limit)?;
        Ok(())
    }

    fn parse<R>(body: &str) -> Result<Change, String>
    where
        R: DeserializeOwned + TryInto<Change, Error = String>,
    {
        let request = Request::new(body.to_owned().into());
        let extracted = Json::<R>::from_request(request, &())
            .now_or_never()
            .expect("the body is in memory");

        let Json(parsed) = extracted.map_err(|error| error.detail)?;
        parsed.try_into()
    }

    #[track_caller]
    fn assert_rejected<R>(body: &str, cause: &str)
    where
        R: DeserializeOwned + TryInto<Change, Error = String>,
    {
        let Err(error) = parse::<R>(body) else {
            panic!("{body} was accepted");
        };
        assert!(error.contains(cause), "{body}: {error}");
    }

    fn resolve_action(body: &str) -> OperatorAction {
        parse::<ResolveRequest>(body).unwrap().action
    }

    #[track_caller]
    fn response_of(action: OperatorAction) -> StoredResponse {
        let OperatorAction::Resolve(_, Resolution::Executed(Some(response))) = action else {
            panic!("expected a stored response, got {action:?}");
        };
        response
    }

    #[test]
    fn query_error_names_invalid_parameter() {
        // A cursor is `b` and a record ID, or `s` and a position in a Redis scan.
        let id_cursor = format!("cursor=b{}", "00".repeat(32));
        let valid = [
            "",
            "&",
            "state=unknown",
            "state=unreadable&limit=500",
            "route=a+b%2Fc",
            "older_than=30m&newer_than=2026-12-01T03:00:00%2B01:00",
            "cursor=",
            "cursor=s0-1f&limit=1",
            &id_cursor,
        ];
        for query in valid {
            parse_query(query).unwrap_or_else(|error| panic!("{query}: {error:?}"));
        }

        let invalid = [
            ("stat=unknown", "`stat`"),
            ("=x", "``"),
            ("state=expired", "state: unknown variant"),
            ("state=", "state: unknown variant"),
            ("older_than=30", "older_than: expected a duration"),
            ("limit=0", "`limit`"),
            ("limit=501", "`limit`"),
            ("limit=many", "limit: "),
            ("limit=", "limit: "),
            ("cursor=x", "`cursor`"),
            ("cursor=b00", "`cursor`"),
            ("state=unknown&state=unknown", "duplicate field `state`"),
            ("token=s3cret", "`token`"),
        ];
        for (query, cause) in invalid {
            let error = parse_query(query).expect_err(query).detail;
            assert!(error.contains(cause), "{query}: {error}");
        }
    }

    #[test]
    fn invalid_body_error_names_cause() {
        let cases = [
            ("", "JSON"),
            ("[]", "JSON"),
            ("{}", "executed"),
            (r#"{"executed": true}"#, "reason"),
            (r#"{"executed": true, "reason": " \t\n "}"#, "reason"),
            (r#"{"executed": true, "reason": null}"#, "reason"),
            (r#"{"executed": true, "reason": 1}"#, "JSON"),
            (r#"{"executed": "yes", "reason": "r"}"#, "JSON"),
            (
                r#"{"executed": false, "reason": "r", "status": 200}"#,
                "not executed",
            ),
            (
                r#"{"executed": false, "reason": "r", "body": "x"}"#,
                "status",
            ),
        ];

        for (body, cause) in cases {
            assert_rejected::<ResolveRequest>(body, cause);
        }
    }

    #[test]
    fn invalid_optional_member_error_names_cause() {
        let cases = [
            (r#""executed": false"#, "executed"),
            (r#""force": true"#, "`force`"),
            (r#""state": "claimed""#, "`unknown` or `completed`"),
            (r#""state": "completed""#, "requires `attempt`"),
            (r#""body": "x""#, "status"),
            (r#""content_type": "a/b""#, "status"),
            (r#""status": 99"#, "99"),
            (r#""status": 103"#, "103"),
            (r#""status": 600"#, "600"),
            (r#""status": 70000"#, "JSON"),
            (r#""status": -1"#, "JSON"),
            (r#""status": 204, "body": "x""#, "204"),
            (r#""status": 304, "content_type": "a/b""#, "304"),
            (
                r#""status": 200, "content_type": "a/b\r\nx: y""#,
                "content_type",
            ),
            (r#""status": 200, "content_type": "text""#, "content_type"),
        ];

        for (members, cause) in cases {
            let body = format!(r#"{{"executed": true, "reason": "r", {members}}}"#);
            assert_rejected::<ResolveRequest>(&body, cause);
        }
    }

    #[test]
    fn invalid_release_body_error_names_cause() {
        let cases = [
            ("{}", "reason"),
            (r#"{"reason": ""}"#, "reason"),
            (r#"{"reason": "r", "executed": true}"#, "`executed`"),
            (r#"{"reason": "r", "force": "yes"}"#, "JSON"),
            (r#"[true, "r"]"#, "JSON object"),
        ];
        for (body, cause) in cases {
            assert_rejected::<ReleaseRequest>(body, cause);
        }

        let long_reason = format!(r#"{{"reason": "{}"}}"#, "r".repeat(501));
        assert_rejected::<ReleaseRequest>(&long_reason, "longer than 500");
    }

    #[test]
    fn valid_body_parses_to_action() {
        let body = r#"{
            "executed": true,
            "status": 201,
            "body": "{\"id\":1}",
            "content_type": "application/json",
            "reason": " seen in the ledger\n"
        }"#;

        let change = parse::<ResolveRequest>(body).unwrap();

        assert_eq!(change.reason, "seen in the ledger");
        let response = response_of(change.action);
        assert_eq!(response.status, Some(StatusCode::CREATED));
        assert_eq!(response.headers.len(), 1);
        let (_, content_type) = &response.headers[0];
        assert_eq!(content_type, "application/json");
        let expected_body = StoredBody::Full {
            bytes: r#"{"id":1}"#.into(),
            trailers: Vec::new(),
        };
        assert_eq!(response.body, expected_body);
    }

    #[test]
    fn response_and_its_body_are_optional() {
        let executed = resolve_action(r#"{"executed": true, "reason": "r"}"#);
        assert_eq!(
            executed,
            OperatorAction::Resolve(Seen::Unknown(None), Resolution::Executed(None))
        );

        let not_executed = resolve_action(r#"{"executed": false, "reason": "r"}"#);
        assert_eq!(
            not_executed,
            OperatorAction::Resolve(Seen::Unknown(None), Resolution::NotExecuted)
        );

        let status_only = resolve_action(r#"{"executed": true, "status": 204, "reason": "r"}"#);
        let response = response_of(status_only);
        assert_eq!(response.status, Some(StatusCode::NO_CONTENT));
        assert!(response.headers.is_empty());
    }

    #[test]
    fn release_is_forced_only_on_request() {
        let plain = parse::<ReleaseRequest>(r#"{"reason": "r"}"#).unwrap();
        assert_eq!(plain.action, OperatorAction::Release { force: false });

        let forced = parse::<ReleaseRequest>(r#"{"reason": "r", "force": true}"#).unwrap();
        assert_eq!(forced.action, OperatorAction::Release { force: true });
    }
}
