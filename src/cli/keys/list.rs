//! `oncegate keys list`: pages through `GET /records` and prints the results.

use std::collections::{BTreeSet, HashSet};

use serde_json::{Value, json};

use super::{AdminArgs, CliError, Exit, missing_route, unreadable_references};
use crate::{
    admin::{
        age::Age,
        api_types::{ListQuery, RecordInfo, RecordPage, RecordState},
    },
    cli::output,
    plural::pluralize,
};

/// List records
///
/// Records are listed in no particular order. An in-progress (claimed) record whose lease has
/// expired, for example after a crash, is listed as unknown.
///
/// To resolve many records, export them with `--state unknown --format csv` (or json), fill in each
/// `verdict`, and pass the file to `keys resolve --from`. Export stored errors with
/// `--state completed --status 5xx` instead.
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

    /// Only list records with this text in a reference, ignoring case. Also finds a stamp, request
    /// ID, trace ID or record ID, given whole or at least 12 characters of it. A warning
    /// counts the records whose references cannot be read
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,

    /// Only list records that the API answered with one of these statuses, such as 400, 411-415 or
    /// 4xx,5xx
    #[arg(long, value_name = "STATUS", value_delimiter = ',')]
    status: Vec<String>,

    /// Only list records last written at least this long ago, such as 12h, or by this time
    /// (RFC 3339)
    #[arg(long, value_name = "DURATION|TIME")]
    older_than: Option<Age>,

    /// Only list requests that arrived less than this long ago, or after this time, such as
    /// 2026-12-01T03:00:00Z
    #[arg(long, value_name = "DURATION|TIME")]
    newer_than: Option<Age>,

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

const SEARCH_HINT: &str = "hint: only references and IDs are searched. An idempotency key is found \
    only if its route had `reference = [\"key\"]`; otherwise use `oncegate keys show --key KEY`\n";

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let client = args.connection.client()?;
    let limit = args.limit.unwrap_or(usize::MAX);
    let mut filters = ListQuery {
        state: args.state,
        route: args.route.clone(),
        search: args.search.clone(),
        status: (!args.status.is_empty()).then(|| args.status.join(",")),
        upstream_status: Some(true),
        ..ListQuery::default()
    };

    // An age would mean a later time for each page.
    if args.older_than.is_some() || args.newer_than.is_some() {
        let now = client.now()?;
        filters.older_than = args.older_than.map(|age| Age::At(age.to_time(now)));
        filters.newer_than = args.newer_than.map(|age| Age::At(age.to_time(now)));
    }

    let mut listing = Listing::new(limit);
    let progress = output::progress("reading the store");
    let mut scanned = 0;
    for page in client.record_pages(filters) {
        let page = page?;
        scanned += page.scanned;
        progress.set_message(format!("read {}", pluralize(scanned, "record")));

        let is_first_output = listing.records.is_empty();
        let added = listing.add_page(page);

        // A table is printed page by page. The other formats need all records first.
        if args.format == Format::Text && !added.is_empty() {
            let mut text = table_rows(added);
            if is_first_output {
                text.insert_str(0, &table_row(TABLE_HEADER));
            }
            let printed = progress.suspend(|| output::print(&text));
            if printed != Exit::Ok {
                return Ok(printed);
            }
        }

        if listing.may_be_truncated {
            break;
        }
    }
    progress.finish_and_clear();

    let printed = match args.format {
        Format::Json => output::print_json(&to_json(&listing)),
        Format::Csv => {
            let csv = to_csv(&listing.records).map_err(CliError::failed)?;
            output::print(&csv)
        }
        Format::Text => Exit::Ok,
    };

    if args.format == Format::Text && listing.records.is_empty() {
        output::print_stderr("no records\n");
    }
    if listing.records.is_empty() && args.search.is_some() {
        output::print_stderr(SEARCH_HINT);
    }
    if listing.records.is_empty()
        && let Some(route) = &args.route
    {
        missing_route::warn(&client, route);
    }
    unreadable_references::warn(listing.unreadable_references, "a search can miss a match");
    if listing.may_be_truncated {
        output::print_stderr(&format!(
            "there may be more than {limit} records; raise --limit to see them\n"
        ));
    }
    Ok(printed)
}

/// The distinct records of the pages so far, up to a limit.
struct Listing {
    limit: usize,
    records: Vec<RecordInfo>,
    /// A Redis scan can return a record twice during rehashing or resharding.
    seen_ids: HashSet<String>,
    /// The sum of [`RecordPage::unreadable_references`].
    unreadable_references: usize,
    /// Whether the limit has been reached, and records or pages are left over.
    may_be_truncated: bool,
}

impl Listing {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            records: Vec::new(),
            seen_ids: HashSet::new(),
            unreadable_references: 0,
            may_be_truncated: false,
        }
    }

    /// Adds the records of `page` that are new and fit within the limit, and returns them.
    fn add_page(&mut self, page: RecordPage) -> &[RecordInfo] {
        self.unreadable_references += page.unreadable_references;

        let previous_count = self.records.len();
        for record in page.records {
            let is_new = self.seen_ids.insert(record.id.clone());
            if is_new {
                self.records.push(record);
            }
        }

        let count = self.records.len();
        let has_more_pages = page.cursor.is_some();
        self.may_be_truncated = count > self.limit || (count == self.limit && has_more_pages);

        self.records.truncate(self.limit);
        &self.records[previous_count..]
    }
}

