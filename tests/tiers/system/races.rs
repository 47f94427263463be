//! Scripted races between instances that share a store.

mod admin_records;
mod cancellation_failover;
mod ended_window;
mod lease_expiry;
mod missed_turns;
mod probes;
mod waiting;
