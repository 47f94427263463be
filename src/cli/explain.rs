//! `oncegate explain`: shows how a request would be handled, without executing it or contacting the
//! store.

mod report;

use std::path::PathBuf;

use http::{HeaderMap, Method, Uri, header};
use oncegate_core::idempotency::{
    CancelHeader, RequestHead, WallMillis,
    identity::caller::{UpstreamIdentity, VerifiedIdentity},
    probe::verdict,
};

use self::report::Protected;
use super::{
    Exit,
    blocking::block_on,
    config_lookup,
    derive_id::{self, parse_headers},
    error::CliError,
    input, output,
};
use crate::{app::trial_probe::TrialProbe, config::Settings};

/// Show how oncegate would handle a request
///
/// Prints the matching route and its policy, whether the request is protected, how the caller is
/// identified, the fingerprint and the record ID. Does not send the request or print credentials.
/// Only --probe can print the key.
#[derive(Debug, clap::Args)]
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
    /// response and what a retry would get. Sends only GET requests and stores nothing. Exits with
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
    let millis = verdict::parse_time(text)
        .and_then(|seconds| u64::try_from(seconds).ok()?.checked_mul(1000));
    millis
        .map(WallMillis)
        .ok_or("expected a time such as 2026-12-01T04:18:48Z")
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let certificate = derive_id::read_certificate_name(args.client_cert.as_deref())?;
    let upstream = args.identity.as_deref().map(UpstreamIdentity::new);
    let request = ExplainRequest::parse(
        &args.method,
        &args.target,
        &args.headers,
        args.data.as_deref(),
    )?;
    let (_, loaded) = config_lookup::load(args.config.as_deref(), "explain the request with")?;
    let request = ExplainRequest {
        credentials: VerifiedIdentity {
            token: None,
            certificate,
            upstream,
        },
        ..request
    };
    let (text, protected) = report::explain(&loaded.settings, &request);
    let print_exit = output::print(&text);
    let probe_exit = if args.probe {
        send_probe(args, &loaded.settings, &request, protected)?
    } else {
        Exit::Ok
    };
    Ok(print_exit.or(probe_exit))
}

/// Sends the probe for `request` and prints its result.
fn send_probe(
    args: &Args,
    settings: &Settings,
    request: &ExplainRequest,
    found: Option<Protected<'_>>,
) -> Result<Exit, CliError> {
    let Protected {
        route,
        key,
        record_id,
    } = found.ok_or_else(|| {
        CliError::failed("cannot probe: the request has no record ID; see the lines above")
    })?;
    let (head, body, stamp) = (request.head(), &request.body, args.stamp.as_deref());
    let probe = TrialProbe {
        route,
        head,
        body,
        key: &key,
        record_id,
        stamp,
        started_at: args.time,
    };
    let mut steps = Vec::new();
    let result = block_on(probe.run(settings, &mut steps))?;
    let lines = steps
        .iter()
        .chain(&result)
        .map(|line| format!("probe        {}\n", line.replace(char::is_control, " ")));
    let exit = output::print(&lines.collect::<String>());
    result.map(|_| exit).map_err(CliError::failed)
}

/// The request to explain.
#[derive(Clone, Debug)]
struct ExplainRequest {
    method: Method,
    /// The authority from the URL, else from the `Host` header, else empty.
    authority: String,
    /// Path and query.
    target: String,
    headers: HeaderMap,
    /// The `Idempotency-Cancel` header, which has been removed from `headers`.
    cancel: CancelHeader,
    /// The identity in the client certificate, and the result to assume for a `forward-auth`
    /// lookup.
    credentials: VerifiedIdentity,
    body: Vec<u8>,
}

impl ExplainRequest {
    fn parse(
        method: &str,
        target: &str,
        header_lines: &[String],
        data: Option<&str>,
    ) -> Result<Self, CliError> {
        let wrong_target = || {
            CliError::usage(format!(
                "invalid target `{target}`: expected a URL or a path such as /payments?x=1"
            ))
        };
        let method = Method::from_bytes(method.as_bytes())
            .map_err(|_| CliError::usage(format!("`{method}` is not a valid HTTP method")))?;
        let uri: Uri = target.parse().map_err(|_| wrong_target())?;
        let path = uri
            .path_and_query()
            .filter(|path| path.as_str().starts_with('/'))
            .ok_or_else(wrong_target)?;
        if uri.authority().is_some() != uri.scheme().is_some() {
            return Err(wrong_target());
        }
        let mut headers = parse_headers(header_lines, "header")?;
        let cancel = CancelHeader::take(&mut headers);
        let authority = match (uri.authority(), headers.get(header::HOST)) {
            (Some(authority), _) => authority.as_str().to_owned(),
            (None, Some(host)) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
            (None, None) => String::new(),
        };
        let body = data.map_or(Ok(Vec::new()), input::read_body)?;
        let target = path.as_str().to_owned();
        Ok(Self {
            method,
            authority,
            target,
            headers,
            cancel,
            credentials: VerifiedIdentity::default(),
            body,
        })
    }

    fn head(&self) -> RequestHead<'_> {
        RequestHead {
            method: &self.method,
            authority: &self.authority,
            target: &self.target,
            headers: &self.headers,
        }
    }
}
