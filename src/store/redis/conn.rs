//! Connections to a Redis node: setup, reconnection, error classification and replica acknowledgement.

pub(super) mod connect;
pub(super) mod errors;
pub(super) mod node;
pub(super) mod replica_wait;
pub(super) mod routed;
pub(super) mod supervisor;
pub(super) mod write_batching;
