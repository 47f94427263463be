//! The audit log: one line for each operator action, successful or not, regardless of `log.level`.
//!
//! The logger escapes and truncates field values. Idempotency keys, caller credentials and stored
//! responses are never logged.
//!
//! An action is answered only after its line is written, so that a kill cannot lose the line of an
//! action that was reported as done. A broken log must not keep an operator from acting, so the
//! action then succeeds with a warning.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use http::StatusCode;
use oncegate_core::idempotency::{RecordId, protocol::operator::Resolution};

use super::{
    api_types::PurgeRequest,
    error::ApiError,
    operator::{Operator, Role},
};
use crate::telemetry::{
    LogLimiter,
    log::{AUDIT_TARGET, PendingLine},
};

const MAX_LOGGED_PATH_BYTES: usize = 200;

const LINE_MAY_BE_LOST: &str = "The audit log may lack this action, because oncegate's log is \
                                stalled or cannot be written.";

/// The line of an action that has yet to be answered.
#[must_use]
pub(super) struct AuditLine(PendingLine);

impl AuditLine {
    fn new(log: impl FnOnce()) -> Self {
        Self(PendingLine::new(log))
    }

    /// Waits for the line, and returns the `warnings` of the response.
    pub(super) async fn warnings(self) -> Vec<String> {
        let may_be_lost = self.0.may_be_lost().await;
        Vec::from_iter(may_be_lost.then(|| LINE_MAY_BE_LOST.to_owned()))
    }

    /// Waits for the line, and adds any warning to the `error` that the action has failed with.
    pub(super) async fn annotate(self, error: impl Into<ApiError>) -> ApiError {
        error.into().with_warnings(&self.warnings().await)
    }
}

/// An operator's attempt to change a record, or to compare it with a verdict.
pub(super) struct AuditEntry<'a> {
    pub(super) operator: Operator,
    /// `resolve`, `compare` or `release`.
    pub(super) action: &'static str,
    pub(super) record_id: RecordId,
    pub(super) route: Option<&'a str>,
    /// The record's state before the action, or `unavailable` if the store could not be read.
    pub(super) before: &'static str,
    /// The earlier verdict that the action replaces, in the form of `after`.
    pub(super) replaced: Option<String>,
    pub(super) force: bool,
    pub(super) reason: &'a str,
}

impl AuditEntry<'_> {
    /// Logs a successful change. `after` describes the record's new state.
    pub(super) fn changed(&self, after: &str) -> AuditLine {
        AuditLine::new(|| {
            tracing::info!(
                target: AUDIT_TARGET,
                audit = true,
                peer = %self.operator.peer,
                role = self.operator.role.as_ref(),
                action = self.action,
                record_id = %self.record_id,
                route = self.route,
                before = self.before,
                replaced = self.replaced,
                after,
                force = self.force,
                reason = self.reason,
                "record changed by operator"
            );
        })
    }

    /// Logs a verdict that the record agrees with. The line of its change may have been lost, for
    /// example in a kill.
    pub(super) fn already_applied(&self, resolution: &Resolution) -> AuditLine {
        AuditLine::new(|| {
            tracing::info!(
                target: AUDIT_TARGET,
                audit = true,
                peer = %self.operator.peer,
                role = self.operator.role.as_ref(),
                action = self.action,
                record_id = %self.record_id,
                route = self.route,
                before = self.before,
                executed = *resolution != Resolution::NotExecuted,
                reason = self.reason,
                "verdict already applied"
            );
        })
    }

    /// Logs a change that was rejected, or that the store did not confirm.
    pub(super) fn failed(&self, error: &str) -> AuditLine {
        AuditLine::new(|| {
            tracing::info!(
                target: AUDIT_TARGET,
                audit = true,
                peer = %self.operator.peer,
                role = self.operator.role.as_ref(),
                action = self.action,
                record_id = %self.record_id,
                route = self.route,
                before = self.before,
                force = self.force,
                reason = self.reason,
                error,
                "operator action failed"
            );
        })
    }
}

pub(super) fn requested(operator: Operator, action: &str, message: &str) -> AuditLine {
    AuditLine::new(|| {
        tracing::info!(
            target: AUDIT_TARGET,
            audit = true,
            peer = %operator.peer,
            role = operator.role.as_ref(),
            action,
            "{message}"
        );
    })
}

/// Logs a request for a stored response, which was shown unless there is an `error`.
pub(super) fn response_read(
    operator: Operator,
    record_id: RecordId,
    route: Option<&str>,
    error: Option<&str>,
) -> AuditLine {
    let message = match error {
        None => "response read by operator",
        Some(_) => "operator action failed",
    };

    AuditLine::new(|| {
        tracing::info!(
            target: AUDIT_TARGET,
            audit = true,
            peer = %operator.peer,
            role = operator.role.as_ref(),
            action = "read",
            %record_id,
            route,
            error,
            "{message}"
        );
    })
}

/// Logs one purge request, which deleted `purged` records before it ended or failed with `error`.
pub(super) fn purge_ended(
    operator: Operator,
    request: &PurgeRequest,
    purged: usize,
    error: Option<&str>,
) -> AuditLine {
    let statuses = (!request.status.is_empty()).then(|| request.status.join(","));

    AuditLine::new(|| {
        tracing::info!(
            target: AUDIT_TARGET,
            audit = true,
            peer = %operator.peer,
            role = operator.role.as_ref(),
            action = "purge",
            route = request.route,
            statuses,
            older_than = request.older_than.map(|age| age.to_string()),
            newer_than = request.newer_than.map(|age| age.to_string()),
            purged,
            reason = request.reason,
            error,
            "records purged by operator"
        );
    })
}

#[derive(Debug, Default)]
pub(super) struct RejectionLog {
    /// Ten lines per second, so that an attacker cannot flood the log.
    limiter: LogLimiter<1, (), 10>,
    /// Rejections that were not logged. The next line reports and resets this count.
    suppressed: AtomicU64,
}

impl RejectionLog {
    pub(super) fn log(
        &self,
        peer: SocketAddr,
        role: Option<Role>,
        method: &http::Method,
        path: &str,
        status: StatusCode,
    ) {
        if !self.limiter.allow() {
            self.suppressed.fetch_add(1, Relaxed);
            return;
        }

        let suppressed_lines = self.suppressed.swap(0, Relaxed);
        let end = path.floor_char_boundary(MAX_LOGGED_PATH_BYTES);
        let truncated_path = path.get(..end).unwrap_or_default();

        tracing::info!(
            target: AUDIT_TARGET,
            audit = true,
            %peer,
            role = role.as_ref().map(Role::as_ref),
            %method,
            path = truncated_path,
            status = status.as_u16(),
            suppressed_lines,
            "unauthorized admin request"
        );
    }
}
