//! Logging, metrics, tracing and timestamp formatting.
//!
//! This module provides the infrastructure. Each event is logged once, by the module that handles it.

pub mod log;
mod log_limiter;
pub mod metrics;
pub mod otlp;
pub mod shadow_stats;
pub mod timestamp;
pub mod trace_context;

pub(crate) use self::log_limiter::LogLimiter;
