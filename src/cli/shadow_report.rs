//! `oncegate report`: summarizes shadow mode results from a running instance or from JSON logs.

mod format;
mod parse_log;

use std::{collections::BTreeMap, path::PathBuf};

use http::Method;
use serde_json::json;

use super::{Exit, admin_client::AdminArgs, error::CliError, keys::Format, output};
use crate::idempotency::shadow::ShadowStats;

/// Summarize the results of shadow mode
///
/// For each shadow route, shows how many requests would have been executed, replayed, blocked or rejected, and how the
/// API responded to duplicates. By default, fetches one instance's counts since startup from its admin API. Use --log
/// to cover several instances or restarts.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Read a JSON log instead of querying the admin API (repeatable; - for standard input)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["config", "admin"])]
    log: Vec<PathBuf>,

    /// Only report on this route
    #[arg(long, value_name = "NAME")]
    route: Option<String>,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

/// Shadow mode counts per route, and the period they cover as RFC 3339 timestamps.
#[derive(Debug, Default, PartialEq, Eq)]
struct Report {
    since: Option<String>,
    until: Option<String>,
    routes: BTreeMap<String, ShadowStats>,
}

pub(super) fn execute(args: &Args) -> Exit {
    let result = if args.log.is_empty() { fetch_report(&args.connection) } else { parse_log::read(&args.log) };
    let mut report = match result {
        Ok(report) => report,
        Err(failure) => return failure.report(),
    };
    if let Some(only) = &args.route {
        report.routes.retain(|route, _| route == only);
    }
    output::print(&match args.format {
        Format::Text => format::render(&report),
        Format::Json => {
            let (since, until, routes) = (&report.since, &report.until, &report.routes);
            format!("{:#}\n", json!({ "since": since, "until": until, "routes": routes }))
        }
    })
}

fn fetch_report(connection: &AdminArgs) -> Result<Report, CliError> {
    let response = connection.client(false)?.request(Method::GET, "/shadow", None)?;
    let routes = serde_json::from_value(response["routes"].clone());
    let routes =
        routes.map_err(|_| CliError::new(Exit::Unavailable, "unexpected response; is this the oncegate admin API?"))?;
    Ok(Report { since: response["since"].as_str().map(str::to_owned), until: None, routes })
}

#[cfg(test)]
mod tests;
