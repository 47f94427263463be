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
    admin::api_types::UnknownSummary,
    app::{
        doctor::{
            self, CheckResults, CheckStatus, FIX_STORE, Finding, MAX_PAUSE, run_checks, uncounted,
        },
        unsafe_text::escaped,
    },
    config::{Diagnostic, Flags, Settings, Severity},
    http_client::{Limits, RequestError},
};

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(3),
    max_body_bytes: 64 << 10,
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

    let instance = match settings.admin.listen.as_deref() {
        Some(listen) => Some(Instance::ask(listen).await),
        None => None,
    };

    if is_store_reachable {
        findings.extend(check_unknown_records(settings, instance.as_ref(), is_store_new).await);
    } else {
        findings.push(uncounted("the store is unreachable", FIX_STORE));
    }
    findings.extend(instance.map(|instance| check_readiness(instance, is_store_new)));
    findings
}

/// The admin API of the local instance, which may not be running.
struct Instance {
    address: String,
    /// The response to `/readyz`.
    readiness: Result<(StatusCode, String), RequestError>,
}

impl Instance {
    async fn ask(listen: &str) -> Self {
        let address = admin_client::connect_address(listen);
        let readiness = admin_client::get(&address, "/readyz", LIMITS).await;
        Self { address, readiness }
    }
}

/// Counts unknown records in a shared store, or else takes the count of the running `instance`.
/// Returns `None` only if there can be no records, or the instance is not running.
async fn check_unknown_records(
    settings: &Settings,
    instance: Option<&Instance>,
    is_store_new: bool,
) -> Option<Finding> {
    if let Some(finding) = doctor::check_unknown_in_store(&settings.store, is_store_new).await {
        return Some(finding);
    }

    let Some(Instance { address, readiness }) = instance else {
        return (!is_store_new).then(|| uncounted("the admin API is disabled", "set admin.listen"));
    };
    match readiness {
        Ok(_) => {}
        // The finding about the instance says this.
        Err(RequestError::Connect(_)) => return None,
        Err(_) => {
            let remedy = "run this command again while the instance is running";
            return Some(uncounted("no instance answers", remedy));
        }
    }

    Some(match fetch_unknown_count(address).await {
        Ok(counted) => {
            let mut finding = doctor::describe_unknown_count(counted.into(), is_store_new);
            if finding.severity == CheckStatus::Ok {
                finding.message += &format!(
                    " in the last count (every {} s or sooner)",
                    MAX_PAUSE.as_secs()
                );
            }
            finding
        }
        Err(cause) => uncounted(&cause, "see `oncegate keys list --state unknown`"),
    })
}

/// # Errors
/// Returns a message for the operator. It causes only a warning, because a package runs the new
/// `doctor` against the instance that it is about to replace.
async fn fetch_unknown_count(address: &str) -> Result<UnknownSummary, String> {
    const PATH: &str = "/unknown-count";

    let response = admin_client::get(address, PATH, LIMITS).await;
    let (status, text) = response.map_err(|error| admin_client::describe_error(address, &error))?;

    serde_json::from_str(&text)
        .map_err(|_| format!("{address} answered {PATH} with {status}, and without a count"))
}

fn check_readiness(instance: Instance, is_store_new: bool) -> Finding {
    const CHECK: &str = "instance";

    let Instance { address, readiness } = instance;
    match readiness {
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
            let remedy = "to check its readiness and any unknown outcomes in its own store, \
                          start it and run this command again";
            Finding::warning(CHECK, message, remedy)
        }
        Err(error) => {
            let message = admin_client::describe_error(&address, &error);
            Finding::error(CHECK, message, "check admin.listen")
        }
    }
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
