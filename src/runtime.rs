//! Process-wide infrastructure: worker threads, graceful shutdown, the body memory budget and clocks.

pub mod atomic_instant;
pub(crate) mod blocking;
pub(crate) mod boot_time;
pub mod memory_budget;
pub mod shutdown;
pub mod workers;
