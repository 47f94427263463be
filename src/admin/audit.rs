//! The audit log: one line for each operator action, successful or not, regardless of `log.level`.
//!
//! The logger escapes and truncates field values. Idempotency keys, caller credentials and stored
//! responses are never logged.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use http::StatusCode;
use oncegate_core::idempotency::RecordId;

use super::api_types::PurgeRequest;
use crate::telemetry::{LogLimiter, log::AUDIT_TARGET};

const MAX_LOGGED_PATH_BYTES: usize = 200;

/// An operator's attempt to change a record.
pub(super) struct AuditEntry<'a> {
    pub(super) peer: SocketAddr,
    /// `resolve` or `release`.
    pub(super) action: &'static str,
    pub(super) record_id: RecordId,
    /// The record's route, if the record could be read.
    pub(super) route: Option<&'a str>,
    /// The record's state before the action, or `unavailable` if the store could not be read.
    pub(super) before: &'static str,
    /// Whether the operator set `force`.
    pub(super) force: bool,
    /// The justification supplied by the operator.
    pub(super) reason: &'a str,
}

impl AuditEntry<'_> {
    /// Logs a successful change. `after` describes the record's new state.
    pub(super) fn changed(&self, after: &str) {
        let Self {
            peer,
            action,
            record_id,
            route,
            before,
            force,
            reason,
        } = self;
        tracing::info!(
            target: AUDIT_TARGET, audit = true, %peer, action, %record_id, route, before, after, force, reason,
            "record changed by operator"
        );
    }

    /// Logs a change that was rejected, or that the store did not confirm.
    pub(super) fn failed(&self, error: &str) {
        let Self {
            peer,
            action,
            record_id,
            route,
            before,
            force,
            reason,
        } = self;
        tracing::info!(
            target: AUDIT_TARGET, audit = true, %peer, action, %record_id, route, before, force, reason, error,
            "operator action failed"
        );
    }
}

/// Logs an action that has no parameters.
pub(super) fn requested(peer: SocketAddr, action: &str, message: &str) {
    tracing::info!(target: AUDIT_TARGET, audit = true, %peer, action, "{message}");
}

/// Logs one purge request, which deleted `purged` records before it ended or failed with `error`.
pub(super) fn purge_ended(
    peer: SocketAddr,
    request: &PurgeRequest,
    purged: usize,
    error: Option<&str>,
) {
    let PurgeRequest {
        route,
        status,
        older_than_seconds,
        newer_than_seconds,
        reason,
        ..
    } = request;
    let statuses = (!status.is_empty()).then(|| status.join(","));
    tracing::info!(
        target: AUDIT_TARGET, audit = true, %peer, action = "purge", route, statuses, older_than_seconds,
        newer_than_seconds, purged, reason, error,
        "records purged by operator"
    );
}

/// Logs requests that failed authorization. Rate-limited so that an attacker cannot flood the log.
#[derive(Debug, Default)]
pub(super) struct RejectionLog {
    limiter: LogLimiter<1, (), 10>,
    /// Rejections that were not logged. The next line reports and resets this count.
    suppressed: AtomicU64,
}

impl RejectionLog {
    pub(super) fn log(
        &self,
        peer: SocketAddr,
        method: &http::Method,
        path: &str,
        status: StatusCode,
    ) {
        if !self.limiter.allow() {
            self.suppressed.fetch_add(1, Relaxed);
            return;
        }
        let suppressed_lines = self.suppressed.swap(0, Relaxed);
        let path = path
            .get(..path.floor_char_boundary(MAX_LOGGED_PATH_BYTES))
            .unwrap_or_default();
        tracing::info!(
            target: AUDIT_TARGET, audit = true, %peer, %method, path, status = status.as_u16(), suppressed_lines,
            "unauthorized admin request"
        );
    }
}
