//! The findings that each backend's checks report to `oncegate doctor`. The checks modify no
//! records and are safe to run on a store in use.

/// The remedy for a store that is connected, but slower than `store.timeout`.
pub(super) const SLOW_STORE: &str =
    "check the load on the store and its disk, which must sync each write, or raise store.timeout";

/// The result of one diagnostic check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check, such as `store memory`.
    pub check: String,
    /// How serious the result is.
    pub severity: CheckStatus,
    /// The observed state.
    pub message: String,
    /// The suggested fix. May be empty.
    pub remedy: String,
}

/// The severity of a [`Finding`], in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckStatus {
    /// No problem was found.
    Ok,
    /// The setup works but is risky.
    Warning,
    /// The setup does not work, or breaks the at-most-once guarantee.
    Error,
    /// The target could not be contacted.
    Unreachable,
}

impl Finding {
    /// Creates a finding for a check that passed.
    pub fn ok(check: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            severity: CheckStatus::Ok,
            message: message.into(),
            remedy: String::new(),
        }
    }

    /// Creates a finding with [`CheckStatus::Warning`].
    pub fn warning(
        check: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            severity: CheckStatus::Warning,
            remedy: remedy.into(),
            ..Self::ok(check, message)
        }
    }

    /// Creates a finding with [`CheckStatus::Error`].
    pub fn error(
        check: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            severity: CheckStatus::Error,
            remedy: remedy.into(),
            ..Self::ok(check, message)
        }
    }

    /// Creates a finding with [`CheckStatus::Unreachable`].
    pub fn unreachable(
        check: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            severity: CheckStatus::Unreachable,
            remedy: remedy.into(),
            ..Self::ok(check, message)
        }
    }
}
