//! Converts records to admin API responses. Includes only metadata, never the stored response's
//! headers or body.

use std::{collections::BTreeMap, time::Duration};

use oncegate_core::idempotency::{
    RecordId, RecordSummary, State, StateKind, StoredBody, StoredRecord, StoredResponse,
    UnknownReason, WallMillis,
    protocol::claim::Attempt,
    record::{
        Resolver,
        codec::DecodeError,
        details::{KEPT_PATH, References},
    },
};

use crate::{
    admin::api_types::{RecordDetails, RecordInfo, RecordState, ResponseInfo},
    telemetry::timestamp::rfc3339,
};

pub(super) fn details(id: &RecordId, stored: &StoredRecord, now: WallMillis) -> RecordDetails {
    let record = &stored.record;
    RecordDetails {
        info: info(id, &RecordSummary::from(stored), now),
        lease_seconds: record.lease.as_secs_f64(),
        retention_seconds: record.retention.as_secs_f64(),
        response: match &record.state {
            State::Claimed => None,
            State::Completed(response) => Some(response_info(response)),
            State::Unknown { response, .. } => response.as_ref().map(response_info),
        },
        cancelled: record.state.is_cancelled(),
        resolved_by_operator: record.token.resolver() == Some(Resolver::Operator),
        resolved_by_probe: record.token.resolver() == Some(Resolver::Probe),
    }
}

/// Returns the members shared by the list and detail views. The `*_at` timestamps are approximate:
/// they combine the age reported by the store (`idle`, the time since the last write) with this
/// instance's wall clock.
pub(super) fn info(id: &RecordId, summary: &RecordSummary, now: WallMillis) -> RecordInfo {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let changed_at = now.0.saturating_sub(millis(summary.idle));
    let after_change = |offset| rfc3339(WallMillis(changed_at.saturating_add(millis(offset))));
    // Unlike `state`, `effective_state` treats a claim whose lease has expired as unknown.
    let reason = if let StateKind::Unknown(reason) = summary.effective_state() {
        Some(reason)
    } else {
        None
    };
    let details = summary.details.as_deref();
    let references = details
        .into_iter()
        .flat_map(|details| details.references.readable());
    let mut references: BTreeMap<_, _> = references
        .map(|entry| (printable(&entry.source), printable(&entry.value)))
        .collect();
    let is_encrypted =
        details.is_some_and(|details| matches!(details.references, References::Encrypted(_)));
    RecordInfo {
        id: id.to_string(),
        state: state(summary),
        route: Some(summary.route.0.to_string()),
        since: Some(rfc3339(summary.started_at)),
        attempt: Some(Attempt::new(summary.token, summary.started_at).to_string()),
        caller: Some(hex::encode(&summary.caller.0[..16])),
        method: details
            .and_then(|details| details.method.as_ref())
            .map(ToString::to_string),
        // `keep_path` stores the path as a reference with a reserved source name.
        path: references.remove(KEPT_PATH),
        request_id: details
            .and_then(|details| details.request_id.as_deref())
            .map(printable),
        trace_id: details
            .and_then(|details| details.trace_id)
            .map(hex::encode),
        stamp: details
            .and_then(|details| details.stamp)
            .map(|stamp| stamp.to_string()),
        references,
        unknown_reason: reason.map(|reason| reason.label().to_owned()),
        upstream_status: if let Some(UnknownReason::UpstreamStatus(code)) = reason {
            Some(code.into())
        } else {
            None
        },
        status: None,
        changed_at: Some(after_change(Duration::ZERO)),
        lease_expires_at: (summary.state == StateKind::Claimed)
            .then(|| after_change(summary.lease)),
        expires_at: Some(after_change(summary.retention)),
        problem: is_encrypted
            .then(|| "the references cannot be decrypted with store.encryption_key".to_owned()),
    }
}

/// Replaces the characters with which a client could control a terminal, or hide or reorder the
/// text around them.
pub(super) fn printable(text: &str) -> String {
    let is_invisible = |c: char| {
        matches!(c, '\u{200B}'..='\u{200F}' | '\u{2028}'..='\u{202E}' | '\u{2060}'..='\u{206F}')
            || matches!(c, '\u{61C}' | '\u{FEFF}')
    };
    text.replace(|c: char| c.is_control() || is_invisible(c), "\u{FFFD}")
}

pub(super) fn unreadable(id: &RecordId, error: DecodeError) -> RecordInfo {
    let problem = Some(error.to_string());
    RecordInfo {
        id: id.to_string(),
        state: RecordState::Unreadable,
        problem,
        ..RecordInfo::default()
    }
}

pub(super) fn state(summary: &RecordSummary) -> RecordState {
    match summary.effective_state() {
        StateKind::Claimed => RecordState::Claimed,
        StateKind::Completed => RecordState::Completed,
        StateKind::Unknown(_) => RecordState::Unknown,
    }
}

fn response_info(response: &StoredResponse) -> ResponseInfo {
    let (bytes, reason) = match &response.body {
        StoredBody::Full { bytes, .. } => (Some(bytes.len()), None),
        StoredBody::NotStored(reason) => (None, Some(reason.label().to_owned())),
        StoredBody::NotLoaded => (None, None),
    };
    ResponseInfo {
        stored: reason.is_none(),
        status: response.status.map(u16::from),
        bytes,
        reason,
    }
}
