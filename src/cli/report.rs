//! `oncegate report`: prints what each route guarantees, from a running instance or from JSON logs.

mod logs;
mod text;

use std::path::PathBuf;

use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::report::Report;

/// Show what each route guarantees, and its problems
///
/// For each route, shows whether traffic has shown that it protects anything: protected, observed
/// (in shadow mode), unverified, problem or off. An unverified route says what arrived instead.
///
/// Also shows how many requests had a key, what happens after a lost response, and the problems
/// found in real traffic, each with a remedy. For a shadow route, shows what enforcing it would
/// have done. With `log.path = true`, lists the busiest paths that matched no route.
///
/// By default, asks one instance about the time since its startup. Use --log to add up shadow
/// results and suspected duplicates over several instances or restarts.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Read a JSON log instead of querying the admin API (repeatable; - for standard input)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["config", "admin"])]
    log: Vec<PathBuf>,

    /// Only report on this route, and check only it (repeatable)
    #[arg(long, value_name = "NAME")]
    route: Vec<String>,

    /// Exit with 1 if a route has a problem or is unverified, or if none is protected or observed
    #[arg(long)]
    check: bool,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let mut report: Report = if args.log.is_empty() {
        args.connection.client()?.get("/report")?
    } else {
        logs::read(&args.log)?
    };
    select_routes(&mut report, &args.route)?;

    let printed = match args.format {
        Format::Text => output::print(&text::render(&report)),
        Format::Json => output::print_json(&json!(report)),
    };

    // `check` needs the names because `[defaults]` may get no traffic. Unlike other routes, it
    // fails for being unverified only if `--route` names it.
    let failures = report.check(&args.route);
    if args.check && !failures.is_empty() {
        let reasons = failures.join("; ");
        return Err(CliError::failed(format!("the check failed: {reasons}")));
    }
    Ok(printed)
}

/// Removes the routes that are not in `names`, unless that is empty.
///
/// # Errors
/// Fails if a name is not in the report, because a mistyped name must not pass the check.
fn select_routes(report: &mut Report, names: &[String]) -> Result<(), CliError> {
    for name in names {
        if !report.routes.iter().any(|route| route.name == *name) {
            return Err(CliError::failed(format!(
                "the report has no route `{name}`; omit --route to see all"
            )));
        }
    }

    if !names.is_empty() {
        report.routes.retain(|route| names.contains(&route.name));
    }
    Ok(())
}
