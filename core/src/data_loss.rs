//! Decides whether Redis has lost records, and whether it may accept new claims.
//!
//! A lost record would let a retry execute again, so a detected loss starts a [`quarantine`] that
//! suspends new claims. The Redis backend's *monitor* polls each primary, parses the replies into
//! the types of this module, and applies what they decide. Each check covers a different failure:
//!
//! | Failure | Detected by | Quarantines |
//! |---|---|---|
//! | A partition loses its keys, as in a flush | Its [`epoch`] | The partition |
//! | A rollback to an old dump or replica | [`counter`], [`recent_claims`] | The whole primary |
//! | Eviction or a clock jump | The [`server`]'s `INFO` | The whole primary |
//! | A running claim vanishes without a [`deletion`] | The claim's holder | The whole primary |
//!
//! Two more cases suspend claims without a quarantine. An interrupted slot [`migration`] hides
//! records until it is repaired, and a [`new_store`] cannot be told from an emptied one at first.
//! [`partition`] combines the results into the decision whether a claim may be written.
//!
//! A *key* is a Redis key here. To *report* a loss is to store a quarantine and a new epoch in
//! Redis, where the other instances find them.
//!
//! A time is a `Duration` on one of two local clocks. `now` is on a monotonic clock with any
//! origin. `since_boot` also advances while the machine is suspended, as the Redis clock does.

pub mod cause;
pub mod counter;
pub mod deletion;
pub mod epoch;
pub mod migration;
pub mod new_store;
pub mod partition;
pub mod quarantine;
pub mod recent_claims;
pub mod server;

/// Identifies the connections to one node. It changes on every reconnect, because a new connection
/// may lead to a restarted or promoted server.
pub type ConnectionId = u64;

/// Whether the operator accepts that Redis evicts records (`store.allow_eviction`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// An eviction is a data loss.
    Forbidden,
    /// Any key may be evicted, so a missing counter or record is no evidence of a rollback.
    Allowed,
}
