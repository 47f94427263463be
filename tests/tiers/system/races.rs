//! Scripted races between instances that share a store.

mod admin_records;
mod cancellation_failover;
mod lease_expiry;
mod probes;
mod waiting;
