//! Chooses the findings that say what is wrong now.

use super::{Concern, Finding, Report, UNKNOWN_REMEDY};

/// The findings that say that the store or the API is down.
const OUTAGES: [&str; 2] = ["store-unavailable", "upstream-unreachable"];

/// The findings that come first, in this order. Every other problem follows them.
const URGENT: [&str; 5] = [
    OUTAGES[0],
    OUTAGES[1],
    "still-running",
    "unresolved",
    "unknown-outcomes",
];

impl Report {
    /// Returns the problems and the urgent notes, without those that only repeat another.
    pub(crate) fn present(&self) -> Vec<Concern> {
        let mut concerns = Vec::new();
        for problem in &self.problems {
            concerns.push(Concern::problem(problem, None));
        }
        for route in &self.routes {
            for problem in &route.problems {
                concerns.push(Concern::problem(problem, Some(&route.name)));
            }
        }

        let urgent_notes = self.notes.iter().filter(|note| note.urgency().is_some());
        let warnings = urgent_notes.cloned().chain(self.unknown_outcomes());
        concerns.extend(warnings.map(Concern::warning));

        concerns.sort_by_key(|concern| concern.finding.urgency().unwrap_or(URGENT.len()));
        merge_failures_into_outage(&mut concerns);
        concerns
    }

    /// Returns the notes that [`Self::present`] leaves out.
    pub(crate) fn other_notes(&self) -> impl Iterator<Item = &Finding> {
        self.notes.iter().filter(|note| note.urgency().is_none())
    }

    /// Counts the unknown outcomes, unless the problem `unresolved` does.
    fn unknown_outcomes(&self) -> Option<Finding> {
        let mut problems = self.problems.iter();
        if problems.any(|problem| problem.kind == "unresolved") {
            return None;
        }

        let message = match self.unknown_records {
            0 => return None,
            1 => "1 unknown outcome to resolve".to_owned(),
            count => format!("{count} unknown outcomes to resolve"),
        };
        Some(Finding::new("unknown-outcomes", message).remedy(UNKNOWN_REMEDY))
    }
}

/// During an outage every route's requests fail, so the outage stands for those problems.
fn merge_failures_into_outage(concerns: &mut Vec<Concern>) {
    let is_failure = |concern: &Concern| concern.finding.kind == "requests-failing";
    let has_failures = concerns.iter().any(is_failure);

    if let Some(first) = concerns.first_mut()
        && OUTAGES.contains(&first.finding.kind.as_str())
    {
        first.is_problem |= has_failures;
        concerns.retain(|concern| !is_failure(concern));
    }
}

impl Finding {
    /// Returns the finding's position in [`URGENT`].
    fn urgency(&self) -> Option<usize> {
        URGENT.iter().position(|kind| *kind == self.kind)
    }
}

impl Concern {
    fn problem(finding: &Finding, route: Option<&str>) -> Self {
        Self {
            finding: finding.clone(),
            route: route.map(str::to_owned),
            is_problem: true,
        }
    }

    fn warning(finding: Finding) -> Self {
        Self {
            finding,
            route: None,
            is_problem: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::RouteReport;

    fn findings(kinds: &[&str]) -> Vec<Finding> {
        kinds.iter().map(|kind| Finding::new(kind, "")).collect()
    }

    /// Returns the kinds, with a `!` for each problem, if a route's requests are failing and two
    /// outcomes are unknown.
    fn present(problems: &[&str], notes: &[&str]) -> String {
        let route = RouteReport {
            problems: findings(&["requests-failing"]),
            ..RouteReport::default()
        };
        let report = Report {
            unknown_records: 2,
            problems: findings(problems),
            notes: findings(notes),
            routes: vec![route],
            ..Report::default()
        };

        let describe = |concern: &Concern| {
            let mark = if concern.is_problem { "!" } else { "" };
            format!("{}{mark}", concern.finding.kind)
        };
        Vec::from_iter(report.present().iter().map(describe)).join(" ")
    }

    #[test]
    fn urgent_findings_come_first_and_other_notes_are_left_out() {
        assert_eq!(
            present(&["data-loss"], &["all-off", "still-running"]),
            "still-running unknown-outcomes data-loss! requests-failing!"
        );
    }

    #[test]
    fn each_fact_appears_once() {
        assert_eq!(
            present(&["unresolved"], &["upstream-unreachable"]),
            "upstream-unreachable! unresolved!"
        );
        assert_eq!(
            present(&["store-unavailable"], &["upstream-unreachable"]),
            "store-unavailable! upstream-unreachable unknown-outcomes"
        );
    }
}
