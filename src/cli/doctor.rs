//! `oncegate doctor`: checks a deployment's dependencies and prints the results.

use std::{path::PathBuf, time::Duration};

use anstyle::Style;
use http::StatusCode;
use serde_json::{Value, json};

use super::{
    Exit, admin_client,
    blocking::block_on,
    config_lookup,
    error::CliError,
    output::{self, Format, GREEN, RED, YELLOW},
};
use crate::{
    app::{
        doctor::{
            self, CheckResults, CheckStatus, Finding, UnknownCount, UnknownTotals, run_checks,
        },
        unsafe_text::escaped,
    },
    config::{Diagnostic, Flags, Settings, Severity},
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
/// Times DNS for each host name. Connects to the upstream, and sends each forward-auth endpoint one
/// request with an invented credential, which must not get an ID. For Redis, checks version, role,
/// eviction policy, persistence, replicas, clock, memory and ACL, including on failover candidates.
/// For PostgreSQL, checks the version, role, fsync, schema, privileges, locks and standbys. For the
/// embedded store, checks the file, free space and sync time. Test writes are removed afterwards.
/// Also checks for two stores behind one address (experimental), and checks certificates, unknown
/// outcomes, the routes of all live instances, and the readiness of the local one. A check that
/// cannot run never says "ok".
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
    let source = config_lookup::require(args.config.as_deref(), Flags::default(), "check")?;
    let loaded = source.load()?;

    let mut findings = configuration_findings(&source.name(), &loaded.warnings);
    findings.extend(block_on(check_deployment(&loaded.settings))?);

    let printed = match args.format {
        Format::Text => output::print(&to_text(&findings)),
        Format::Json => output::print_json(&to_json(&findings)),
    };

    let worst_status = findings.iter().map(|finding| finding.severity).max();
    match worst_status {
        Some(CheckStatus::Unreachable) => Ok(Exit::Unavailable),
        Some(CheckStatus::Error) => Ok(Exit::Failed),
        Some(CheckStatus::Ok | CheckStatus::Warning) | None => Ok(printed),
    }
}

fn configuration_findings(name: &str, diagnostics: &[Diagnostic]) -> Vec<Finding> {
    const CHECK: &str = "configuration";

    let mut findings = vec![Finding::ok(CHECK, format!("{name} is valid"))];
    for diagnostic in diagnostics {
        if diagnostic.severity != Severity::Warning {
            continue;
        }

        let message = format!(
            "{}:{}:{}: {}",
            diagnostic.file, diagnostic.line, diagnostic.column, diagnostic.message
        );
        let remedy = diagnostic.hint.clone().unwrap_or_default();
        findings.push(Finding::warning(CHECK, message, remedy));
    }
    findings
}

async fn check_deployment(settings: &Settings) -> Vec<Finding> {
    let CheckResults {
        mut findings,
        is_store_reachable,
        is_store_new,
    } = run_checks(settings).await;

    if is_store_reachable {
        findings.extend(check_unknown_records(settings, is_store_new).await);
    }
    findings.extend(check_running_instance(settings, is_store_new).await);
    findings
}

/// Counts unknown records in a shared store, or else from a running instance's metrics. Returns
/// `None` if there is neither.
async fn check_unknown_records(settings: &Settings, is_store_new: bool) -> Option<Finding> {
    if let Some(finding) = doctor::check_unknown_in_store(&settings.store, is_store_new).await {
        return Some(finding);
    }

    let address = admin_client::connect_address(settings.admin.listen.as_deref()?);
    let response = admin_client::get(&address, "/metrics", LIMITS).await;
    let Ok((StatusCode::OK, text)) = response else {
        return None;
    };

    let counted = Metrics { text }.unknown_count();
    Some(doctor::describe_unknown_count(counted, is_store_new))
}

/// The response of `/metrics`, in the Prometheus text format.
struct Metrics {
    text: String,
}

/// One line of a gauge, such as `oncegate_unknown_records{route="pay"} 2`.
struct Sample<'a> {
    /// The text between the name and the value, which names the route.
    labels: &'a str,
    value: f64,
}

impl Metrics {
    const UNKNOWN_RECORDS: &str = "oncegate_unknown_records";

