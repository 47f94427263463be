//! Scripted races between instances that share a store.

mod admin_records;
pub(crate) mod lease_expiry;
mod probes;
mod waiting;
