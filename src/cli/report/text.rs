//! Formats the report on the routes as text for a terminal.
//!
//! `crate::report` defines the report. One that was built from logs has an end time (`until`), and
//! one from a running instance has none. If no line of the logs was counted, both times are
//! missing.

use std::{cmp::Reverse, collections::BTreeMap};

use oncegate_core::idempotency::shadow::ShadowStats;

use crate::report::{Finding, Report, RouteReport, requests};

/// Returns the period, a section for each route, the notes and the paths that matched no route.
pub(super) fn render(report: &Report) -> String {
    let mut text = match (&report.since, &report.until) {
        (Some(since), Some(until)) => format!("Routes in the logs, {since} to {until}\n"),
        (Some(since), None) => format!("Routes of this instance, since {since}\n"),
        (None, _) => {
            "No results: the logs have no request on a route in mode \"shadow\".\n".to_owned()
        }
    };
    if let Some(id) = &report.store_id {
        text += &format!("Store ID: {}\n", id.escape_debug());
    }

    for route in &report.routes {
        text.push('\n');
        text += &route_text(route);
    }

    text.push('\n');
    for note in &report.notes {
        text += &finding_text("", "note", note);
    }

    if !report.unmatched.is_empty() {
        text += &unmatched_text(&report.unmatched);
    }
    text
}

fn unmatched_text(counts: &BTreeMap<String, u64>) -> String {
    let mut busiest_first: Vec<_> = counts.iter().collect();
    busiest_first.sort_by_key(|(_request, count)| Reverse(**count));

    let mut text = "\nBusiest paths that matched no route\n".to_owned();
    for (request, count) in busiest_first {
        // Clients choose the paths, so they must not be able to control the terminal.
        text += &format!("  {count:>10}  {}\n", request.escape_debug());
    }
    text
}

fn route_text(route: &RouteReport) -> String {
    let title = format!("[{}] {} ({})", route.protection, route.name, route.mode);
    // The report may come from logs or another process, and must not control the terminal.
    let mut text = title.replace(char::is_control, "");
    if let Some(counts) = &route.requests {
        text += &format!(": {} with a key", requests(counts.with_key));
        if let Some(without_key) = counts.without_key {
            text += &format!(", {without_key} without");
        }
    }
    text.push('\n');

    if let Some(stats) = &route.shadow {
        text += &predictions_text(stats);
        text += &unevaluated_text(stats);
        text += &duplicates_text(stats);
    }

    for (label, findings) in [
        ("after a lost response", route.lost_response.as_slice()),
        ("problem", &route.problems),
        // These say why no request has yet shown that the route protects anything.
        ("unverified", &route.causes),
        ("note", &route.notes),
    ] {
        for finding in findings {
            text += &finding_text("  ", label, finding);
        }
    }
    text
}

fn finding_text(indent: &str, label: &str, finding: &Finding) -> String {
    let mut text = format!("{indent}{label}: {}\n", finding.message);
    if let Some(remedy) = &finding.remedy {
        text += &format!("{indent}  {remedy}\n");
    }
    text
}

/// Returns a row for each thing that enforce mode would have done, with its count and share.
fn predictions_text(stats: &ShadowStats) -> String {
    // The total is the number of requests that have a prediction.
    let total = stats.observed();
    let mut text = String::new();
    let mut add_row = |count: u64, prediction: &str| {
        if count > 0 {
            let percent = count as f64 * 100.0 / total as f64;
            text += &format!("  {count:>10}  {percent:5.1} %  would have been {prediction}\n");
        }
    };

    add_row(stats.would_execute, "executed (first use of the key)");
    add_row(stats.would_replay, "replayed");
    add_row(stats.would_block, "blocked (original still in progress)");
    for (reason, count) in &stats.would_reject {
        let prediction = format!("rejected: {reason}{}", reason_hint(reason));
        add_row(*count, prediction.trim_end());
    }
    text
}

/// Counts the requests for which shadow mode has no prediction.
fn unevaluated_text(stats: &ShadowStats) -> String {
    let mut text = String::new();
    if stats.without_key > 0 {
        let count = requests(stats.without_key);
        text += &format!("  {count} had no key and would have been forwarded unprotected\n");
    }
    if stats.not_observed > 0 {
        let count = requests(stats.not_observed);
        let causes = "store slow or unavailable, or too many concurrent requests";
        text += &format!("  {count} could not be evaluated ({causes})\n");
    }
    text
}

/// Lists the duplicates that shadow mode forwarded, with a row for each pair of the original's
/// outcome and the duplicate's status, such as `running -> 201`.
fn duplicates_text(stats: &ShadowStats) -> String {
    let mut text = String::new();

    let total = stats.total_duplicates();
    if total > 0 {
        let grouping = "grouped by original outcome and duplicate's status";
        text += &format!("  duplicates that reached the API: {total}, {grouping}\n");
    }

    for (pair, count) in &stats.duplicates {
        text += &format!("  {count:>10}  {pair}");
        if is_probable_double_execution(pair) {
            text += "   probably executed twice";
        }
        text.push('\n');
    }
    text
}

/// Returns the explanation to print after the problem type `reason`, or `""` if there is none.
fn reason_hint(reason: &str) -> &'static str {
    match reason {
        "key-reused" => " (same key, different request)",
        "key-missing" => " (key.required)",
        "caller-unknown" => " (none of the credentials listed in `scope`)",
        "caller-changed" => " (key first used with a different credential or tenant header)",
        "outcome-unknown" => " (the original may or may not have executed)",
        "request-too-large" => " (max_request_body)",
        _ => "",
    }
}

/// Returns whether the duplicate got a 2xx while the original had succeeded, was running, or had an
/// unknown outcome. `pair` is the original's outcome and the duplicate's status, such as
/// `running -> 201`.
fn is_probable_double_execution(pair: &str) -> bool {
    let Some((original, duplicate)) = pair.split_once(" -> ") else {
        return false;
    };

    let is_success = |status: &str| status.starts_with('2');
    let original_may_have_run = is_success(original) || matches!(original, "running" | "unknown");
    original_may_have_run && is_success(duplicate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_report_explains_missing_results() {
        assert!(render(&Report::default()).contains("No results"));
    }
}
