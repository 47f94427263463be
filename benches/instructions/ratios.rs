//! Checks that reading more fields of a large body, or matching them with patterns, costs little
//! more.

use crate::{
    Result,
    callgrind::Runner,
    format::Format,
    workload::{Comparison, Workload},
};

/// Two workloads that differ only in one setting, which gives the second more to do.
pub(crate) struct Ratio {
    base: Workload,
    variant: Workload,
    max: f64,
}

impl Ratio {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let by_format = Format::ALL.into_iter().flat_map(|format| {
            [
                Self {
                    base: Workload::routed(format, 1),
                    variant: Workload::routed(format, 30),
                    max: 2.0,
                },
                Self {
                    base: Workload::referenced(format, 0),
                    variant: Workload::referenced(format, 8),
                    max: 1.3,
                },
            ]
        });

        by_format.chain([Self {
            base: Workload::compared(Comparison::Values),
            variant: Workload::compared(Comparison::Patterns),
            max: 2.0,
        }])
    }

    pub(crate) fn name(&self) -> String {
        self.variant.name()
    }

    /// Measures both workloads, prints the result, and returns whether it is acceptable.
    pub(crate) fn check(&self, runner: &Runner<'_>) -> Result<bool> {
        let base = runner.count(self.base)?;
        let variant = runner.count(self.variant)?;

        let ratio = variant as f64 / base as f64;
        let is_acceptable = ratio <= self.max;
        let note = if is_acceptable { "" } else { "  REGRESSION" };
        println!(
            "{:28} {variant:>9} / {base:>9} = {ratio:.2} (at most {}){note}",
            self.name(),
            self.max
        );
        Ok(is_acceptable)
    }
}
