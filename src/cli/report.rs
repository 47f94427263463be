//! `oncegate report`: prints the recent answers, problems and counts of a running instance.

mod recent;

use std::{cmp::Reverse, collections::BTreeMap};

use oncegate_core::idempotency::shadow::ShadowStats;
use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::report::{Finding, Report, Requests, RouteReport, requests};

/// Show what clients are getting, an instance's problems, and the counts of each route
///
/// Starts with what requests with a key got in the last 15 minutes, and with what is wrong now. The
/// counts of each route cover one instance since its startup.
///
/// The kinds of problems and notes are experimental, and may change in a minor release.
///
/// A report without problems does not show that retries are safe. Test that with `oncegate drill`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Exit with 1 if the instance or a route has a problem
    #[arg(long)]
    check: bool,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let report: Report = args.connection.client()?.get("/report")?;

    let printed = match args.format {
        Format::Text => output::print(&render(&report)),
        Format::Json => output::print_json(&json!(report)),
    };

    let concerns = report.summary.present.iter();
    let problem_count = concerns.filter(|concern| concern.is_problem).count();
    if args.check && problem_count > 0 {
        let problems = output::pluralize(problem_count, "problem");
        return Err(CliError::failed(format!("{problems} found")));
    }
    Ok(printed)
}

fn render(report: &Report) -> String {
    let mut text = recent::render(&report.summary);

    text += &format!("\nSince the start at {}", report.since);
    if let Some(id) = &report.store_id {
        text += &format!(" (store ID {})", id.escape_debug());
    }

    let mut details = String::new();
    for note in report.other_notes() {
        details += &finding_text("note", note);
    }
    for route in report.routes.iter().filter(|route| route.listed) {
        details += &route_text(route);
    }

    if details.is_empty() {
        text += ": nothing to report\n";
    } else {
        text += &format!(":\n{details}");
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
    let mut text = format!("{} ({})", route.name.escape_debug(), route.mode);

    let counts: Vec<_> = route.requests.iter().flat_map(count_texts).collect();
    if !counts.is_empty() {
        text += &format!(": {}", counts.join(", "));
    }
    text.push('\n');

    if let Some(stats) = &route.shadow {
        text += &predictions_text(stats);
        text += &unevaluated_text(stats);
        text += &duplicates_text(stats);
    }
    for header in &route.key_like_headers {
        text += &format!("  requests without a key had the header `{header}`\n");
    }

    let is_default = matches!(&*route.lost_response.kind, "operator" | "unprotected");
    if !is_default {
        text += &finding_text("if the API does not answer", &route.lost_response);
    }
    for note in &route.notes {
        text += &finding_text("note", note);
    }
    text
}

/// Words each count that is not zero.
fn count_texts(counts: &Requests) -> Vec<String> {
    let totals = [
        ("executed", counts.executed),
        ("with a stored server error", counts.server_errors),
        ("replayed", counts.replayed),
        ("released", counts.released),
        ("unknown", counts.unknown),
        ("cancelled", counts.cancelled),
        ("without a key", counts.without_key),
    ];
    let mut texts: Vec<_> = totals
        .iter()
        .filter(|(_label, count)| *count > 0)
        .map(|(label, count)| format!("{count} {label}"))
        .collect();

    for (problem_type, count) in &counts.rejected {
        texts.push(format!("{count} rejected with {problem_type}"));
    }
    texts
}

fn finding_text(label: &str, finding: &Finding) -> String {
    let mut text = format!("  {label}: {}\n", finding.message);
    if let Some(remedy) = &finding.remedy {
        text += &format!("    {remedy}\n");
    }
    text
}

/// Returns a row for each thing that enforce mode would have done, with its count and share.
fn predictions_text(stats: &ShadowStats) -> String {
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
        let causes = "the store or the lookup of the caller failed, or there were too many";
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
            if stats.repeated_hashes > 0 {
                text += ", or two intended orders";
            }
        }
        text.push('\n');
    }
    text
}

fn reason_hint(reason: &str) -> &'static str {
    match reason {
        "key-reused" => " (same key, different request)",
        "key-missing" => " (key.required; for a browser's form, see docs/guides/html-forms.md)",
        "caller-unknown" => " (no credential listed in `scope`, or an invalid token)",
        "caller-changed" => " (key first used with a different credential or tenant header)",
        "outcome-unknown" => " (the original may or may not have executed)",
        "request-too-large" => " (max_request_body)",
        _ => "",
    }
}

/// Returns whether the duplicate got a 2xx or a form redirect while the original had got one too,
/// was running, or had an unknown outcome. `pair` is the original's outcome and the duplicate's
/// status, such as `running -> 201`.
fn is_probable_double_execution(pair: &str) -> bool {
    let Some((original, duplicate)) = pair.split_once(" -> ") else {
        return false;
    };

    let is_success = |status: &str| status.starts_with('2') || matches!(status, "302" | "303");
    let original_may_have_run = is_success(original) || matches!(original, "running" | "unknown");

    // An original keeps a 307 or 308 only if its route stores that status.
    let is_stored_redirect = matches!(original, "307" | "308") && duplicate == original;
    is_stored_redirect || (original_may_have_run && is_success(duplicate))
}