    fn unknown_count(&self) -> UnknownCount {
        let ages = self.durations("oncegate_unknown_oldest_age_seconds");
        let expiries = self.durations("oncegate_unknown_earliest_expiry_seconds");

        let totals = UnknownTotals {
            count: self.sum(Self::UNKNOWN_RECORDS) as u32,
            expiring: self.sum("oncegate_unknown_expiring_records") as u32,
            oldest_age: ages.into_iter().max().unwrap_or_default(),
            earliest_expiry: expiries.into_iter().min().unwrap_or_default(),
        };

        let is_complete = self.sum("oncegate_unknown_index_complete") > 0.0;
        UnknownCount {
            totals,
            is_complete,
        }
    }

    fn sum(&self, gauge: &str) -> f64 {
        self.samples(gauge).map(|sample| sample.value).sum()
    }

    /// Returns the values of a gauge in seconds. Omits routes without unknown records, whose values
    /// have no meaning.
    fn durations(&self, gauge: &str) -> Vec<Duration> {
        self.samples(gauge)
            .filter(|sample| self.has_unknown_records(sample.labels))
            .filter_map(|sample| Duration::try_from_secs_f64(sample.value).ok())
            .collect()
    }

    fn has_unknown_records(&self, labels: &str) -> bool {
        self.samples(Self::UNKNOWN_RECORDS)
            .any(|sample| sample.labels == labels && sample.value > 0.0)
    }

    fn samples(&self, gauge: &str) -> impl Iterator<Item = Sample<'_>> {
        self.text.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(gauge)?.rsplit_once(' ')?;
            let value = value.parse().ok()?;
            Some(Sample { labels, value })
        })
    }
}

/// Queries `/readyz`. Returns `None` if the admin API is disabled.
async fn check_running_instance(settings: &Settings, is_store_new: bool) -> Option<Finding> {
    const CHECK: &str = "instance";

    let address = admin_client::connect_address(settings.admin.listen.as_deref()?);
    let response = admin_client::get(&address, "/readyz", LIMITS).await;

    let finding = match response {
        Ok((StatusCode::OK, _)) => Finding::ok(CHECK, format!("ready (admin API at {address})")),
        Ok((status, body)) => {
            let message = format!(
                "not ready (admin API at {address}): {} {}",
                status.as_u16(),
                body.trim()
            );
            let remedy = "see \"Readiness reasons\" in docs/reference/admin-api.md";
            Finding::error(CHECK, message, remedy)
        }
        Err(RequestError::Connect(_)) if is_store_new => {
            let message =
                format!("not running, as expected before a first start (admin API at {address})");
            Finding::ok(CHECK, message)
        }
        Err(RequestError::Connect(_)) => {
            let message = format!("not running (cannot connect to {address})");
            Finding::warning(
                CHECK,
                message,
                "to check its readiness, start it and run this command again",
            )
        }
        Err(error) => {
            let message = admin_client::describe_error(&address, &error);
            Finding::error(CHECK, message, "check admin.listen")
        }
    };
    Some(finding)
}

fn verdict(status: CheckStatus) -> &'static str {
    match status {
        CheckStatus::Ok => "ok",
        CheckStatus::Warning => "warn",
        CheckStatus::Error | CheckStatus::Unreachable => "fail",
    }
}

fn color(status: CheckStatus) -> Style {
    match status {
        CheckStatus::Ok => GREEN,
        CheckStatus::Warning => YELLOW,
        CheckStatus::Error | CheckStatus::Unreachable => RED,
    }
}

fn to_text(findings: &[Finding]) -> String {
    let check_width = findings
        .iter()
        .map(|finding| finding.check.chars().count())
        .max()
        .unwrap_or_default();

    // The further lines of a message start in its column.
    let next_line = format!("\n{}", " ".repeat("fail  ".len() + check_width + 2));

    let mut text = String::new();
    for finding in findings {
        let padded_verdict = format!("{:<4}", verdict(finding.severity));
        text += &output::paint(color(finding.severity), &padded_verdict);
        let message = escaped(&finding.message).replace('\n', &next_line);
        text += &format!("  {:<check_width$}  {message}", finding.check);
        if !finding.remedy.is_empty() {
            text += &format!(" -> {}", finding.remedy);
        }
        text.push('\n');
    }
    text
}

fn to_json(findings: &[Finding]) -> Value {
    let to_object = |finding: &Finding| {
        json!({
            "check": finding.check,
            "verdict": verdict(finding.severity),
            "message": finding.message,
            "remedy": finding.remedy,
        })
    };
    findings.iter().map(to_object).collect()
}
