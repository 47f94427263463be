//! Injects crashes, panics and deliberate bugs for the crash tests.
//!
//! Failpoints exist only with the `failpoints` cargo feature and in unit tests. In other builds these functions compile
//! to nothing. Three environment variables control them:
//!
//! - `ONCEGATE_CRASH_AT`: the [`Point`] at which the process kills itself with SIGKILL.
//! - `ONCEGATE_PANIC_AT`: the [`Point`] at which the current task panics.
//! - `ONCEGATE_DEFECT`: the [`Defect`] to enable.

/// A location where a crash or panic can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// After checking that the claim's lease is still valid, and before anything is written to the upstream.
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
    /// Before the embedded store writes to its journal.
    JournalWrite,
    /// Before the embedded store syncs its journal.
    JournalSync,
    /// Before the embedded store merges its journal into the database.
    BeforeMerge,
    /// After the merge, before the merged journal entries are discarded.
    AfterMerge,
    /// Before the embedded store writes to its database.
    DiskWrite,
    /// Before the embedded store syncs its database.
    DiskSync,
    /// A stage of a write to any store backend.
    #[cfg(any(test, feature = "failpoints"))]
    Store(Operation, Stage),
}

/// A deliberate bug, used to verify that the crash tests detect failures such as a duplicate execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A claim is deleted when its lease expires, as with a simple TTL lock.
    TtlIsLease,
    /// A timed-out execution releases its key.
    ReleaseOnTimeout,
    /// An expired claim is taken over despite `unknown = "hold"`.
    TakeoverOnHold,
    /// A response is stored without checking the claim token.
    UnfencedCompletion,
    /// The response is sent to the client before it is stored.
    ResponseBeforeRecord,
    /// The caller is omitted from the record ID.
    CallerLeftOut,
    /// Every request gets the same fingerprint.
    FingerprintSkipped,
    /// A connection that closes without a response is treated as proof that nothing was sent.
    EofIsNeverSent,
    /// Redis `WAIT` is sent on a different connection than the write.
    WaitOnForeignConnection,
}

#[cfg(any(test, feature = "failpoints"))]
mod enabled;
#[cfg(any(test, feature = "failpoints"))]
pub use enabled::{Operation, Stage, VERSION, announce, defects, hit, is_injected, names};

/// The version string printed by `--version`.
#[cfg(not(any(test, feature = "failpoints")))]
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Does nothing, because failpoints are disabled in this build.
#[cfg(not(any(test, feature = "failpoints")))]
#[inline]
pub fn announce() {}

/// Marks a failpoint. Does nothing, because failpoints are disabled in this build.
#[cfg(not(any(test, feature = "failpoints")))]
#[inline]
pub fn hit(_: Point) {}

/// Returns `false`, because failpoints are disabled in this build.
#[cfg(not(any(test, feature = "failpoints")))]
#[inline]
#[must_use]
pub const fn is_injected(_: Defect) -> bool {
    false
}
