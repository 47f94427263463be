//! Reads and writes the baseline file, and compares new counts with it.

use std::{collections::BTreeMap, fmt::Write as _};

use crate::Result;

/// Instructions per request, by workload name.
#[derive(Default)]
pub(crate) struct InstructionCounts(BTreeMap<String, u64>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    Passed,
    Failed,
}

/// A larger increase fails the check. A larger decrease prints a reminder to update the baseline.
const TOLERANCE_PERCENT: u64 = 3;

const FILE_HEADER: &str = "\
# User-space instructions per request (x86-64, Cargo profile `profiling`). Valgrind does not emulate the SHA extensions,
# so hashing is overstated. benches/count fails if a count rises by more than 3%.
# The counts of requests with a key include the sender hash, which keeps a response from being replayed to another user.
# Update this file with `benches/count --write`, in a separate commit that explains the change.
";

impl InstructionCounts {
    pub(crate) fn insert(&mut self, name: &str, instructions: u64) {
        self.0.insert(name.to_owned(), instructions);
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        self.0
            .extend(other.0.iter().map(|(name, count)| (name.clone(), *count)));
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let lines = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.trim().is_empty());
        let entry = |line: &str| {
            let (name, count) = line
                .rsplit_once(' ')
                .ok_or_else(|| format!("expected a name and a number: {line}"))?;
            Ok((
                name.trim_end().to_owned(),
                count.parse().map_err(|error| format!("{line}: {error}"))?,
            ))
        };
        lines.map(entry).collect::<Result<_>>().map(Self)
    }

    pub(crate) fn to_text(&self) -> String {
        let mut text = FILE_HEADER.to_owned();
        for (name, count) in &self.0 {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{name:28} {count:>9}");
        }
        text
    }
}

/// Returns a side-by-side table and the result. In a full run, a baseline entry that was not
/// measured is a failure.
pub(crate) fn compare(
    baseline: &InstructionCounts,
    measured: &InstructionCounts,
    is_full_run: bool,
) -> (String, Comparison) {
    let mut text = format!(
        "{:28} {:>9} {:>9}\n",
        "instructions per request", "baseline", "current"
    );
    let mut comparison = Comparison::Passed;
    for (name, &current) in &measured.0 {
        let Some(&before) = baseline.0.get(name) else {
            let _ = writeln!(
                text,
                "{name:28} {:>9} {current:>9}  no baseline; run benches/count --write",
                ""
            );
            comparison = Comparison::Failed;
            continue;
        };
        let change = (current as f64 / before as f64 - 1.0) * 100.0;
        let note = if current * 100 > before * (100 + TOLERANCE_PERCENT) {
            comparison = Comparison::Failed;
            "  REGRESSION"
        } else if current * 100 < before * (100 - TOLERANCE_PERCENT) {
            "  improved; update the baseline with benches/count --write"
        } else {
            ""
        };
        let _ = writeln!(
            text,
            "{name:28} {before:>9} {current:>9} {change:>+6.1} %{note}"
        );
    }
    for name in baseline
        .0
        .keys()
        .filter(|name| is_full_run && !measured.0.contains_key(*name))
    {
        let _ = writeln!(text, "{name:28} is in the baseline but was not measured");
        comparison = Comparison::Failed;
    }
    (text, comparison)
}
