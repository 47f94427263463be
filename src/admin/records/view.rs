//! Converts records to admin API responses. Includes only metadata, never the stored response's
//! headers or body.

use std::time::Duration;

use oncegate_core::idempotency::{
    RecordId, RecordSummary, StateKind, StoredBody, StoredRecord, StoredResponse, UnknownReason,
    WallMillis,
    protocol::{claim::Attempt, operator::ResponseRule},
    record::{
        Resolver,
        codec::DecodeError,
        details::{KEPT_PATH, References, RequestDetails},
    },
    shadow::duplicate::{Assessment, Duplicate},
};

use crate::{
    admin::{
        Admin,
        api_types::{RecordDetails, RecordInfo, RecordState, ResponseInfo},
    },
    telemetry::{timestamp::rfc3339, unsafe_text::printable},
};

const SHOWN_CALLER_BYTES: usize = 16;

pub(super) fn details(
    admin: &Admin,
    id: &RecordId,
    stored: &StoredRecord,
    now: WallMillis,
) -> RecordDetails {
    let record = &stored.record;
    let resolver = record.token.resolver();
    let response_rule = admin.response_rule(record);

    let info = info_with_status(id, stored, now);
    let response = record.state.response();
    let response = response.filter(|_| info.state != RecordState::Duplicate);

    RecordDetails {
        info,
        lease_seconds: record.lease.as_secs_f64(),
        retention_seconds: record.retention.as_secs_f64(),
        response: response.map(response_info),
        cancelled: record.state.is_cancelled(),
        resolved_by_operator: resolver == Some(Resolver::Operator),
        resolved_by_probe: resolver == Some(Resolver::Probe),
        webhook: response_rule == ResponseRule::Required,
        keyless: response_rule == ResponseRule::Forbidden,
        partly_keyless: response_rule == ResponseRule::OnlyForKeys,
    }
}

/// Like [`info`], but a completed record has its `upstream_status` too.
fn info_with_status(id: &RecordId, stored: &StoredRecord, now: WallMillis) -> RecordInfo {
    let mut info = info(id, &RecordSummary::from(stored), now);

    if let Some(status) = stored.record.api_status() {
        info.upstream_status = Some(status.into());
    }
    info
}

/// Returns the members shared by the list and detail views.
pub(super) fn info(id: &RecordId, summary: &RecordSummary, now: WallMillis) -> RecordInfo {
    let mut info = RecordInfo {
        id: id.to_string(),
        state: state(summary),
        route: Some(summary.route.0.to_string()),
        since: Some(rfc3339(summary.started_at)),
        attempt: Some(Attempt::new(summary.token, summary.started_at).to_string()),
        caller: Some(hex::encode(&summary.caller.0[..SHOWN_CALLER_BYTES])),
        ..RecordInfo::default()
    };

    // Unlike `summary.state`, the effective state of a claim whose lease has expired is unknown.
    if let StateKind::Unknown(reason) = summary.effective_state() {
        info.unknown_reason = Some(reason.label().to_owned());
        if let UnknownReason::UpstreamStatus(status) = reason {
            info.upstream_status = Some(status.into());
        }
    }

    add_timestamps(&mut info, summary, now);
    if let Some(details) = &summary.details {
        add_request_details(&mut info, details);
    }

    match Duplicate::in_summary(summary) {
        Some(duplicate) => duplicate_info(&duplicate, info),
        None => info,
    }
}

/// Keeps only those members of the record's `info` that say something about a duplicate.
fn duplicate_info(duplicate: &Duplicate, info: RecordInfo) -> RecordInfo {
    let assessment = duplicate.assessment();

    RecordInfo {
        state: RecordState::Duplicate,
        route: Some(printable(&duplicate.route.0)),
        upstream_status: duplicate.status.map(u16::from),
        original_since: Some(rfc3339(duplicate.original_at)),
        original_outcome: Some(duplicate.original.as_str().to_owned()),
        assessment: Some(assessment.text(duplicate.doubts).to_owned()),
        probably_executed_twice: Some(assessment == Assessment::ExecutedTwice),
        attempt: None,
        caller: None,
        unknown_reason: None,
        changed_at: None,
        lease_expires_at: None,
        ..info
    }
}

/// Sets the `*_at` members. They are approximate, because they combine the age that the store
/// reports (`idle`, the time since the last write) with this instance's wall clock.
fn add_timestamps(info: &mut RecordInfo, summary: &RecordSummary, now: WallMillis) {
    let changed_at = now.before(summary.idle).0;
    let lease_expires_at = changed_at.saturating_add(millis(summary.lease));
    let expires_at = changed_at.saturating_add(millis(summary.retention));

    info.changed_at = Some(rfc3339(WallMillis(changed_at)));
    info.expires_at = Some(rfc3339(WallMillis(expires_at)));
    info.lease_expires_at = match summary.state {
        StateKind::Claimed => Some(rfc3339(WallMillis(lease_expires_at))),
        StateKind::Completed | StateKind::Unknown(_) => None,
    };
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn add_request_details(info: &mut RecordInfo, details: &RequestDetails) {
    info.method = details.method.as_ref().map(ToString::to_string);
    info.request_id = details.request_id.as_deref().map(printable);
    info.trace_id = details.trace_id.map(hex::encode);
    info.stamp = details.stamp.map(|stamp| stamp.to_string());

    for reference in details.references.readable() {
        let value = printable(&reference.value);

        // The setting `keep_path` stores the path as a reference with a reserved source name.
        if reference.source == KEPT_PATH {
            info.path = Some(value);
        } else {
            let source = printable(&reference.source);
            info.references.insert(source, value.into());
        }
    }

    if let References::Encrypted(_) = details.references {
        let problem = "the references cannot be decrypted with store.encryption_key";
        info.problem = Some(problem.to_owned());
    }
}

pub(super) fn unreadable(id: &RecordId, error: DecodeError) -> RecordInfo {
    RecordInfo {
        id: id.to_string(),
        state: RecordState::Unreadable,
        problem: Some(error.to_string()),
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
        // The body is in the store, but was not read.
        StoredBody::NotLoaded => (None, None),
    };

    ResponseInfo {
        stored: reason.is_none(),
        status: response.status.map(u16::from),
        bytes,
        reason,
    }
}
