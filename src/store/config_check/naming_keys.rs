//! Tracks which key is used to derive record IDs.
//!
//! During an encryption key rotation an instance has several naming keys. The configuration check selects the one that
//! matches the store's digest.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use crate::idempotency::{Keyring, NamingKey};

/// The keys that can derive record IDs, and the index of the active one.
#[derive(Debug)]
pub struct NamingKeys {
    keys: Vec<NamingKey>,
    current: AtomicUsize,
}

impl NamingKeys {
    /// Derives the naming keys from `keyring`. The first is active until the configuration check selects one.
    #[must_use]
    pub fn new(keyring: &Keyring) -> Arc<Self> {
        Arc::new(Self { keys: keyring.naming_keys(), current: AtomicUsize::new(0) })
    }

    /// Returns all keys in configuration order.
    #[must_use]
    pub fn keys(&self) -> &[NamingKey] {
        &self.keys
    }

    /// Returns the index of the key used for new claims. It can change while a request waits.
    #[must_use]
    pub fn current(&self) -> usize {
        self.current.load(Ordering::SeqCst)
    }

    /// Activates the key at `index`. Ignores an index that is out of range.
    pub(crate) fn select(&self, index: usize) {
        if index < self.keys.len() {
            self.current.store(index, Ordering::SeqCst);
        }
    }
}
