//! `oncegate keys list`: pages through `GET /records` and prints the results.

use std::{
    collections::{BTreeSet, HashSet},
    fmt::Write,
};

use serde_json::{Value, json};

use super::{AdminArgs, CliError, Exit};
use crate::{
    admin::api_types::{ListQuery, RecordInfo, RecordPage, RecordState},
    cli::output,
};

/// List records
///
/// Records are listed in no particular order. An in-progress (claimed) record whose lease has
/// expired, for example after a crash, is listed as unknown.
///
/// To resolve many records, export them with `--state unknown --format csv` (or json), fill in each
/// `verdict`, and pass the file to `keys resolve --from`.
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

    /// Only list records with this text in a reference, path, request ID, trace ID or record ID,
    /// ignoring case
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
    let client = args.connection.client()?;
    let limit = args.limit.unwrap_or(usize::MAX);
    let mut seen_ids = HashSet::new();
    let mut records = Vec::new();
    let (state, route, search) = (args.state, args.route.clone(), args.search.clone());
    let mut truncated = false;
    for page in client.record_pages(ListQuery {
        state,
        route,
        search,
        ..ListQuery::default()
    }) {
        let RecordPage {
            records: mut new_records,
            cursor,
        } = page?;
        // A Redis scan can return a record twice during rehashing or resharding.
        new_records.retain(|record| seen_ids.insert(record.id.clone()));
        let too_many = records.len().saturating_add(new_records.len()) > limit;
        new_records.truncate(limit - records.len());
        if args.format == Format::Text && !new_records.is_empty() {
            let with_header = records.is_empty();
            let printed = output::print(&table(&new_records, with_header));
            if printed != Exit::Ok {
                return Ok(printed);
            }
        }
        records.extend(new_records);
        truncated = too_many || (cursor.is_some() && records.len() >= limit);
        if truncated {
            break;
        }
    }
    let printed = match args.format {
        Format::Json => output::print(&to_json(&records)),
        Format::Csv => output::print(&to_csv(&records).map_err(CliError::failed)?),
        Format::Text => Exit::Ok,
    };
    if args.format == Format::Text && records.is_empty() {
        output::print_stderr("no records\n");
    }
    if truncated {
        output::print_stderr(&format!(
            "there may be more than {limit} records; raise --limit to see them\n"
        ));
    }
    Ok(printed)
}

/// Formats one page of records as table rows.
fn table(records: &[RecordInfo], with_header: bool) -> String {
    let mut lines = String::new();
    let mut line = |columns: [&str; 6]| {
        let [record_id, state, since, route, note, request] = columns;
        let text = format!(
            "{record_id:<64}  {state:<10}  {since:<24}  {route:<20}  {note:<16}  {request}"
        );
        let _ = writeln!(lines, "{}", text.trim_end());
    };
    if with_header {
        line(["RECORD_ID", "STATE", "SINCE", "ROUTE", "REASON", "REQUEST"]);
    }
    for record in records {
        let note = record
            .unknown_reason
            .as_deref()
            .or(record.problem.as_deref())
            .unwrap_or_default();
        let [since, route] =
            [&record.since, &record.route].map(|text| text.as_deref().unwrap_or("-"));
        line([
            &record.id,
            record.state.as_ref(),
            since,
            route,
            note,
            &describe_request(record),
        ]);
    }
    lines
}

/// Formats the method, path, references, stamp, request ID and trace ID. Values are quoted, so that
/// one cannot imitate another.
pub(super) fn describe_request(record: &RecordInfo) -> String {
    let references = record
        .references
        .iter()
        .map(|(source, value)| format!("{source}={value:?}"));
    let stamp = record.stamp.iter().map(|stamp| format!("stamp={stamp}"));
    let request_id = record
        .request_id
        .iter()
        .map(|id| format!("request_id={id:?}"));
    let trace_id = record.trace_id.iter().map(|id| format!("trace_id={id}"));
    let line = record
        .method
        .iter()
        .cloned()
        .chain(record.path.iter().map(|path| format!("{path:?}")));
    line.chain(references)
        .chain(stamp)
        .chain(request_id)
        .chain(trace_id)
        .collect::<Vec<_>>()
        .join(" ")
}

/// The CSV columns before the references. Each is a member of [`RecordInfo`], or is left empty for
/// the operator.
const FIRST_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];

/// The CSV columns after the references, filled in the same way.
const LAST_COLUMNS: [&str; 13] = [
    "state",
    "route",
    "method",
    "path",
    "since",
    "expires_at",
    "unknown_reason",
    "request_id",
    "trace_id",
    "status",
    "body",
    "content_type",
    "reason",
];

/// Returns `{"records": [...]}`, with an empty `verdict` in each unknown record.
fn to_json(records: &[RecordInfo]) -> String {
    let with_verdict = |record: &RecordInfo| {
        let mut object = json!(record);
        if record.state == RecordState::Unknown {
            object["verdict"] = json!("");
        }
        object
    };
    format!(
        "{:#}\n",
        json!({ "records": records.iter().map(with_verdict).collect::<Value>() })
    )
}

/// Returns a header and one row per record, with a column for each reference source, and for any
/// stamps.
fn to_csv(records: &[RecordInfo]) -> Result<String, csv::Error> {
    let sources: BTreeSet<&str> = records
        .iter()
        .flat_map(|record| record.references.keys())
        .map(String::as_str)
        .collect();
    let stamp = records
        .iter()
        .any(|record| record.stamp.is_some())
        .then_some("stamp");
    let last_columns = || stamp.into_iter().chain(LAST_COLUMNS);
    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(
        FIRST_COLUMNS
            .into_iter()
            .chain(sources.iter().copied())
            .chain(last_columns())
            .map(escape_formula),
    )?;
    for record in records {
        let object = json!(record);
        let member = |name: &str| escape_formula(object[name].as_str().unwrap_or_default());
        let references = sources.iter().map(|source| {
            escape_formula(record.references.get(*source).map_or("", String::as_str))
        });
        writer.write_record(
            FIRST_COLUMNS
                .map(member)
                .into_iter()
                .chain(references)
                .chain(last_columns().map(member)),
        )?;
    }
    writer.flush()?;
    Ok(String::from_utf8_lossy(writer.get_ref()).into_owned())
}

/// Puts an apostrophe before text that a spreadsheet would run as a formula. In many locales a
/// semicolon also starts a new cell. The admin API has already replaced tabs and line breaks.
fn escape_formula(text: &str) -> String {
    let escape = |cell: &str| {
        let content = cell.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        let is_formula = content.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
        format!("{}{cell}", if is_formula { "'" } else { "" })
    };
    text.split_inclusive(';').map(escape).collect()
}
