//! Formats the shadow report as text.

use std::{cmp::Reverse, fmt::Write};

use super::Report;
use crate::idempotency::shadow::ShadowStats;

pub(super) fn render(report: &Report) -> String {
    let mut text = String::new();
    let since = report.since.as_deref().unwrap_or("-");
    let _ = match &report.until {
        Some(until) => writeln!(text, "Routes in mode \"shadow\", {since} to {until}"),
        None => writeln!(text, "Routes in mode \"shadow\", since {since}"),
    };
    if report.routes.is_empty() {
        text.push_str("\nNo results: no requests matched a route in mode \"shadow\".\n");
    }
    for (route, stats) in &report.routes {
        render_route(&mut text, route, stats);
    }
    if !report.unmatched.is_empty() {
        text.push_str("\nBusiest paths that matched no route\n");
    }
    let mut unmatched: Vec<_> = report.unmatched.iter().collect();
    unmatched.sort_by_key(|(_, count)| Reverse(**count));
    for (request, count) in unmatched {
        // Clients choose the paths, so they must not be able to control the terminal.
        let _ = writeln!(text, "  {count:>10}  {}", request.escape_debug());
    }
    text
}

fn render_route(text: &mut String, route: &str, stats: &ShadowStats) {
    let total = stats.observed();
    let route: String = route.chars().filter(|c| !c.is_control()).collect();
    let mut line = |line: String| {
        text.push_str(line.trim_end());
        text.push('\n');
    };
    line(String::new());
    let missing_note = if stats.would_reject.contains_key("key-missing") { " or missing a required key" } else { "" };
    line(format!("{route}: {} with a key{missing_note}", requests(total)));
    let percentage = |count: u64| match total {
        0 => String::new(),
        total => format!("{:5.1} %", count as f64 * 100.0 / total as f64),
    };
    let mut row = |count: u64, description: &str| {
        if count > 0 {
            line(format!("  {count:>10}  {:>7}  {description}", percentage(count)));
        }
    };
    row(stats.would_execute, "would have been executed (first use of the key)");
    row(stats.would_replay, "would have been replayed");
    row(stats.would_block, "would have been blocked (original still in progress)");
    for (reason, count) in &stats.would_reject {
        row(*count, &format!("would have been rejected: {reason}{}", reason_hint(reason)));
    }
    if stats.without_key > 0 {
        line(format!("  {} had no key and would have been forwarded unprotected", requests(stats.without_key)));
    }
    if stats.not_observed > 0 {
        line(format!(
            "  {} could not be evaluated (store slow or unavailable, or too many concurrent requests)",
            requests(stats.not_observed)
        ));
    }
    let duplicates = stats.total_duplicates();
    if duplicates == 0 {
        line("  no duplicate reached the API".to_owned());
        return;
    }
    line(format!(
        "  duplicates that reached the API: {duplicates}, grouped by original outcome and duplicate's status"
    ));
    for (pair, count) in &stats.duplicates {
        line(format!(
            "  {count:>10}  {pair}{}",
            if is_probable_double_execution(pair) { "   probably executed twice" } else { "" }
        ));
    }
}

fn requests(count: u64) -> String {
    if count == 1 { "1 request".to_owned() } else { format!("{count} requests") }
}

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

/// Returns whether the duplicate got a 2xx while the original had succeeded, was running, or had an unknown outcome.
fn is_probable_double_execution(pair: &str) -> bool {
    let Some((first, duplicate)) = pair.split_once(" -> ") else { return false };
    duplicate.starts_with('2') && (first.starts_with('2') || matches!(first, "running" | "unknown"))
}
