//! Checks that reading more fields of a large body costs little more.

use crate::{Result, callgrind::Runner, format::Format, workload::Workload};

/// Two workloads that differ only in how many fields they read.
pub(crate) struct Ratio {
    few: Workload,
    many: Workload,
    max: f64,
}

impl Ratio {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Format::ALL.into_iter().flat_map(|format| {
            [
                Self {
                    few: Workload::routed(format, 1),
                    many: Workload::routed(format, 30),
                    max: 2.0,
                },
                Self {
                    few: Workload::referenced(format, 0),
                    many: Workload::referenced(format, 8),
                    max: 1.3,
                },
            ]
        })
    }

    pub(crate) fn name(&self) -> String {
        self.many.name()
    }

    /// Measures both workloads, prints the result, and returns whether it is acceptable.
    pub(crate) fn check(&self, runner: &Runner<'_>) -> Result<bool> {
        let few = runner.count(self.few)?;
        let many = runner.count(self.many)?;

        let ratio = many as f64 / few as f64;
        let is_acceptable = ratio <= self.max;
        let note = if is_acceptable { "" } else { "  REGRESSION" };
        println!(
            "{:28} {many:>9} / {few:>9} = {ratio:.2} (at most {}){note}",
            self.name(),
            self.max
        );
        Ok(is_acceptable)
    }
}
