//! Why a request has failed. No decision about a request reads this.

use std::borrow::Cow;

use http::StatusCode;

use crate::runtime::descriptors;

/// A way in which requests fail. Failures that have the same next step share a variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Fault {
    KeyMissing,
    KeyReused,
    CallerUnknown,
    CallerChanged,
    InvalidRequest,
    RequestTooLarge,
    UploadStalled,
    TooManyNewKeys,

    /// A request had a key, and no route protects its path.
    Unrouted,
    /// A lookup got a redirect, an unexpected 4xx, or a 2xx without an ID.
    LookupMisconfigured(StatusCode),
    WrongEncryptionKey,
    Loop,
    OutOfMemory,
    OutOfDescriptors,
    /// A panic or a shutdown has ended an execution.
    Interrupted,

    StoreUnreachable,
    StoreSlow,
    StoreFilling,
    StoreFull,
    /// New claims are suspended, because records may be missing.
    StoreSuspended,
    StoreError,
    /// An outcome was not stored before its response was sent.
    Unrecorded,

    ApiUnreachable,
    /// Requests time out, or have filled a limit on connections or executions.
    ApiSlow,
    ResponseLost,
    StoredServerError(StatusCode),
    ServerError(StatusCode),
    LookupFailed(StatusCode),
    LookupUnanswered,
    NoSigningKeys,
}

impl Fault {
    /// Returns the fault of a lookup whose response neither identifies nor refuses the caller.
    pub(crate) fn of_lookup(status: StatusCode) -> Self {
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            Self::LookupFailed(status)
        } else {
            Self::LookupMisconfigured(status)
        }
    }

    /// Like [`Self::of_lookup`], for a response that matches the route's conditions for errors.
    pub(crate) fn of_reported_error(status: StatusCode) -> Self {
        if status.is_success() {
            Self::LookupFailed(status)
        } else {
            Self::of_lookup(status)
        }
    }

    pub(crate) const fn because(self, phrase: &'static str) -> Cause {
        Cause {
            fault: Some(self),
            lookup: None,
            phrase,
        }
    }
}

/// A request with which oncegate asks the API about a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub(crate) enum LookupKind {
    #[strum(to_string = "the forward-auth request")]
    ForwardAuth,
    #[strum(to_string = "the `replay.authorize` request")]
    ReplayAuthorize,
}

/// Why a request has failed, or is unprotected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cause {
    pub(crate) fault: Option<Fault>,
    /// The subject of `phrase`, which the log and the report name differently.
    pub(crate) lookup: Option<LookupKind>,
    /// This is a constant, so it cannot quote a request.
    pub(crate) phrase: &'static str,
}

impl Cause {
    pub(crate) const OUT_OF_DESCRIPTORS: Self =
        Fault::OutOfDescriptors.because(descriptors::EXHAUSTED);

    /// Returns a cause that needs no attention, such as a route in shadow mode.
    pub(crate) const fn no_fault(phrase: &'static str) -> Self {
        Self {
            fault: None,
            lookup: None,
            phrase,
        }
    }

    #[must_use]
    pub(crate) const fn about(mut self, lookup: LookupKind) -> Self {
        self.lookup = Some(lookup);
        self
    }

    /// Returns whether a `forward-auth` lookup got a response that neither identifies nor refuses
    /// the caller.
    pub(crate) fn is_failed_lookup(self) -> bool {
        self.lookup == Some(LookupKind::ForwardAuth)
            && matches!(
                self.fault,
                Some(Fault::LookupFailed(_) | Fault::LookupMisconfigured(_))
            )
    }

    /// Returns the `cause` field of the access log.
    pub(crate) fn text(self) -> Cow<'static, str> {
        match self.lookup {
            Some(lookup) => format!("{lookup} {}", self.phrase).into(),
            None => self.phrase.into(),
        }
    }

    /// Blames a missing connection on oncegate if it has just run out of file descriptors.
    #[must_use]
    pub(crate) fn unless_out_of_descriptors(self) -> Self {
        if descriptors::are_exhausted() {
            Self::OUT_OF_DESCRIPTORS
        } else {
            self
        }
    }
}
