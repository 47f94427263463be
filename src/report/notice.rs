//! The report's problems and notes.

use oncegate_core::idempotency::policy::risk::Risk;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One statement of the report. `kind` is for scripts, and the rest is for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NoticeOf{K}")]
pub(crate) struct Notice<K = Kind> {
    pub(crate) kind: K,
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
}

impl<K> Notice<K> {
    pub(crate) fn new(kind: K, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            remedy: None,
        }
    }

    /// Adds what the user can do about it.
    #[must_use]
    pub(crate) fn remedy(self, remedy: &str) -> Self {
        Self {
            remedy: Some(remedy.to_owned()),
            ..self
        }
    }
}

impl From<Risk> for Notice {
    fn from(risk: Risk) -> Self {
        let kind = match risk {
            Risk::SharedScope => Kind::SharedScope,
            Risk::ReleasedStatus(_) => Kind::ReleasedStatus,
            Risk::IgnoredBody => Kind::IgnoredBody,
            Risk::RetriedUnknown(_) => Kind::RetriedUnknown,
            Risk::UnverifiedProbe => Kind::UnverifiedProbe,
            Risk::StoreBypass => Kind::StoreBypass,
        };
        Self::new(kind, risk.to_string()).remedy(risk.remedy())
    }
}

/// The kind of a problem or note. `docs/reference/report.md` describes each.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Kind {
    OutOfDescriptors,
    StoreUnavailable,
    DataLoss,
    Bypassed,
    Unresolved,
    RequestsFailing,
    ShadowDuplicates,
    ProbeMissed,
    ProbeControl,
    ProbeInconclusive,
    ReleasedButExecuted,
    ReferenceMissing,
    StampMissing,
    UpstreamUnreachable,
    StillRunning,
    HealthCheck,
    ServerErrors,
    StoreNotDurable,
    AllOff,
    UnparsableRequests,
    SuspectedDuplicates,
    UnprotectedMethod,
    UndecidedRequests,
    SharedScope,
    ReleasedStatus,
    IgnoredBody,
    RetriedUnknown,
    UnverifiedProbe,
    StoreBypass,
}

/// What a retry gets while the outcome of the first attempt is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Recovery {
    Unprotected,
    Operator,
    ExecutesAgain,
    Unchecked,
    ConfirmsOnly,
    Automatic,
}
