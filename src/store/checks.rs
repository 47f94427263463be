//! What an instance checks about its store while it runs, and the [`suspension`] of new claims
//! when a check fails.

pub(super) mod address;
pub(crate) mod encryption;
pub(crate) mod health;
pub(crate) mod id_settings;
pub(super) mod identity;
pub(crate) mod suspension;
pub(crate) mod unresolved;
pub(crate) mod usage;
