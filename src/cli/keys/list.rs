//! `oncegate keys list`: pages through `GET /records` and prints the results.

use std::{collections::HashSet, fmt::Write};

use super::{AdminArgs, CliError, Exit, export};
use crate::{
    admin::api::{ListQuery, MAX_PAGE_SIZE, RecordInfo, RecordPage, RecordState},
    cli::output,
};

/// List records
///
/// Records are listed in no particular order. An in-progress (claimed) record whose lease has expired, for example
/// after a crash, is listed as unknown.
///
/// To resolve many records, export them with `--state unknown --format csv` (or json), fill in each `verdict`, and pass
/// the file to `keys resolve --from`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Only list records in this state
    #[arg(long, value_name = "STATE")]
    state: Option<RecordState>,

    /// Only list records for this route
    #[arg(long, value_name = "NAME")]
    route: Option<String>,

    /// Only list records with this text in a reference, path, request ID, trace ID or record ID, ignoring case
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,

    /// Maximum number of records to list
    #[arg(long, value_name = "N")]
    limit: Option<usize>,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// Human-readable text
    Text,
    /// A single JSON document
    Json,
    /// Comma-separated values with a header row
    Csv,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let client = args.connection.client(false)?;
    let limit = args.limit.unwrap_or(usize::MAX);
    let mut seen_ids = HashSet::new();
    let mut records = Vec::new();
    let mut query = ListQuery {
        state: args.state,
        route: args.route.clone(),
        search: args.search.clone(),
        cursor: None,
        limit: Some(MAX_PAGE_SIZE),
    };
    let truncated = loop {
        let encoded = serde_urlencoded::to_string(&query).map_err(CliError::failed)?;
        let RecordPage { records: mut new_records, cursor } = client.get(&format!("/records?{encoded}"))?;
        // A Redis scan can return a record twice during rehashing or resharding.
        new_records.retain(|record| seen_ids.insert(record.id.clone()));
        let too_many = records.len().saturating_add(new_records.len()) > limit;
        new_records.truncate(limit - records.len());
        if args.format == Format::Text && !new_records.is_empty() {
            let printed = output::print(&table(&new_records, records.is_empty()));
            if printed != Exit::Ok {
                return Ok(printed);
            }
        }
        records.extend(new_records);
        match cursor {
            None => break too_many,
            Some(_) if records.len() >= limit => break true,
            Some(_) => query.cursor = cursor,
        }
    };
    let printed = match args.format {
        Format::Json => output::print(&export::to_json(&records)),
        Format::Csv => output::print(&export::to_csv(&records).map_err(CliError::failed)?),
        Format::Text => Exit::Ok,
    };
    if args.format == Format::Text && records.is_empty() {
        output::print_stderr("no records\n");
    }
    if truncated {
        output::print_stderr(&format!("there may be more than {limit} records; raise --limit to see them\n"));
    }
    Ok(printed)
}

/// Formats one page of records as table rows.
fn table(records: &[RecordInfo], with_header: bool) -> String {
    let mut lines = String::new();
    let mut line = |columns: [&str; 6]| {
        let [record_id, state, since, route, note, request] = columns;
        let text = format!("{record_id:<64}  {state:<10}  {since:<24}  {route:<20}  {note:<16}  {request}");
        let _ = writeln!(lines, "{}", text.trim_end());
    };
    if with_header {
        line(["RECORD_ID", "STATE", "SINCE", "ROUTE", "REASON", "REQUEST"]);
    }
    for record in records {
        let note = record.unknown_reason.as_deref().or(record.problem.as_deref()).unwrap_or_default();
        let [since, route] = [&record.since, &record.route].map(|text| text.as_deref().unwrap_or("-"));
        line([&record.id, record.state.as_ref(), since, route, note, &describe_request(record)]);
    }
    lines
}

/// Formats the method, path, references, request ID and trace ID. Values are quoted, so that one cannot imitate another.
fn describe_request(record: &RecordInfo) -> String {
    let references = record.references.iter().map(|(source, value)| format!("{source}={value:?}"));
    let request_id = record.request_id.iter().map(|id| format!("request_id={id:?}"));
    let trace_id = record.trace_id.iter().map(|id| format!("trace_id={id}"));
    let line = record.method.iter().cloned().chain(record.path.iter().map(|path| format!("{path:?}")));
    line.chain(references).chain(request_id).chain(trace_id).collect::<Vec<_>>().join(" ")
}
