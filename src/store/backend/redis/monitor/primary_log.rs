//! Tells the operator when a primary's partitions stop accepting claims, and when they start again.

use oncegate_core::data_loss::quarantine::Quarantine;

use super::capacity::Capacity;
use crate::store::{
    backend::redis::{partition::PARTITIONS, router::Primary},
    checks::suspension::{SuspendReason, SuspensionLog},
};

/// Logs one primary's suspensions. It has no effect on claims.
#[derive(Debug, Default)]
pub(super) struct PrimaryLog {
    suspensions: SuspensionLog,
}

impl PrimaryLog {
    pub(super) fn log_quarantines(&self, primary: &Primary<'_>, quarantines: &[Quarantine]) {
        let Some(first) = quarantines.first() else {
            self.suspensions.log_inactive(SuspendReason::DataLoss);
            return;
        };

        let message = format!(
            "{} has {} of {PARTITIONS} partitions that lost data: {}",
            primary.node.description,
            quarantines.len(),
            first.cause
        );
        self.suspensions
            .log_active(SuspendReason::DataLoss, &message);
    }

    pub(super) fn log_capacity(&self, primary: &Primary<'_>, capacity: &Capacity) {
        match &capacity.low {
            Some(low) => {
                let message = format!("{}: {}", primary.node.description, low.message);
                self.suspensions.log_active(SuspendReason::Full, &message);
            }
            None => self.suspensions.log_inactive(SuspendReason::Full),
        }
    }
}
