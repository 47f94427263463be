//! The idempotency rules, as pure data types and functions.
//!
//! This module does no I/O and has no access to clocks or randomness. Callers pass in the current time and random claim
//! tokens, which lets the model checker run the same rules as the proxy. Start reading at [`record`], [`swap`] and
//! [`acquire`].
//!
//! # Terms
//!
//! - A *record* tracks one operation. Its [`RecordId`] is a hash of the namespace, caller and idempotency key.
//! - A *claim* is the exclusive right to execute the operation. A random fencing token identifies its holder.
//! - To *release* a claim is to give it up, so that a retry can execute.
//! - A *lease* is the time for which a claim stays valid without renewal.
//! - An outcome is *unknown* if the record is marked `Unknown`, or is `Claimed` with an expired lease.
//! - A *takeover* replaces a record whose outcome is unknown with a new claim.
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
//! A takeover requires `unknown = "retry"`, or a probe that reports "not executed" after the `probe.settle` period. A
//! record in any state expires when its retention ends, by the store's clock.

pub(crate) mod acquire;
pub(crate) mod caller;
pub(crate) mod claim;
pub(crate) mod codec;
pub(crate) mod condition;
pub(crate) mod decide;
pub(crate) mod details;
pub(crate) mod digest;
pub(crate) mod extract;
pub(crate) mod fingerprint;
pub(crate) mod key;
pub(crate) mod key_lookup;
pub(crate) mod keyring;
mod multipart;
pub(crate) mod operator;
pub(crate) mod policy;
pub(crate) mod probe;
pub(crate) mod record;
pub(crate) mod reference;
pub(crate) mod rejection;
pub(crate) mod request;
pub(crate) mod response;
#[cfg(test)]
pub(crate) mod samples;
pub(crate) mod shadow;
mod slash_redirect;
pub(crate) mod stamp;
pub(crate) mod status;
pub(crate) mod swap;
pub(crate) mod xml;

pub use claim::{Claim, ClaimRequest, Settlement};
pub(crate) use decide::{Admission, BypassReason};
pub use decide::{Decision, Outcome, StoreFailure};
pub use fingerprint::{Fingerprint, RequestHead};
pub use key::IdempotencyKey;
pub(crate) use keyring::KeyId;
pub use keyring::{HashKey, Keyring, StoreKey};
pub use policy::Policy;
pub use probe::ProbePlan;
pub use record::{ClaimToken, Record, RouteName, State, StoreTime, StoredRecord, UnknownReason, WallMillis};
pub use rejection::Rejection;
pub(crate) use response::HeaderList;
pub use response::{NotStored, StoredBody, StoredResponse};
pub use swap::{Expect, RecordSlot, SwapResult, Write};

pub(crate) use self::caller::Caller;
pub use self::{
    caller::{CallerTag, RecordId},
    record::{RecordSummary, StateKind},
};
