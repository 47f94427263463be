//! The protocol that executes an operation at most once. Start reading at [`swap`] and [`acquire`].
//!
//! # Terms
//!
//! - A *record* tracks one operation. Its ID is a hash of the namespace, caller and idempotency
//!   key.
//! - A *claim* is the exclusive right to execute the operation. A random fencing token identifies
//!   its holder.
//! - To *release* a claim is to give it up, so that a retry can execute.
//! - A *lease* is the time for which a claim stays valid without renewal.
//! - An outcome is *unknown* if the record is marked `Unknown`, or is `Claimed` with an expired
//!   lease.
//! - A *takeover* replaces a record whose outcome is unknown with a new claim.
//! - A *cancellation* is a retry that completes its claim without executing. See [`cancel`].
//! - To *resolve* an unknown outcome is to state whether it was executed. See [`operator`].
//!
//! # Record states
//!
//! ```text
//! From     Write        To         When
//! absent   Claim        Claimed    the first request with a key arrives
//! Claimed  Renew        Claimed    the upstream is still working
//! Claimed  Complete     Completed  the upstream responded; retries are replayed
//! Claimed  Delete       absent     the request was provably not executed
//! Claimed  MarkUnknown  Unknown    the response was lost or inconclusive, or the lease expired
//! Unknown  Complete     Completed  a late response, a probe or an operator confirms execution
//! Unknown  Delete       absent     the claim holder or an operator rules out execution
//! Unknown  Claim        Claimed    takeover
//! Claimed  Restore      Unknown    a takeover's request was provably not executed
//! ```
//!
//! A takeover requires `unknown = "retry"`, or a probe that reports "not executed" after the
//! `probe.settle` period. That is the time after which the upstream is assumed to have finished a
//! request whose outcome is unknown.
//!
//! A record in any state expires when its retention ends, by the store's clock.

pub mod acquire;
pub mod cancel;
pub mod claim;
pub mod decide;
pub mod late_outcome;
pub mod operator;
pub mod rejection;
pub mod swap;
