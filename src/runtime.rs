//! Process-wide infrastructure: worker threads, graceful shutdown, the body memory budget, file
//! descriptors and clocks.

pub(crate) mod atomic_instant;
pub(crate) mod blocking;
pub(crate) mod boot_time;
pub(crate) mod descriptors;
pub(crate) mod memory_budget;
pub(crate) mod shutdown;
pub(crate) mod workers;
