//! Logging, metrics, tracing and timestamp formatting.
//!
//! This module provides the infrastructure. Each event is logged once, by the module that handles
//! it.

pub mod log;
mod log_limiter;
pub(crate) mod metrics;
pub(crate) mod otlp;
pub(crate) mod timestamp;
pub(crate) mod trace_context;
pub(crate) mod unsafe_text;

pub(crate) use self::log_limiter::LogLimiter;
