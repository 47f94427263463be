//! `oncegate keys list`: pages through `GET /records` and prints the results.

use std::{collections::HashSet, fmt::Write};

use http::Method;
use serde_json::{Value, json};

use super::{AdminArgs, CliError, Exit, Format};
use crate::cli::output;

/// The largest page that the admin API allows.
const PAGE_SIZE: usize = 500;

/// List records
///
/// Records are listed in no particular order. An in-progress (claimed) record whose lease has expired, for example
/// after a crash, is listed as unknown.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Only list records in this state
    #[arg(long, value_name = "STATE")]
    state: Option<State>,

    /// Only list records for this route
    #[arg(long, value_name = "NAME")]
    route: Option<String>,

    /// Maximum number of records to list
    #[arg(long, value_name = "N")]
    limit: Option<usize>,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum State {
    Unknown,
    Claimed,
    Completed,
    Unreadable,
}

impl State {
    fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Claimed => "claimed",
            Self::Completed => "completed",
            Self::Unreadable => "unreadable",
        }
    }
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let client = args.connection.client(false)?;
    let limit = args.limit.unwrap_or(usize::MAX);
    let mut seen_ids = HashSet::new();
    let mut records = Vec::new();
    let mut cursor = String::new();
    let truncated = loop {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("limit", &PAGE_SIZE.to_string());
        if let Some(state) = args.state {
            query.append_pair("state", state.as_str());
        }
        if let Some(route) = &args.route {
            query.append_pair("route", route);
        }
        if !cursor.is_empty() {
            query.append_pair("cursor", &cursor);
        }
        let mut page = client.request(Method::GET, &format!("/records?{}", query.finish()), None)?;
        let Value::Array(found) = page["records"].take() else {
            return Err(CliError::new(Exit::Unavailable, "unexpected response; is this the oncegate admin API?"));
        };
        // A Redis scan can return a record twice during rehashing or resharding.
        let mut new_records: Vec<Value> =
            found.into_iter().filter(|record| seen_ids.insert(string_member(record, "id").to_owned())).collect();
        let too_many = records.len().saturating_add(new_records.len()) > limit;
        new_records.truncate(limit - records.len());
        if args.format == Format::Text && !new_records.is_empty() {
            let printed = output::print(&table(&new_records, records.is_empty()));
            if printed != Exit::Ok {
                return Ok(printed);
            }
        }
        records.extend(new_records);
        match page["cursor"].as_str() {
            None => break too_many,
            Some(_) if records.len() >= limit => break true,
            Some(next) => next.clone_into(&mut cursor),
        }
    };
    let printed = match args.format {
        Format::Json => output::print(&format!("{:#}\n", json!({ "records": records }))),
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
fn table(records: &[Value], with_header: bool) -> String {
    let mut lines = String::new();
    let mut line = |columns: [&str; 5]| {
        let [record_id, state, since, route, note] = columns;
        let text = format!("{record_id:<64}  {state:<10}  {since:<24}  {route:<20}  {note}");
        let _ = writeln!(lines, "{}", text.trim_end());
    };
    if with_header {
        line(["RECORD_ID", "STATE", "SINCE", "ROUTE", "REASON"]);
    }
    for record in records {
        let note = ["unknown_reason", "problem"].iter().find_map(|name| record[*name].as_str()).unwrap_or_default();
        line([
            string_member(record, "id"),
            string_member(record, "state"),
            string_member(record, "since"),
            string_member(record, "route"),
            note,
        ]);
    }
    lines
}

fn string_member<'a>(record: &'a Value, name: &str) -> &'a str {
    record[name].as_str().unwrap_or("-")
}
