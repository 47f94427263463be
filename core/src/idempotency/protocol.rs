//! The protocol that executes an operation at most once. Start reading at [`swap`] and [`acquire`].
//!
//! # Record states
//!
//! ```text
//! From     Write        To         When
//! absent   Claim        Claimed    the first request with a key arrives
//! Claimed  Renew        Claimed    the upstream is still working
//! Claimed  Complete     Completed  the upstream responded; retries are replayed
//! Claimed  Delete       absent     the request was provably not executed
//! Claimed  MarkUnknown  Unknown    no answer or an inconclusive one, or the lease expired
//! Unknown  Complete     Completed  a late response, a probe or an operator confirms execution
//! Unknown  Delete       absent     the claim holder or an operator rules out execution
//! Unknown  Claim        Claimed    takeover
//! Claimed  Restore      Unknown    a takeover's request was provably not executed
//! ```
//!
//! A takeover requires `unknown = "retry"`, or a probe that reports "not executed" after the
//! `probe.settle` period. Without a key, another operation can also take over a completed record,
//! which `Restore` then puts back. See [`turns`].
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
pub mod turns;
