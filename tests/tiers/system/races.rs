//! Scripted races between instances that share a store.

mod admin_records;
mod cancellation_failover;
pub(crate) mod lease_expiry;
mod probes;
mod waiting;
