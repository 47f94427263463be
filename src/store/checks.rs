//! What an instance checks about its store while it runs, and the [`suspension`] of new claims
//! when a check fails.
//!
//! | Module | Question |
//! |---|---|
//! | [`address`] | Does `store.url` lead to two stores? |
//! | [`health`] | Is the store reachable, and has it lost data? |
//! | [`id_settings`] | Do all instances derive the same record IDs? |
//! | [`identity`] | Which store is this, and has it been moved? |
//! | [`usage`] | How full is the store? |
//! | [`unresolved`] | How many outcomes are unknown? |

pub(super) mod address;
pub(crate) mod health;
pub(crate) mod id_settings;
pub(super) mod identity;
pub(crate) mod suspension;
pub(crate) mod unresolved;
pub(crate) mod usage;
