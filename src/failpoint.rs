//! Injects crashes, panics and deliberate bugs for the crash tests.
//!
//! Failpoints exist only with the `failpoints` cargo feature and in unit tests. Three environment
//! variables control them:
//!
//! - `ONCEGATE_CRASH_AT`: the [`Point`] at which the process kills itself with SIGKILL.
//! - `ONCEGATE_PANIC_AT`: the [`Point`] at which the current task panics.
//! - `ONCEGATE_DEFECT`: the deliberate bug that a wrapper around the store adds.

/// A location where a crash or panic can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumIter, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Point {
    /// After checking that the claim's lease is still valid, and before anything is written to the
    /// upstream.
    Dispatch,
    /// After the first request bytes are written to the upstream socket.
    Dispatched,
    /// After the response head arrives.
    ResponseHead,
    /// After the upstream call ends, before its outcome is stored.
    ResponseRead,
    /// After a write to a client socket.
    ResponseSent,
    /// Before a probe is sent.
    ProbeRequest,
    /// After a probe's response is read, before the record is updated.
    ProbeResponse,
    /// After the embedded store evaluates a batch of writes, before it commits them.
    BeforeCommit,
    /// After the batch is durable, before it is acknowledged.
    AfterCommit,
    /// A stage of a write to any store backend.
    #[cfg(any(test, feature = "failpoints"))]
    #[strum(disabled)]
    Store(oncegate_core::idempotency::WriteKind, Stage),
}

#[cfg(any(test, feature = "failpoints"))]
mod enabled;
#[cfg(any(test, feature = "failpoints"))]
pub use enabled::{Defect, names};
#[cfg(any(test, feature = "failpoints"))]
pub(crate) use enabled::{Stage, VERSION, announce, hit, is_injected};

/// The version string printed by `--version`. A build with failpoints appends a warning to it.
#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Does nothing. In a build with failpoints, it logs a warning that the binary is for tests.
#[cfg(not(any(test, feature = "failpoints")))]
#[inline]
pub(crate) fn announce() {}

/// Marks a failpoint. Does nothing, because failpoints are disabled in this build.
#[cfg(not(any(test, feature = "failpoints")))]
#[inline]
pub(crate) fn hit(_point: Point) {}
