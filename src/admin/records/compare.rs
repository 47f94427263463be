//! `POST /records/{id}/compare`: tells whether a verdict is already applied.
//!
//! The instance compares a body itself, because a published digest would let any reader test
//! guesses of it. For the same reason this is a POST, which the read token cannot send, and each
//! comparison is audited.

use std::sync::Arc;

use axum::{Extension, extract::State};
use oncegate_core::idempotency::protocol::operator::{self, Lookup, OperatorAction, Seen};

use super::{change::Change, resolve_release::to_lookup};
use crate::{
    admin::{
        Admin,
        api_types::{Comparison, ResolveRequest},
        audit::AuditEntry,
        error::ApiError,
        extract::{Json, RecordPath},
        operator::Operator,
    },
    store::StoreError,
};

pub(super) async fn compare(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
    RecordPath(record_id): RecordPath,
    Json(request): Json<ResolveRequest>,
) -> Result<Json<Comparison>, ApiError> {
    let Change { action, reason } = request.try_into().map_err(ApiError::bad_request)?;
    let OperatorAction::Resolve(
        Seen::Unknown(Some(attempt)) | Seen::StoredError(attempt) | Seen::Verdict(attempt),
        resolution,
    ) = action
    else {
        return Err(ApiError::bad_request("A comparison requires `attempt`."));
    };

    let mut audit = AuditEntry {
        operator,
        action: "compare",
        record_id,
        route: None,
        before: "unavailable",
        replaced: None,
        force: false,
        reason: &reason,
    };

    let read = admin.store.read(&record_id).await;
    let current = match read {
        Ok(ref stored) => to_lookup(stored.as_ref()),
        Err(StoreError::Corrupt(_)) => Lookup::Unreadable,
        Err(error) => return Err(audit.failed("store error").annotate(error).await),
    };
    audit.set_record(current);

    let already_applied = operator::is_applied(&resolution, attempt, current);
    let line = if already_applied {
        audit.already_applied(&resolution)
    } else {
        audit.failed("record differs from the verdict")
    };

    Ok(Json(Comparison {
        already_applied,
        warnings: line.warnings().await,
    }))
}
