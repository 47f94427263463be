//! `oncegate explain`: shows how a request would be handled, without executing it or contacting the
//! store.

mod decision;
mod explanation;
mod other_headers;
mod policy_summary;
mod request;

use std::path::PathBuf;

use oncegate_core::idempotency::{WallMillis, probe::verdict};

use self::{
    decision::{Decision, Lookup, Outcome},
    request::ExplainRequest,
};
use super::{
    Exit, blocking::block_on, config_lookup, derive_id::Identity, error::CliError, output,
};
use crate::app::{sample_probe::SampleProbe, unsafe_text::printable};

/// Show how oncegate would handle a request
///
/// Prints the matching route and its policy, whether the request is protected and what that
/// assumes, how the caller is identified, the fingerprint and the record ID. Does not send the
/// request or print credentials. Only --probe can print the key. A JWT is not verified if jwt.jwks
/// is a URL.
///
/// Assumes that the peer is trusted, or local if none can be, and that the request is valid HTTP.
/// For example, the proxy refuses two Host headers, even if this command calls them protected.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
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

    /// Client certificate (PEM) that identifies the caller if `scope` lists client-cert. It is not
    /// verified
    #[arg(long, value_name = "FILE")]
    client_cert: Option<PathBuf>,

    /// Caller ID that the upstream reports, if `scope` lists forward-auth
    #[arg(long, value_name = "ID")]
    identity: Option<String>,

    /// Request body, or @FILE to read it from a file (@- for standard input)
    #[arg(short, long, value_name = "BODY|@FILE")]
    data: Option<String>,

    /// Also send the route's probe for this request to the upstream, and print its URL, its
    /// response and what a retry would get. Sends only the probe, and stores nothing. Exits with
    /// 1 if the probe is inconclusive
    #[arg(long)]
    probe: bool,

    /// With --probe, the stamp that the request was given, as `keys show` prints it
    #[arg(long, value_name = "UUID", requires = "probe")]
    stamp: Option<String>,

    /// With --probe, when the request was first sent: RFC 3339 with an offset, or Unix seconds
    /// [default: now]
    #[arg(long, value_name = "TIME", requires = "probe", value_parser = parse_time)]
    time: Option<WallMillis>,
}

fn parse_time(text: &str) -> Result<WallMillis, &'static str> {
    const EXPECTED: &str = "expected a time such as 2026-12-01T04:18:48Z";

    let signed_seconds = verdict::parse_time(text).ok_or(EXPECTED)?;
    let seconds = u64::try_from(signed_seconds).map_err(|_| EXPECTED)?;
    let millis = seconds.checked_mul(1000).ok_or(EXPECTED)?;
    Ok(WallMillis(millis))
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let loaded = config_lookup::load(args.config.as_deref(), "explain the request with")?;
    let request = ExplainRequest::parse(args, &loaded.settings)?;

    let (decision, outcome) = Decision::make(&request);
    let explanation = explanation::describe(&decision, &outcome);
    let explanation_exit = output::print(&explanation);
    if !args.probe {
        return Ok(explanation_exit);
    }

    let needs_identity = decision.lookup == Some(Lookup::Unanswered);
    let protection = match &outcome {
        Outcome::Protected(protection) if !needs_identity => protection,
        Outcome::Protected(_) | Outcome::Rejected(_) | Outcome::PassedThrough(_) => {
            let message = "cannot probe: the request has no record ID; see the lines above";
            return Err(CliError::failed(message));
        }
    };
    let probe_exit = send_probe(args, &decision, &protection.identity)?;
    Ok(explanation_exit.or(probe_exit))
}

fn send_probe(args: &Args, decision: &Decision<'_>, identity: &Identity) -> Result<Exit, CliError> {
    let (request, route) = (decision.request, decision.routed.route);
    let (given, settings) = (&request.given, request.given.settings);
    let identified = given.identified(&route.policy, identity);

    let mut head = given.received.parts.clone();
    head.uri = request.target.clone().into();
    head.headers.clone_from(identified.headers);
    let added = given.received.add_local_hosts(&mut head.headers);
    added.map_err(CliError::failed)?;

    let probe = SampleProbe {
        route,
        head: &head,
        authority: &request.authority,
        body: &given.body,
        key: identified.key,
        record_id: identified.id,
        stamp: args.stamp.as_deref(),
        started_at: args.time,
    };
    let mut steps = Vec::new();
    let result = block_on(probe.run(settings, &mut steps))?;

    let mut text = String::new();
    for step in &steps {
        // A step may quote a response of several lines.
        let line = printable(&step.replace(char::is_whitespace, " "));

        // The padding aligns the step with the values in the explanation above it.
        text += &format!("probe        {line}\n");
    }
    let printed = output::print(&text);

    result.map_err(CliError::failed)?;
    Ok(printed)
}
