//! `oncegate doctor`: checks a deployment's dependencies and prints the results.

use std::{path::PathBuf, time::Duration};

use http::StatusCode;
use serde_json::json;

use super::{
    Exit, admin_client,
    blocking::block_on,
    config_lookup,
    error::CliError,
    output::{self, Format},
};
use crate::{
    app::doctor::{self, CheckStatus, Finding, UnknownTotals, run_checks},
    config::{Settings, Severity},
    http_client::{Limits, RequestError},
};

/// The body limit is large because the `/metrics` response grows with the number of routes.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(3),
    max_body_bytes: 16 << 20,
};

/// Check the configuration, upstream, store and system limits
///
/// Prints one line per check and suggests a fix for each problem. Run it as the same user as
/// oncegate.
///
/// Connects to the upstream without sending a request. For Redis, checks the version, role,
/// eviction policy, persistence, replicas, clock, memory and ACL, including on failover candidates.
/// For PostgreSQL, checks the version, role, fsync, schema, privileges and standbys. For the
/// embedded store, checks the file, free space and sync time. Test writes are removed afterwards.
/// Also checks certificates, unknown outcomes and the readiness of a running instance.
///
/// Exits with 0 if no check fails, 1 if one does, 69 if the store or upstream is unreachable, and
/// 78 if the configuration is invalid.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Output format; json is an array of {check, verdict, message, remedy}
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let (name, loaded) = config_lookup::load(args.config.as_deref(), "check")?;
    let mut results = vec![Finding::ok("configuration", format!("{name} is valid"))];
    for warning in loaded
        .warnings
        .iter()
        .filter(|diagnostic| diagnostic.severity == Severity::Warning)
    {
        let message = format!(
            "{}:{}:{}: {}",
            warning.file, warning.line, warning.column, warning.message
        );
        results.push(Finding::warning(
            "configuration",
            message,
            warning.hint.clone().unwrap_or_default(),
        ));
    }
    block_on(async {
        let (findings, is_store_reachable) = run_checks(&loaded.settings).await;
        results.extend(findings);
        if is_store_reachable {
            results.extend(check_unknown_records(&loaded.settings).await);
        }
        results.extend(check_running_instance(&loaded.settings).await);
    })?;
    let printed = output::print(&match args.format {
        Format::Text => render_text(&results),
        Format::Json => render_json(&results),
    });
    Ok(match results.iter().map(|result| result.severity).max() {
        Some(CheckStatus::Unreachable) => Exit::Unavailable,
        Some(CheckStatus::Error) => Exit::Failed,
        Some(CheckStatus::Ok | CheckStatus::Warning) | None => printed,
    })
}

/// Counts unknown records in a shared store, or else from a running instance's metrics. Returns
/// `None` if both fail.
async fn check_unknown_records(settings: &Settings) -> Option<Finding> {
    if let Some(finding) = doctor::check_unknown_in_store(&settings.store).await {
        return Some(finding);
    }
    let address = admin_client::connect_address(settings.admin.listen.as_deref()?);
    let (StatusCode::OK, metrics) = admin_client::get(&address, "/metrics", LIMITS).await.ok()?
    else {
        return None;
    };
    // Yields the labels and value of each sample of the gauge `oncegate_unknown_{name}`. The labels
    // name the route.
    let samples = |name: &'static str| {
        let lines = metrics
            .lines()
            .filter_map(move |line| line.strip_prefix("oncegate_unknown_")?.strip_prefix(name));
        lines.filter_map(|line| {
            line.rsplit_once(' ')
                .and_then(|(labels, value)| Some((labels, value.parse().ok()?)))
        })
    };
    let sum = |name| samples(name).map(|(_, value): (_, f64)| value).sum::<f64>();
    // Yields the durations in a gauge, except for routes without unknown records, whose values have
    // no meaning.
    let times = |name| {
        let has_records =
            |route| samples("records").any(|(labels, count)| labels == route && count > 0.0);
        let times = samples(name).filter(move |(route, _)| has_records(*route));
        times.filter_map(|(_, seconds)| Duration::try_from_secs_f64(seconds).ok())
    };
    let totals = UnknownTotals {
        count: sum("records") as u32,
        expiring: sum("expiring_records") as u32,
        oldest_age: times("oldest_age_seconds").max().unwrap_or_default(),
        earliest_expiry: times("earliest_expiry_seconds").min().unwrap_or_default(),
    };
    let covers_whole_store = sum("index_complete") > 0.0;
    Some(doctor::describe_unknown_totals(totals, covers_whole_store))
}

/// Queries `/readyz`. Returns `None` if the admin API is disabled.
async fn check_running_instance(settings: &Settings) -> Option<Finding> {
    let check = "instance";
    let address = admin_client::connect_address(settings.admin.listen.as_deref()?);
    Some(match admin_client::get(&address, "/readyz", LIMITS).await {
        Ok((StatusCode::OK, _)) => Finding::ok(check, format!("ready (admin API at {address})")),
        Ok((status, body)) => {
            let message = format!(
                "not ready (admin API at {address}): {} {}",
                status.as_u16(),
                body.trim()
            );
            let remedy = "see \"Readiness reasons\" in docs/reference/admin-api.md";
            Finding::error(check, message, remedy)
        }
        Err(RequestError::Connect(_)) => {
            Finding::ok(check, format!("not running (cannot connect to {address})"))
        }
        Err(error) => Finding::error(
            check,
            admin_client::describe_error(&address, &error),
            "check admin.listen",
        ),
    })
}

/// Returns the verdict to print and its color.
fn verdict(status: CheckStatus) -> (&'static str, u8) {
    match status {
        CheckStatus::Ok => ("ok", output::GREEN),
        CheckStatus::Warning => ("warn", output::YELLOW),
        CheckStatus::Error | CheckStatus::Unreachable => ("fail", output::RED),
    }
}

fn render_text(results: &[Finding]) -> String {
    let width = results
        .iter()
        .map(|result| result.check.chars().count())
        .max()
        .unwrap_or_default();
    let line = |Finding {
                    check,
                    severity,
                    message,
                    remedy,
                }: &Finding| {
        let (label, color) = verdict(*severity);
        let arrow = if remedy.is_empty() { "" } else { " -> " };
        format!(
            "{}  {check:<width$}  {message}{arrow}{remedy}\n",
            output::paint(color, &format!("{label:<4}"))
        )
    };
    results.iter().map(line).collect()
}

fn render_json(results: &[Finding]) -> String {
    let row = |Finding {
                   check,
                   severity,
                   message,
                   remedy,
               }: &Finding| {
        let (label, _) = verdict(*severity);
        json!({ "check": check, "verdict": label, "message": message, "remedy": remedy })
    };
    format!(
        "{:#}\n",
        results.iter().map(row).collect::<serde_json::Value>()
    )
}
