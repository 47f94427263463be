//! `oncegate report`: lays out the report of a running instance.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};

use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::{
    app::unsafe_text::{escaped, printable},
    plural::pluralize,
    report::document::{AnswerRow, Count, FindingReport, Repeats, Report, RouteReport, Severity},
};

/// Show what clients are getting, what is wrong, and the counts of each route
///
/// Starts with what requests with a key got in the last 15 minutes, and with the findings about
/// the clients, oncegate, the store and the API. The counts of each route cover all live instances
/// that share the store, each since its startup.
///
/// The kinds of findings are experimental, and may change in a minor release.
///
/// A report without findings does not show that retries are safe. Test that with `oncegate drill`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Exit with 1 if any instance has an error, or a route's requests have recently been failing
    #[arg(long)]
    check: bool,

    /// With --check, also exit with 1 if fewer than N instances share this store and namespace
    ///
    /// The count includes this instance, and no draining one. An instance that was killed still
    /// counts for up to 40 seconds.
    #[arg(long, value_name = "N", requires = "check")]
    instances: Option<NonZeroUsize>,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let report: Report = args.connection.client()?.get("/report")?;

    let printed = match args.format {
        Format::Text => output::print(&escaped(&render(&report))),
        Format::Json => output::print_json(&json!(report)),
    };

    if !args.check {
        return Ok(printed);
    }

    let shortage = args.instances.and_then(|count| shortage(&report, count));
    let failures = Vec::from_iter(problems(&report).into_iter().chain(shortage));
    if !failures.is_empty() {
        return Err(CliError::failed(failures.join("; ")));
    }
    Ok(printed)
}

/// Names the kinds of the findings that fail `--check`, if there are any.
fn problems(report: &Report) -> Option<String> {
    let failed = report.findings.iter().filter(|finding| finding.fails_check);
    let kinds: BTreeSet<_> = failed.map(|finding| finding.kind.as_str()).collect();

    let count = pluralize(kinds.len(), "problem");
    let kinds = Vec::from_iter(kinds).join(", ");
    (!kinds.is_empty()).then(|| format!("{count} found: {kinds}"))
}

/// Says how many instances are serving, if they are fewer than `expected`.
fn shortage(report: &Report, expected: NonZeroUsize) -> Option<String> {
    let serving = report.instances.iter().filter(|one| !one.draining).count();

    (serving < expected.get()).then(|| {
        format!(
            "found {serving} of {}; a missing one is stopped, draining, or has another `store.url` \
             or `store.namespace`, in which case retries can execute again",
            pluralize(expected.get(), "instance")
        )
    })
}

fn render(report: &Report) -> String {
    let findings = FindingTexts::new(report);
    let mut text = summary_text(report, &findings);

    if report.instances.len() > 1 {
        text += &format!("\n{} instances:\n", report.instances.len());
        for instance in &report.instances {
            text += &format!("  {} ({})\n", instance.name, instance.text);
        }
        text += "\nSince each instance started";
    } else {
        text += &format!("\nSince the start at {}", report.since);
    }
    if let Some(id) = &report.store_id {
        text += &format!(" (store ID {})", printable(id));
    }

    let mut details = findings.at(Place::Instance).to_owned();
    for route in report.routes.iter().filter(|route| route.listed) {
        details += &route_text(route);
        details += findings.at(Place::Route(&route.name));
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
        text += &format!("  {count:>10}  {}\n", printable(request));
    }
    text
}

fn summary_text(report: &Report, findings: &FindingTexts<'_>) -> String {
    let answers = &report.summary.answers;
    let urgent = findings.at(Place::Top);

    let mut rest = repeats_text(&answers.repeats);
    rest += &rows_text("Other answers", &answers.others);
    rest += &rows_text("Not protected", &answers.unprotected);
    for prediction in &report.summary.predictions {
        let route = printable(&prediction.route);
        rest += &format!("Enforcing {route} {}\n", prediction.text);
    }
    rest += findings.at(Place::BelowAnswers);

    let has_both = !urgent.is_empty() && !rest.is_empty();
    let separator = if has_both { "\n" } else { "" };
    format!(
        "{}: {}.\n{urgent}{separator}{rest}",
        answers.period, answers.headline
    )
}

/// Where a finding is printed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place<'a> {
    Top,
    BelowAnswers,
    Instance,
    Route(&'a str),
}

struct FindingTexts<'a>(BTreeMap<Place<'a>, String>);

impl<'a> FindingTexts<'a> {
    fn new(report: &'a Report) -> Self {
        let mut texts: BTreeMap<_, String> = BTreeMap::new();
        for finding in &report.findings {
            let place = match (finding.severity, finding.party, finding.routes.first()) {
                (Severity::Error | Severity::Warning, ..) => Place::Top,
                (Severity::Note, Some(_), _) => Place::BelowAnswers,
                (Severity::Note, None, None) => Place::Instance,
                (Severity::Note, None, Some(route)) => Place::Route(route),
            };
            *texts.entry(place).or_default() += &finding_text(report, finding);
        }
        Self(texts)
    }

    fn at(&self, place: Place<'a>) -> &str {
        self.0.get(&place).map_or("", String::as_str)
    }
}

fn finding_text(report: &Report, finding: &FindingReport) -> String {
    let (mark, label) = match finding.severity {
        Severity::Note => ('-', "note"),
        Severity::Warning => ('!', "warning"),
        Severity::Error => ('✗', "error"),
    };
    let mut parties = report.summary.parties.iter();
    let party = parties.find(|state| Some(state.party) == finding.party);

    let mut text = match (party, finding.routes.first()) {
        (Some(party), _) => format!("  {mark} {}: ", party.name),
        (None, Some(route)) if finding.severity > Severity::Note => {
            format!("  {label} on {}: ", printable(route))
        }
        (None, _) => format!("  {label}: "),
    };
    text += &finding.title;
    if !finding.details.is_empty() {
        text += &format!(" ({})", finding.details.join("; "));
    }
    if let Some(remedy) = &finding.remedy {
        text += &format!("\n    {remedy}");
    }
    text + "\n"
}

fn repeats_text(Repeats { count, parts }: &Repeats) -> String {
    let parts = parts.join(", ");
    match count {
        0 => String::new(),
        1 => format!("1 repeated request was not executed again: {parts}.\n"),
        _ => format!("{count} repeated requests were not executed again: {parts}.\n"),
    }
}

fn rows_text(title: &str, rows: &[AnswerRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let (mut route_width, mut text_width) = (0, 0);
    for row in rows {
        route_width = route_width.max(row.route.chars().count());
        text_width = text_width.max(row.text.chars().count());
    }

    let mut text = format!("{title}:\n");
    for row in rows {
        let route = printable(&row.route);
        text += &format!(
            "{:>6}  {route:route_width$}  {:text_width$}  {} ago\n",
            row.count, row.text, row.age
        );
    }
    text
}

fn route_text(route: &RouteReport) -> String {
    let card = &route.card;
    let mut text = format!("{} ({})", printable(&route.name), route.mode.as_str());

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
