//! Compares an operator's verdict with its record as it is now.
//!
//! Each *row* of the operator's file can have a *verdict*, which says whether one *attempt* (one
//! claim of a key) was executed. The record may have changed since the operator exported it. The
//! first matching line of this table gives the result:
//!
//! | The record is now | Verdict "executed" | Verdict "not executed" |
//! |---|---|---|
//! | Missing | Failed | Already applied |
//! | Unreadable | Failed | Failed |
//! | Unknown, same attempt | Applicable | Applicable |
//! | Unknown, later attempt | Failed | Failed |
//! | Claimed, same attempt | Failed | Failed |
//! | Cancelled | Failed | Already applied |
//! | Completed, same attempt | Already applied, unless the response differs | Failed |
//! | Claimed or completed, later attempt | Failed | Already applied |

use oncegate_core::idempotency::protocol::claim::Attempt;

use crate::{
    admin::api_types::{RecordDetails, RecordState, ResolveRequest},
    cli::keys::verdict_file::Verdict,
};

/// How a row's verdict relates to the current state of its record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowCategory {
    /// The record still has the unknown outcome that the verdict is about.
    Applicable,
    /// The record already agrees with the verdict, so there is nothing to do.
    AlreadyApplied,
    /// The row has no verdict.
    Skipped,
    /// The verdict cannot be applied. The batch continues, but the command exits with a failure.
    Failed,
}

/// The category of a row, and its explanation for the operator.
#[must_use]
pub(super) struct RowReport {
    pub(super) category: RowCategory,
    pub(super) note: &'static str,
}

impl RowCategory {
    pub(super) const ALL: [Self; 4] = [
        Self::Applicable,
        Self::AlreadyApplied,
        Self::Skipped,
        Self::Failed,
    ];

    pub(super) fn because(self, note: &'static str) -> RowReport {
        RowReport {
            category: self,
            note,
        }
    }
}

const UNREADABLE: &str = "the record is unreadable; see `oncegate keys show`";
const LATER_ATTEMPT: &str =
    "a later attempt also has an unknown outcome; export and check it again";
const IN_PROGRESS: &str = "the request is still in progress";

/// Compares `verdict` with its `record`, which is `None` if it no longer exists.
pub(super) fn compare(verdict: &Verdict, record: Option<&RecordDetails>) -> RowReport {
    if verdict.request.executed {
        compare_executed(verdict, record)
    } else {
        compare_not_executed(verdict, record)
    }
}

/// Compares the verdict "executed" with the record as it is now.
fn compare_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowReport {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowCategory::{AlreadyApplied, Applicable, Failed};

    let Some(record) = record else {
        return Failed.because("the record was released or has expired, so a retry will execute");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Unknown if is_same_attempt => Applicable.because("executed"),
        Unknown => Failed.because(LATER_ATTEMPT),
        Claimed if is_same_attempt => Failed.because(IN_PROGRESS),
        Completed if record.cancelled => {
            Failed.because("the client was told that the operation is cancelled")
        }
        Completed if is_same_attempt && has_other_response(record, &verdict.request) => {
            Failed.because("the record was resolved with a different response")
        }
        Completed if is_same_attempt => AlreadyApplied.because("the record is completed"),
        Claimed | Completed => {
            Failed.because("the operation was attempted again and may have run twice")
        }
    }
}

/// Compares the verdict "not executed" with the record as it is now.
///
/// Applying this verdict deletes the record, which lets the client use the key again. A missing
/// record, a cancellation, and a later attempt that is running or completed therefore all count as
/// `AlreadyApplied`.
fn compare_not_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowReport {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowCategory::{AlreadyApplied, Applicable, Failed};

    let Some(record) = record else {
        return AlreadyApplied.because("there is no record, so the key is free");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Unknown if is_same_attempt => Applicable.because("not executed"),
        Unknown => Failed.because(LATER_ATTEMPT),
        Claimed if is_same_attempt => Failed.because(IN_PROGRESS),
        Completed if record.cancelled => {
            AlreadyApplied.because("the client has cancelled the operation")
        }
        Completed if is_same_attempt => {
            Failed.because("the record now shows that the operation was executed")
        }
        Claimed | Completed => AlreadyApplied.because("the client has retried"),
    }
}

/// Returns whether `record` still describes `attempt`.
fn holds_attempt(record: &RecordDetails, attempt: Attempt) -> bool {
    let Some(text) = &record.info.attempt else {
        return false;
    };
    let Ok(current) = text.parse::<Attempt>() else {
        return false;
    };

    // An attempt consists of the start time of the request and a hash of the record's token.
    // Resolving a record as executed replaces its token, but keeps the start time. For a resolved
    // record, `is_same_request` therefore compares only the start times.
    let is_resolved = record.resolved_by_operator || record.resolved_by_probe;
    current == attempt || (is_resolved && current.is_same_request(attempt))
}

/// Returns whether `request`, the admin API call that applies a verdict, gives a response to
/// replay, and an operator has already resolved `record` with another one.
fn has_other_response(record: &RecordDetails, request: &ResolveRequest) -> bool {
    if request.status.is_none() || !record.resolved_by_operator {
        return false;
    }
    let Some(stored) = &record.response else {
        return false;
    };

    // The admin API never returns a stored body, so only its length can be compared.
    let body_length = request.body.as_deref().unwrap_or_default().len();
    stored.status != request.status || stored.bytes != Some(body_length)
}
