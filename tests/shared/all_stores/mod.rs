//! Tests that run against every store backend.
//!
//! Two test binaries include this module: `it` runs it on the memory and embedded stores, and
//! `system` runs it on PostgreSQL and Redis. Define tests here only with `each_store!` or
//! `each_durable_store!`, because a plain `#[test]` would run twice.

pub(crate) mod admin_records;
pub(crate) mod caller_scope;
pub(crate) mod cancel;
mod client_disconnect;
mod compression;
mod concurrency;
pub(crate) mod encryption;
mod formats;
mod key_reuse;
pub(crate) mod keys_command;
mod kill;
pub(crate) mod limits;
pub(crate) mod outcomes;
pub(crate) mod probe;
pub(crate) mod purge;
pub(crate) mod raw_store;
mod references;
pub(crate) mod replay;
pub(crate) mod request_hash;
pub(crate) mod secret_leaks;
pub(crate) mod shadow;
pub(crate) mod shutdown;
mod takeover;
mod unknown_count;
pub(crate) mod upgrade;
pub(crate) mod waiting;
