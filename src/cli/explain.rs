//! `oncegate explain`: shows how a request would be handled, without executing it or contacting the store.

mod parse_request;
mod report;

use std::path::PathBuf;

use self::{parse_request::ExplainRequest, report::Protected};
use super::{Exit, admin_client, config_lookup, derive_id, error::CliError, output};
use crate::{app::trial_probe::TrialProbe, config::Settings, idempotency::scope::UpstreamIdentity};

/// Show how oncegate would handle a request
///
/// Prints the matching route and its policy, whether the request is protected, how the caller is identified, the
/// fingerprint and the record ID. Does not send the request or print the key or credentials.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,

    /// HTTP method, such as POST (case-sensitive)
    #[arg(value_name = "METHOD")]
    method: String,

    /// Path and query, or a full URL, whose host replaces the Host header
    #[arg(value_name = "PATH")]
    target: String,

    /// Request header as 'Name: value' (repeatable). Host is part of the fingerprint
    #[arg(short = 'H', long = "header", value_name = "HEADER")]
    headers: Vec<String>,

    /// Client certificate (PEM) that identifies the caller if `scope` lists client-cert. It is not verified
    #[arg(long, value_name = "FILE")]
    client_cert: Option<PathBuf>,

    /// Caller ID that the upstream reports, if `scope` lists forward-auth
    #[arg(long, value_name = "ID")]
    identity: Option<String>,

    /// Request body, or @FILE to read it from a file (@- for standard input)
    #[arg(short, long, value_name = "BODY|@FILE")]
    data: Option<String>,

    /// Also send the route's probe for this request to the upstream, and print what a retry would get. Sends only GET
    /// requests and stores nothing. Exits with 1 if the probe is inconclusive
    #[arg(long)]
    probe: bool,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let certificate = derive_id::read_certificate_name(args.client_cert.as_deref())?;
    let identity = args.identity.as_deref().map(UpstreamIdentity::new);
    let request = ExplainRequest::parse(&args.method, &args.target, &args.headers, args.data.as_deref())?;
    let (_, loaded) = config_lookup::load(args.config.as_deref(), "explain the request with")?;
    let request = ExplainRequest { certificate, identity, ..request };
    let (text, protected) = report::explain(&loaded.settings, &request);
    let printed = output::print(&text);
    if args.probe { Ok(printed.or(try_probe(&loaded.settings, &request, protected)?)) } else { Ok(printed) }
}

/// Sends the probe for `request` and prints its result.
fn try_probe(settings: &Settings, request: &ExplainRequest, found: Option<Protected<'_>>) -> Result<Exit, CliError> {
    let (route, ref key, record_id) =
        found.ok_or_else(|| CliError::failed("cannot probe: the request has no record ID; see the lines above"))?;
    let ExplainRequest { authority, target, headers, body, .. } = request;
    let probe = TrialProbe { route, authority, target, headers, body, key, record_id };
    let result = admin_client::block_on(Box::pin(probe.run(settings)))?.map_err(CliError::failed)?;
    Ok(output::print(&format!("probe        {result}\n")))
}