const TABLE_HEADER: [&str; 7] = [
    "RECORD_ID",
    "STATE",
    "SINCE",
    "ROUTE",
    "UPSTREAM_STATUS",
    "REASON",
    "REQUEST",
];

fn table_rows(records: &[RecordInfo]) -> String {
    let mut text = String::new();
    for record in records {
        let state = record.state.as_ref();
        let since = record.since.as_deref().unwrap_or("-");
        let route = record.route.as_deref().unwrap_or("-");
        let status = status_cell(record.upstream_status);
        let reason = describe_reason(record);
        let request = describe_request(record);

        text += &table_row([&record.id, state, since, route, &status, reason, &request]);
    }
    text
}

/// Says why the outcome is unknown, why the record cannot be read, or why it has no status.
fn describe_reason(record: &RecordInfo) -> &str {
    if let Some(reason) = record.unknown_reason.as_ref().or(record.problem.as_ref()) {
        return reason;
    }

    if record.state == RecordState::Completed && record.upstream_status.is_none() {
        return "cancelled or resolved";
    }
    ""
}

fn table_row([id, state, since, route, status, reason, request]: [&str; 7]) -> String {
    let row = format!(
        "{id:<64}  {state:<10}  {since:<24}  {route:<20}  {status:<15}  {reason:<16}  {request}"
    );
    format!("{}\n", row.trim_end())
}

pub(super) fn status_cell(status: Option<u16>) -> String {
    status.map_or_else(|| "-".to_owned(), |status| status.to_string())
}

/// Formats the method, path, references, stamp, request ID and trace ID. Values are quoted, so that
/// one cannot imitate another.
pub(super) fn describe_request(record: &RecordInfo) -> String {
    let mut parts = Vec::new();
    if let Some(method) = &record.method {
        parts.push(method.clone());
    }
    if let Some(path) = &record.path {
        parts.push(format!("{path:?}"));
    }
    for (source, value) in record.references.keys().zip(record.reference_values()) {
        parts.push(format!("{source}={value:?}"));
    }
    if let Some(stamp) = &record.stamp {
        parts.push(format!("stamp={stamp}"));
    }
    if let Some(id) = &record.request_id {
        parts.push(format!("request_id={id:?}"));
    }
    if let Some(id) = &record.trace_id {
        parts.push(format!("trace_id={id}"));
    }

    parts.join(" ")
}

/// The CSV columns before the references. Each is a member of [`RecordInfo`], or is left empty for
/// the operator.
const FIRST_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];

const LAST_COLUMNS: [&str; 14] = [
    "state",
    "route",
    "method",
    "path",
    "since",
    "expires_at",
    "unknown_reason",
    "upstream_status",
    "request_id",
    "trace_id",
    "status",
    "body",
    "content_type",
    "reason",
];

/// Returns `{"records": [...], "unreadable_references": N}`, with an empty `verdict` in each record
/// that can be resolved.
fn to_json(listing: &Listing) -> Value {
    let mut objects = Vec::new();
    for record in &listing.records {
        let mut object = json!(record);
        if record.state == RecordState::Unknown || record.stored_error().is_some() {
            object["verdict"] = json!("");
        }
        objects.push(object);
    }

    json!({ "records": objects, "unreadable_references": listing.unreadable_references })
}

/// Returns a header and one row per record, with a column for each reference source, and for any
/// stamps.
fn to_csv(records: &[RecordInfo]) -> Result<String, csv::Error> {
    let reference_sources: BTreeSet<&str> = records
        .iter()
        .flat_map(|record| record.references.keys())
        .map(String::as_str)
        .collect();

    let mut last_columns = Vec::new();
    if records.iter().any(|record| record.stamp.is_some()) {
        last_columns.push("stamp");
    }
    last_columns.extend(LAST_COLUMNS);

    let mut header = FIRST_COLUMNS.to_vec();
    header.extend(&reference_sources);
    header.extend(&last_columns);

    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(header.into_iter().map(escape_formula))?;

    for record in records {
        // Cells are looked up by column name in the JSON form of the record. A missing member, such
        // as `verdict`, gives an empty cell.
        let mut object = json!(record);
        object["upstream_status"] = json!(record.upstream_status.map(|status| status.to_string()));
        let member = |name: &str| object[name].as_str().unwrap_or_default();
        let reference = |source: &str| object["references"][source].as_str().unwrap_or_default();

        let mut cells = FIRST_COLUMNS.map(member).to_vec();
        cells.extend(reference_sources.iter().copied().map(reference));
        cells.extend(last_columns.iter().copied().map(member));
        writer.write_record(cells.into_iter().map(escape_formula))?;
    }

    writer.flush()?;
    Ok(String::from_utf8_lossy(writer.get_ref()).into_owned())
}

/// Puts an apostrophe before text that a spreadsheet would run as a formula.
///
/// In many locales a spreadsheet starts a new cell at a semicolon, so each part after one is
/// escaped too. Tabs and line breaks need no such care, because the admin API has replaced them.
fn escape_formula(text: &str) -> String {
    let mut escaped = String::new();
    for cell in text.split_inclusive(';') {
        if is_formula(cell) {
            escaped.push('\'');
        }
        escaped.push_str(cell);
    }
    escaped
}

/// Returns whether `cell` starts like a formula, ignoring leading whitespace and quotes. Some
/// spreadsheets also accept the full-width forms of the four characters.
fn is_formula(cell: &str) -> bool {
    let content = cell.trim_start_matches(|first: char| first.is_whitespace() || first == '"');
    content.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}
