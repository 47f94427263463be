//! `oncegate report`: summarizes shadow mode results from a running instance or from JSON logs.

mod format;
mod parse_log;

use std::{collections::BTreeMap, path::PathBuf};

use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::{admin::api::ShadowCounts, idempotency::shadow::ShadowStats};

/// Summarize the results of shadow mode
///
/// For each shadow route, shows how many requests would have been executed, replayed, blocked or rejected, and how the
/// API responded to duplicates. By default, fetches one instance's counts since startup from its admin API. Use --log
/// to cover several instances or restarts. With `log.path = true`, also lists the busiest paths that matched no route.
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
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize)]
struct Report {
    since: Option<String>,
    until: Option<String>,
    routes: BTreeMap<String, ShadowStats>,
    unmatched: BTreeMap<String, u64>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let mut report = if args.log.is_empty() {
        let ShadowCounts { since, routes, unmatched } = args.connection.client(false)?.get("/shadow")?;
        Report { since: Some(since), until: None, routes, unmatched }
    } else {
        parse_log::read(&args.log)?
    };
    if let Some(only) = &args.route {
        report.routes.retain(|route, _| route == only);
    }
    Ok(output::print(&match args.format {
        Format::Text => format::render(&report),
        Format::Json => format!("{:#}\n", json!(report)),
    }))
}

#[cfg(test)]
mod tests;
