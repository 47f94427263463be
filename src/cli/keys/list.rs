//! `oncegate keys list`: pages through `GET /records` and prints the results.

mod csv_export;
mod exact_first;

use std::collections::BTreeSet;

use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    AdminArgs, CliError, Exit, missing_route,
    printer::{INCOMPLETE, Interruption, Printer},
    unreadable_references,
};
use crate::{
    admin::{
        age::Age,
        api_types::{ListQuery, RecordInfo, RecordState},
    },
    cli::{admin_client::AdminClient, output},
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
    /// ID, trace ID or record ID, given whole or at least 12 characters of it. Exact matches come
    /// first. A warning counts the records whose references cannot be read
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
pub(super) enum Format {
    /// Human-readable text
    Text,
    /// A single JSON document
    Json,
    /// Comma-separated values with a header row
    Csv,
}

const SEARCH_HINT: &str = "hint: only references and IDs are searched. An idempotency key is found \
    only if its route had `reference = [\"key\"]`; otherwise use `oncegate keys show --key KEY`\n";

/// How a kind of record is printed.
pub(super) struct Layout {
    pub(super) table_header: fn() -> String,
    pub(super) table_row: fn(&RecordInfo) -> String,
    /// The CSV columns before the references. Each is a member of [`RecordInfo`], or stays empty.
    ///
    /// They precede every cell that a client chooses. A spreadsheet drops the quotes of such a cell
    /// when it saves, and may split the cell when it opens the file again. The parts then move only
    /// into the columns to its right.
    pub(super) first_columns: &'static [&'static str],
    pub(super) last_columns: &'static [&'static str],
    /// What to say instead of an empty table.
    pub(super) empty: &'static str,
}

const LAYOUT: Layout = Layout {
    table_header: || table_row(TABLE_HEADER),
    table_row: describe,
    // These are all that `keys resolve --from` reads.
    first_columns: &[
        "id",
        "attempt",
        "state",
        "status",
        "body",
        "content_type",
        "reason",
        "verdict",
    ],
    last_columns: &[
        "route",
        "method",
        "path",
        "since",
        "expires_at",
        "unknown_reason",
        "upstream_status",
        "request_id",
        "trace_id",
    ],
    empty: "no records\n",
};

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let limit = args.limit.unwrap_or(usize::MAX);
    let listing = Listing {
        client: &args.connection.client()?,
        filters: ListQuery {
            state: args.state,
            route: args.route.clone(),
            search: args.search.clone(),
            status: (!args.status.is_empty()).then(|| args.status.join(",")),
            older_than: args.older_than,
            newer_than: args.newer_than,
            upstream_status: Some(true),
            ..ListQuery::default()
        },
        limit,
        layout: &LAYOUT,
    };

    listing.print(args.format, |totals| {
        if totals.records == 0 && args.search.is_some() {
            output::print_stderr(SEARCH_HINT);
        }
        if totals.may_be_truncated {
            output::print_stderr(&format!(
                "there may be more than {limit} records; raise --limit to see them\n"
            ));
        }
    })
}

/// The distinct records that match `filters`, up to a limit.
pub(super) struct Listing<'a> {
    pub(super) client: &'a AdminClient,
    pub(super) filters: ListQuery,
    pub(super) limit: usize,
    pub(super) layout: &'static Layout,
}

/// What one reading of a [`Listing`] has found.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) records: usize,
    /// The number of records whose references cannot be read.
    unreadable_references: usize,
    /// The routes of the records that have no references at all.
    pub(super) routes_without_reference: BTreeSet<String>,
    /// Whether the limit has been reached, and records or pages are left over.
    may_be_truncated: bool,
}

