//! `oncegate keys purge`: repeats `POST /records/purge` until the whole store has been scanned.

use std::{collections::BTreeMap, fmt::Write};

use serde_json::json;

use super::{AdminArgs, CliError, Exit, list::describe_request};
use crate::{
    admin::api_types::{MAX_PURGE_SAMPLE, PurgePage, PurgeRequest, RecordInfo},
    cli::{
        admin_client::AdminClient,
        output::{self, pluralize},
    },
    config::suggest::{closest_match, quoted_list},
};

/// Delete completed records to free space in the store
///
/// Purged keys can execute again: a retry with such a key is forwarded to the API as a new request.
/// Check the selection with --dry-run first. A record must match every filter. In-progress, unknown
/// and unreadable records are never deleted.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("filter").required(true).multiple(true))]
#[command(group = clap::ArgGroup::new("age").required(true))]
pub(super) struct Args {
    /// Only records of this route; _defaults selects requests that matched no route
    #[arg(long, value_name = "NAME", group = "filter")]
    route: Option<String>,

    /// Only records with one of these response statuses, such as 400, 411-415 or 4xx,5xx; never
    /// cancellations
    #[arg(long, value_name = "STATUS", value_delimiter = ',', group = "filter")]
    status: Vec<String>,

    /// Only records completed at least this long ago, such as 12h
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, group = "filter")]
    older_than: Option<u64>,

    /// Only requests that arrived less than this long ago, such as since the start of an outage
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, groups = ["filter", "age"])]
    newer_than: Option<u64>,

    /// Use no --newer-than. An older record with the same status may belong to a request that had
    /// an effect
    #[arg(long, group = "age")]
    all_ages: bool,

    /// Count the matching records and list up to 100 of them, without deleting any
    #[arg(long)]
    dry_run: bool,

    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT", required_unless_present = "dry_run")]
    reason: Option<String>,

    #[command(flatten)]
    connection: AdminArgs,
}

fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    let duration = humantime::parse_duration(text)
        .ok()
        .filter(|duration| duration.subsec_nanos() == 0);
    duration
        .map(|duration| duration.as_secs())
        .ok_or("expected a duration in whole seconds, such as 90s, 30m or 12h")
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let client = args.connection.client()?;
    let mut request = PurgeRequest {
        route: args.route.clone(),
        status: args.status.clone(),
        older_than_seconds: args.older_than,
        newer_than_seconds: args.newer_than,
        dry_run: args.dry_run,
        reason: args.reason.clone(),
        cursor: None,
    };
    let verb = if args.dry_run {
        "would purge"
    } else {
        "purged"
    };
    let (mut scanned, mut by_route, mut sample) = (0, BTreeMap::<String, usize>::new(), Vec::new());
    let mut report = loop {
        let page: PurgePage = client.post("/records/purge", Some(&json!(request)))?;
        scanned += page.scanned;
        sample.extend(page.records);
        sample.truncate(MAX_PURGE_SAMPLE);
        for (route, count) in page.purged {
            *by_route.entry(route).or_default() += count;
        }
        let total = format!(
            "{verb} {} of {}",
            by_route.values().sum::<usize>(),
            pluralize(scanned, "record")
        );
        if page.cursor.is_none() {
            break total + "\n";
        }
        output::print_stderr(&format!("{total} so far\n"));
        request.cursor = page.cursor;
    };
    for (route, count) in &by_route {
        let _ = writeln!(report, "  {route}: {count}");
    }
    if !sample.is_empty() {
        report.push_str(&table(&sample, by_route.values().sum()));
    }
    if !by_route.is_empty() {
        report.push_str("Purged keys can execute again if a client retries them.\n");
    } else if let Some(hint) = args
        .route
        .as_deref()
        .and_then(|route| route_hint(&client, route))
    {
        output::print_stderr(&hint);
    }
    Ok(output::print(&report))
}

/// Formats a `sample` of the `total` records that a dry run has selected.
fn table(sample: &[RecordInfo], total: usize) -> String {
    let line = |[id, status, completed, route, references]: [&str; 5]| {
        format!("{id:<64}  {status:<6}  {completed:<24}  {route:<20}  {references}")
            .trim_end()
            .to_owned()
            + "\n"
    };
    let mut text = line(["RECORD_ID", "STATUS", "COMPLETED", "ROUTE", "REFERENCES"]);
    for info in sample {
        let status = info
            .status
            .map_or("-".to_owned(), |status| status.to_string());
        let [completed, route] =
            [&info.changed_at, &info.route].map(|text| text.as_deref().unwrap_or("-"));
        text += &line([&info.id, &status, completed, route, &describe_request(info)]);
    }
    if total > sample.len() {
        let _ = writeln!(text, "and {} more", total - sample.len());
    }
    text
}

/// Returns a hint if the instance does not know `route`. That is no error, because records outlive
/// a removed route.
fn route_hint(client: &AdminClient, route: &str) -> Option<String> {
    let overview: serde_json::Value = client.get("/overview").ok()?;
    let known: Vec<&str> = overview["routes"]
        .as_object()?
        .keys()
        .map(String::as_str)
        .collect();
    let remedy = match closest_match(route, known.iter().copied()) {
        Some(name) => format!("did you mean `{name}`?"),
        None => format!("the routes are {}", quoted_list(&known)),
    };
    (!known.is_empty() && !known.contains(&route))
        .then(|| format!("hint: no enforcing route is named `{route}`; {remedy}\n"))
}
