//! `oncegate keys duplicates`: lists the repeats that shadow mode has forwarded.

use super::{
    AdminArgs, CliError, Exit,
    list::{self, Format, Layout, Listing},
};
use crate::{
    admin::{
        age::Age,
        api_types::{ListQuery, RecordInfo, RecordState},
    },
    cli::output,
};

/// List the repeats that shadow mode has forwarded to the API
///
/// Each row is one request that repeated an earlier one, on any instance in the last seven days.
/// Rows are in no particular order. oncegate sees only statuses, so count each order in your API
/// before you refund it. `oncegate report` counts the repeats that the list leaves out.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Only list duplicates on this route
    #[arg(long, value_name = "NAME")]
    route: Option<String>,

    /// Only list duplicates with this text in a reference, ignoring case. Also finds the repeat's
    /// request ID, given whole or at least 12 characters of it. Exact matches come first
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,

    /// Only list repeats that arrived less than this long ago, or after this time, such as
    /// 2026-12-01T03:00:00Z
    #[arg(long, value_name = "DURATION|TIME")]
    newer_than: Option<Age>,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

const LAYOUT: Layout = Layout {
    table_header: || {
        table_row([
            "ORIGINAL",
            "REPEAT",
            "ROUTE",
            "STATUSES",
            "ASSESSMENT",
            "REQUEST",
        ])
    },
    table_row: describe,
    first_columns: &[
        "id",
        "route",
        "assessment",
        "original_since",
        "original_outcome",
        "since",
        "upstream_status",
    ],
    last_columns: &["request_id"],
    empty: "no duplicates\n",
};

const ADVICE: &str = "oncegate sees only statuses, so count each order in your API before you \
    refund it\n";

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let listing = Listing {
        client: &args.connection.client()?,
        filters: ListQuery {
            state: Some(RecordState::Duplicate),
            route: args.route.clone(),
            search: args.search.clone(),
            newer_than: args.newer_than,
            ..ListQuery::default()
        },
        limit: usize::MAX,
        layout: &LAYOUT,
    };

    listing.print(args.format, |totals| {
        if totals.records > 0 {
            output::print_stderr(ADVICE);
        }
        for route in &totals.routes_without_reference {
            output::print_stderr(&format!(
                "warning: some rows of the route `{route}` name no order, because it had no \
                 `reference`, or the requests lacked that field\n  look for them by time or \
                 request ID, and set `reference` for later duplicates\n"
            ));
        }
    })
}

fn describe(record: &RecordInfo) -> String {
    let [original_at, at, route, original, assessment] = [
        &record.original_since,
        &record.since,
        &record.route,
        &record.original_outcome,
        &record.assessment,
    ]
    .map(|member| member.as_deref().unwrap_or("-"));

    let statuses = match record.upstream_status {
        Some(status) => format!("{original} -> {status}"),
        None => format!("{original} -> no response"),
    };
    let request = list::describe_request(record);
    table_row([original_at, at, route, &statuses, assessment, &request])
}

fn table_row([original_at, at, route, statuses, assessment, request]: [&str; 6]) -> String {
    let row = format!(
        "{original_at:<24}  {at:<24}  {route:<20}  {statuses:<22}  {assessment:<47}  {request}"
    );
    format!("{}\n", row.trim_end())
}
