//! In-process tombstones for claims that an operator released through this instance.
//!
//! A claim holder normally recreates a missing record, because the store may have lost it. A tombstone stops it from
//! undoing a deliberate release. The Redis backend stores its own tombstones for claim holders in other processes.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use crate::idempotency::{ClaimToken, Expect, Write};

/// Far more than the number of executions that are ever released while still running.
const CAPACITY: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Tombstones(Mutex<VecDeque<ClaimToken>>);

impl Tombstones {
    /// Adds a tombstone if this swap is an operator's release. Call it before the swap, because the claim holder may
    /// write at any time.
    pub(super) fn record_release(&self, expect: Expect, write: &Write) {
        if let (Expect::OutcomeUnknown(token) | Expect::AnyState(token), Write::Delete) = (expect, write) {
            let mut tokens = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if tokens.len() == CAPACITY {
                tokens.pop_front();
            }
            tokens.push_back(token);
        }
    }

    /// Returns whether the write could recreate a released claim. Storing the response is always allowed, since it is
    /// the real outcome.
    pub(super) fn would_recreate(&self, expect: Expect, write: &Write) -> bool {
        let (Expect::HeldBy(token), Write::Renew(_) | Write::MarkUnknown(_)) = (expect, write) else { return false };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&token)
    }
}
