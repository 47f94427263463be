//! Store metrics: operation latency, errors and availability.

use std::time::Duration;

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::{
    StoreFamilies,
    histogram::Histogram,
    label_values::{LabelValue, PerLabel, StoreErrorKind, StoreOp},
    route::labels,
};

/// The metrics of one store backend.
#[derive(Debug)]
pub struct StoreMetrics {
    operations: PerLabel<StoreOp, Histogram>,
    errors: PerLabel<StoreOp, PerLabel<StoreErrorKind, Counter>>,
    up: Gauge,
}

impl StoreMetrics {
    pub(super) fn new(families: &StoreFamilies, backend: &str) -> Self {
        Self {
            operations: PerLabel::new(|op: &StoreOp| {
                families.operations.get_or_create_owned(&labels(&[("op", op.as_str()), ("backend", backend)]))
            }),
            errors: PerLabel::new(|op: &StoreOp| {
                PerLabel::new(|kind: &StoreErrorKind| {
                    let error_labels = labels(&[("op", op.as_str()), ("kind", kind.as_str()), ("backend", backend)]);
                    families.errors.get_or_create_owned(&error_labels)
                })
            }),
            up: families.up.get_or_create_owned(&labels(&[("backend", backend)])),
        }
    }

    /// Records an operation's duration and its error, if any.
    pub fn record_operation(&self, op: StoreOp, elapsed: Duration, error: Option<StoreErrorKind>) {
        self.operations.get(op).observe(elapsed);
        if let Some(kind) = error {
            self.errors.get(op).get(kind).inc();
        }
    }

    /// Records whether the store responded to the once-per-second check.
    pub fn set_up(&self, up: bool) {
        self.up.set(i64::from(up));
    }
}
