//! Tests that run against every store backend.
//!
//! Two test binaries include this module: `it` runs it on the memory and embedded stores, and
//! `system` runs it on PostgreSQL and Redis. Define tests here only with `each_store!` or
//! `each_durable_store!`, because a plain `#[test]` would run twice.

mod admin_records;
mod caller_scope;
mod cancel;
mod client_disconnect;
mod compression;
mod concurrency;
mod duplicates;
mod encryption;
mod first_run;
mod formats;
mod key_reuse;
mod keys_command;
mod kill;
mod limits;
mod other_headers;
mod outcomes;
mod probe;
mod purge;
pub(crate) mod raw_store;
mod references;
mod replay;
mod request_hash;
mod rollout;
mod secret_leaks;
mod shadow;
mod shutdown;
mod stored_errors;
mod takeover;
mod unknown_count;
mod upgrade;
mod verdicts;
mod waiting;
