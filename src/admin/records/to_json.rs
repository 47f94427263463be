//! Converts records to admin API JSON. Includes only metadata, never the stored response's headers or body.

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::{
    idempotency::{
        RecordId, RecordSummary, State, StateKind, StoredBody, StoredRecord, StoredResponse, UnknownReason, WallMillis,
        codec::DecodeError, operator::Resolver,
    },
    store::ListedRecord,
    telemetry::timestamp::rfc3339,
};

/// Returns one element of the `GET /records` list.
pub(super) fn list_entry(entry: &ListedRecord, now: WallMillis) -> Value {
    match &entry.summary {
        Ok(summary) => Value::Object(summary_members(&entry.id, summary, now)),
        Err(error) => unreadable(&entry.id, *error),
    }
}

/// Returns the body of `GET /records/{id}`.
pub(super) fn record(id: &RecordId, stored: &StoredRecord, now: WallMillis) -> Value {
    let record = &stored.record;
    let mut object = summary_members(id, &RecordSummary::from(stored), now);
    object.insert("lease_seconds".to_owned(), json!(record.lease.as_secs_f64()));
    object.insert("retention_seconds".to_owned(), json!(record.retention.as_secs_f64()));
    let stored_response = match &record.state {
        State::Claimed => None,
        State::Completed(response) => Some(response),
        State::Unknown { response, .. } => response.as_ref(),
    };
    object.insert("response".to_owned(), stored_response.map_or(Value::Null, response_metadata));
    object.insert("resolved_by_operator".to_owned(), json!(record.token.resolver() == Some(Resolver::Operator)));
    object.insert("resolved_by_probe".to_owned(), json!(record.token.resolver() == Some(Resolver::Probe)));
    Value::Object(object)
}

/// Describes a record that could not be decoded.
pub(super) fn unreadable(id: &RecordId, error: DecodeError) -> Value {
    json!({
        "id": id.to_string(), "state": "unreadable", "route": null, "since": null, "problem": error.to_string(),
    })
}

/// Returns the JSON members shared by the list and detail views. The `*_at` timestamps are approximate: they combine
/// the age reported by the store with this instance's wall clock.
fn summary_members(id: &RecordId, summary: &RecordSummary, now: WallMillis) -> Map<String, Value> {
    let effective_state = summary.effective_state();
    let changed = before(now, summary.idle);
    let mut object = Map::new();
    let mut put = |name: &str, value: Value| drop(object.insert(name.to_owned(), value));
    put("id", json!(id.to_string()));
    put("state", json!(effective_state.label()));
    put("route", json!(&*summary.route.0));
    put("since", json!(rfc3339(summary.started_at)));
    if let StateKind::Unknown(reason) = effective_state {
        put("unknown_reason", json!(reason.label()));
        if let UnknownReason::UpstreamStatus(status) = reason {
            put("upstream_status", json!(status.as_u16()));
        }
    }
    put("changed_at", json!(rfc3339(changed)));
    match (summary.state, effective_state) {
        (StateKind::Claimed, StateKind::Claimed) => {
            put("lease_expires_at", json!(rfc3339(after(changed, summary.lease))))
        }
        (StateKind::Claimed, StateKind::Unknown(_) | StateKind::Completed) => {
            put("lease_expires_at", json!(rfc3339(after(changed, summary.lease))));
        }
        (StateKind::Completed | StateKind::Unknown(_), _) => {}
    }
    put("expires_at", json!(rfc3339(after(changed, summary.retention))));
    object
}

fn response_metadata(response: &StoredResponse) -> Value {
    let status = response.status.map(|status| status.as_u16());
    match &response.body {
        StoredBody::Full { bytes, .. } => json!({ "stored": true, "status": status, "bytes": bytes.len() }),
        StoredBody::NotStored(reason) => json!({ "stored": false, "status": status, "reason": reason.label() }),
        StoredBody::NotLoaded => json!({ "stored": true, "status": status }),
    }
}

fn before(now: WallMillis, ago: Duration) -> WallMillis {
    WallMillis(now.0.saturating_sub(millis(ago)))
}

fn after(time: WallMillis, offset: Duration) -> WallMillis {
    WallMillis(time.0.saturating_add(millis(offset)))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
