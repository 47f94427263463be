//! The metrics of the store: the latency and errors of its operations, and whether it is up.

use std::time::Duration;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::{
    label_values::{StoreErrorKind, StoreOp},
    series::{PerLabel, overhead_histogram, register, register_histogram, series},
};

/// The metrics of one store backend.
#[derive(Debug)]
pub struct StoreMetrics {
    operations: PerLabel<StoreOp, Histogram>,
    errors: PerLabel<StoreOp, PerLabel<StoreErrorKind, Counter>>,
    up: Gauge,
}

impl StoreMetrics {
    pub(super) fn register(registry: &mut Registry, backend: &str) -> Self {
        let operations = register_histogram(
            registry,
            "oncegate_store_operation_seconds",
            "Store operation latency",
            overhead_histogram,
        );
        let errors = register(
            registry,
            "oncegate_store_errors",
            "Failed store operations, by operation and error kind",
        );
        let up = register(
            registry,
            "oncegate_store_up",
            "1 if the store responded to the latest once-per-second check, otherwise 0",
        );

        Self {
            operations: PerLabel::new(|op| {
                series(&operations, &[("op", op), ("backend", backend)])
            }),
            errors: PerLabel::new(|op| {
                PerLabel::new(|kind| {
                    series(&errors, &[("op", op), ("kind", kind), ("backend", backend)])
                })
            }),
            up: series(&up, &[("backend", backend)]),
        }
    }

    /// Records an operation's duration and its error, if any.
    pub fn record_operation(&self, op: StoreOp, elapsed: Duration, error: Option<StoreErrorKind>) {
        self.operations.get(op).observe(elapsed.as_secs_f64());
        if let Some(kind) = error {
            self.errors.get(op).get(kind).inc();
        }
    }

    /// Records whether the store responded to the latest poll.
    pub fn set_up(&self, up: bool) {
        self.up.set(i64::from(up));
    }
}
