//! `oncegate report`: lays out the report of a running instance.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::{
    plural::pluralize,
    report::{AnswerRow, Count, Line, Repeats, Report, RouteReport, Severity, Summary, Trouble},
};

/// Show what clients are getting, an instance's problems, and the counts of each route
///
/// Starts with what requests with a key got in the last 15 minutes, and with the trouble of each
/// party: the clients, oncegate, the store and the API. The counts of each route cover one instance
/// since its startup.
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

    let of_routes = report.routes.iter().flat_map(|route| &route.problems);
    let problems = report.problems.iter().chain(of_routes);
    let kinds: BTreeSet<&str> = problems.map(|problem| problem.kind.into()).collect();
    if args.check && !kinds.is_empty() {
        let count = pluralize(kinds.len(), "problem");
        let kinds = Vec::from_iter(kinds).join(", ");
        return Err(CliError::failed(format!("{count} found: {kinds}")));
    }
    Ok(printed)
}

fn render(report: &Report) -> String {
    let mut text = summary_text(&report.summary);

    text += &format!("\nSince the start at {}", report.since);
    if let Some(id) = &report.store_id {
        text += &format!(" (store ID {})", id.escape_debug());
    }

    let mut details: String = report.summary.notes.iter().map(line_text).collect();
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

fn summary_text(summary: &Summary) -> String {
    let answers = &summary.answers;
    let troubles = summary.troubles.iter().map(trouble_text);
    let present: String = troubles
        .chain(summary.present.iter().map(line_text))
        .collect();

    let mut rest = repeats_text(&answers.repeats);
    rest += &rows_text("Other answers", &answers.others);
    rest += &rows_text("Not protected", &answers.unprotected);
    for prediction in &summary.predictions {
        let route = prediction.route.escape_debug();
        rest += &format!("Enforcing {route} {}\n", prediction.text);
    }

    let has_both = !present.is_empty() && !rest.is_empty();
    let separator = if has_both { "\n" } else { "" };
    format!(
        "{}: {}.\n{present}{separator}{rest}",
        answers.period, answers.headline
    )
}

fn trouble_text(trouble: &Trouble) -> String {
    let mark = match trouble.severity {
        Severity::Note => '-',
        Severity::Warning => '!',
        Severity::Problem => '✗',
    };

    let mut text = format!("  {mark} {}: {}", trouble.party_name, trouble.title);
    if !trouble.details.is_empty() {
        text += &format!(" ({})", trouble.details.join("; "));
    }
    format!("{text}\n    {}\n", trouble.remedy)
}

fn line_text(line: &Line) -> String {
    let label = match line.severity {
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Problem => "problem",
    };

    let mut text = match &line.route {
        Some(route) => format!(
            "  {} has a {label}: {}\n",
            route.escape_debug(),
            line.message
        ),
        None => format!("  {label}: {}\n", line.message),
    };
    if let Some(remedy) = &line.remedy {
        text += &format!("    {remedy}\n");
    }
    text
}

fn repeats_text(Repeats { count, parts }: &Repeats) -> String {
    let parts = parts.join(", ");
    match count {
        0 => String::new(),
        1 => format!("1 repeated request was kept from the API: {parts}.\n"),
        _ => format!("{count} repeated requests were kept from the API: {parts}.\n"),
    }
}

fn rows_text(title: &str, rows: &[AnswerRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let (mut route_width, mut text_width) = (0, 0);
    for row in rows {
        route_width = route_width.max(row.route.escape_debug().count());
        text_width = text_width.max(row.text.chars().count());
    }

    let mut text = format!("{title}:\n");
    for row in rows {
        let route = row.route.escape_debug().to_string();
        text += &format!(
            "{:>6}  {route:route_width$}  {:text_width$}  last {} ago\n",
            row.count, row.text, row.age
        );
    }
    text
}

fn route_text(
    RouteReport {
        name, mode, card, ..
    }: &RouteReport,
) -> String {
    let mut text = format!("{} ({})", name.escape_debug(), mode.as_str());

    let counts: Vec<_> = card
        .counts
        .iter()
        .map(|row| format!("{} {}", row.count, row.label))
        .collect();
    if !counts.is_empty() {
        text += &format!(": {}", counts.join(", "));
    }
    text.push('\n');

    text += &predictions_text(&card.predictions);
    text += &duplicates_text(&card.duplicates);
    text.extend(card.facts.iter().map(|fact| format!("  {fact}\n")));
    text.extend(card.notes.iter().map(line_text));
    text
}

fn predictions_text(rows: &[Count]) -> String {
    let total: u64 = rows.iter().map(|row| row.count).sum();

    let mut text = String::new();
    for row in rows {
        let percent = row.count as f64 * 100.0 / total as f64;
        text += &format!("  {:>10}  {percent:5.1} %  {}", row.count, row.label);
        text.extend(row.hint.iter().map(|hint| format!(" ({hint})")));
        text.push('\n');
    }
    text
}

fn duplicates_text(rows: &[Count]) -> String {
    let total: u64 = rows.iter().map(|row| row.count).sum();
    if total == 0 {
        return String::new();
    }

    let grouping = "grouped by original outcome and duplicate's status";
    let mut text = format!("  duplicates that reached the API: {total}, {grouping}\n");
    for row in rows {
        text += &format!("  {:>10}  {}", row.count, row.label);
        text.extend(row.hint.iter().map(|hint| format!("   {hint}")));
        text.push('\n');
    }
    text
}