impl Listing<'_> {
    /// Prints the records. Once all are printed, `comment` may add to the warnings.
    pub(super) fn print(
        mut self,
        format: Format,
        comment: impl FnOnce(&Totals),
    ) -> Result<Exit, CliError> {
        // An age would mean a later time for each page.
        let ages = [&mut self.filters.older_than, &mut self.filters.newer_than];
        if ages.iter().any(|age| age.is_some()) {
            let now = self.client.now()?;
            for age in ages.into_iter().flatten() {
                *age = Age::At(age.to_time(now));
            }
        }

        let mut printer = Printer::new();
        let (result, failed_ending) = match format {
            Format::Text => (self.print_table(&mut printer), INCOMPLETE),
            Format::Json => (self.print_json(&mut printer), INCOMPLETE),
            Format::Csv => (self.print_csv(&mut printer), csv_export::INCOMPLETE),
        };
        let totals = match result {
            Ok(totals) => totals,
            Err(interruption) => return printer.abort(interruption, failed_ending),
        };
        drop(printer);

        if format == Format::Text && totals.records == 0 {
            output::print_stderr(self.layout.empty);
        }
        if totals.records == 0
            && let Some(route) = &self.filters.route
        {
            missing_route::warn(self.client, route);
        }
        unreadable_references::warn(totals.unreadable_references, "a search can miss a match");
        comment(&totals);
        Ok(Exit::Ok)
    }

    /// Passes the records of each page to `visit`, unless the page adds none.
    fn read(
        &self,
        printer: &mut Printer,
        mut visit: impl FnMut(&mut Printer, Vec<RecordInfo>) -> Result<(), Interruption>,
    ) -> Result<Totals, Interruption> {
        let mut totals = Totals::default();
        let mut seen_ids = SeenIds::default();
        let mut scanned = 0;

        for page in exact_first::pages(self.client, self.filters.clone()) {
            let page = page?;
            scanned += page.scanned;
            printer.show_progress(format!("read {}", pluralize(scanned, "record")));
            totals.unreadable_references += page.unreadable_references;

            let mut records = Vec::new();
            for record in page.records {
                let is_new = seen_ids.insert(&record.id);
                if is_new {
                    records.push(record);
                }
            }

            let room = self.limit - totals.records;
            let has_more_pages = page.cursor.is_some();
            totals.may_be_truncated =
                records.len() > room || (records.len() == room && has_more_pages);
            records.truncate(room);
            totals.records += records.len();

            for record in &records {
                // A record with a problem may have references that cannot be read.
                if record.references.is_empty() && record.problem.is_none() {
                    totals.routes_without_reference.extend(record.route.clone());
                }
            }

            if !records.is_empty() {
                visit(printer, records)?;
            }
            if totals.may_be_truncated {
                break;
            }
        }
        Ok(totals)
    }

    fn print_table(&self, printer: &mut Printer) -> Result<Totals, Interruption> {
        self.read(printer, |printer, records| {
            if !printer.has_printed() {
                printer.print(&(self.layout.table_header)())?;
            }
            printer.print(&String::from_iter(
                records.iter().map(self.layout.table_row),
            ))
        })
    }

    /// Prints `{"records": [...], "unreadable_references": N}`. The document is not valid JSON
    /// until the last page has been read.
    fn print_json(&self, printer: &mut Printer) -> Result<Totals, Interruption> {
        const START: &str = "{\n  \"records\": [";

        // A record is closed only once it is known whether a comma follows, so that each page ends
        // with a whole line.
        let totals = self.read(printer, |printer, records| {
            let mut text = String::new();
            for record in &records {
                let is_first = text.is_empty() && !printer.has_printed();
                text += if is_first { START } else { "    }," };
                text += "\n";
                text += &unclosed_json_object(record);
            }
            printer.print(&text)
        })?;

        let before_bracket = if totals.records == 0 {
            START
        } else {
            "    }\n  "
        };
        let unreadable = totals.unreadable_references;
        printer.print(&format!(
            "{before_bracket}],\n  \"unreadable_references\": {unreadable}\n}}\n"
        ))?;
        Ok(totals)
    }
}

/// The IDs that have been listed. A Redis scan can return a record twice during rehashing or
/// resharding, and a listing starts again if the index turns out to be incomplete.
///
/// Only this grows with a listing, by about 22 bytes for each record. It therefore keeps 96 bits of
/// a hash, and uses a tree, because a hash table needs much more memory while it grows.
#[derive(Default)]
struct SeenIds(BTreeSet<[u8; 12]>);

impl SeenIds {
    /// Returns whether `id` is new.
    fn insert(&mut self, id: &str) -> bool {
        let digest: [u8; 32] = Sha256::digest(id).into();
        self.0.insert(std::array::from_fn(|index| digest[index]))
    }
}

/// Formats an element of `records` without its last line, the closing brace. A record that can be
/// resolved gets an empty `verdict`.
fn unclosed_json_object(record: &RecordInfo) -> String {
    let mut object = json!(record);
    if record.state == RecordState::Unknown || record.stored_error().is_some() {
        object["verdict"] = json!("");
    }

    let mut text = String::new();
    for line in format!("{object:#}").lines().filter(|line| *line != "}") {
        text.extend(["    ", line, "\n"]);
    }
    text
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

fn describe(record: &RecordInfo) -> String {
    let state = record.state.as_ref();
    let since = record.since.as_deref().unwrap_or("-");
    let route = record.route.as_deref().unwrap_or("-");
    let status = status_cell(record.upstream_status);
    let reason = describe_reason(record);
    let request = describe_request(record);

    table_row([&record.id, state, since, route, &status, reason, &request])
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
