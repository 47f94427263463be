//! Process-wide infrastructure: worker threads, graceful shutdown, the body memory budget, clocks and async helpers.

pub mod atomic_instant;
pub(crate) mod boot_time;
pub mod boxed;
pub mod memory_budget;
pub mod shutdown;
pub mod wake_filter;
pub mod workers;
