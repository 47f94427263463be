//! `oncegate report`: summarizes shadow mode results from a running instance or from JSON logs.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt::Write,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::PathBuf,
};

use serde::Deserialize;
use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format, pluralize},
};
use crate::{
    admin::api_types::ShadowCounts,
    idempotency::{
        RouteName,
        shadow::{LOG_TARGET, ShadowStats, UnmatchedPaths},
    },
};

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
        let ShadowCounts { since, routes, unmatched } = args.connection.client()?.get("/shadow")?;
        Report { since: Some(since), until: None, routes, unmatched }
    } else {
        read_logs(&args.log)?
    };
    if let Some(only) = &args.route {
        report.routes.retain(|route, _| route == only);
    }
    Ok(output::print(&match args.format {
        Format::Text => render(&report),
        Format::Json => format!("{:#}\n", json!(report)),
    }))
}

fn render(report: &Report) -> String {
    let mut text = String::new();
    let since = report.since.as_deref().unwrap_or("-");
    let _ = match &report.until {
        Some(until) => writeln!(text, "Routes in mode \"shadow\", {since} to {until}"),
        None => writeln!(text, "Routes in mode \"shadow\", since {since}"),
    };
    if report.routes.is_empty() {
        text.push_str("\nNo results: no requests matched a route in mode \"shadow\".\n");
    }
    for (route, stats) in &report.routes {
        let _ = writeln!(text, "\n{}", route_lines(route, stats).join("\n"));
    }
    if !report.unmatched.is_empty() {
        text.push_str("\nBusiest paths that matched no route\n");
    }
    let mut unmatched: Vec<_> = report.unmatched.iter().collect();
    unmatched.sort_by_key(|(_, count)| Reverse(**count));
    for (request, count) in unmatched {
        // Clients choose the paths, so they must not be able to control the terminal.
        let _ = writeln!(text, "  {count:>10}  {}", request.escape_debug());
    }
    text
}

fn route_lines(route: &str, stats: &ShadowStats) -> Vec<String> {
    let total = stats.observed();
    let route: String = route.chars().filter(|c| !c.is_control()).collect();
    let requests = |count| pluralize(count, "request");
    let missing_note = if stats.would_reject.contains_key("key-missing") { " or missing a required key" } else { "" };
    let mut lines = vec![format!("{route}: {} with a key{missing_note}", requests(total))];
    let mut row = |count: u64, description: &str| {
        if count > 0 {
            lines.push(format!("  {count:>10}  {:5.1} %  {description}", count as f64 * 100.0 / total as f64));
        }
    };
    row(stats.would_execute, "would have been executed (first use of the key)");
    row(stats.would_replay, "would have been replayed");
    row(stats.would_block, "would have been blocked (original still in progress)");
    for (reason, count) in &stats.would_reject {
        row(*count, format!("would have been rejected: {reason}{}", reason_hint(reason)).trim_end());
    }
    if stats.without_key > 0 {
        lines.push(format!("  {} had no key and would have been forwarded unprotected", requests(stats.without_key)));
    }
    if stats.not_observed > 0 {
        let causes = "store slow or unavailable, or too many concurrent requests";
        lines.push(format!("  {} could not be evaluated ({causes})", requests(stats.not_observed)));
    }
    lines.push(match stats.total_duplicates() {
        0 => "  no duplicate reached the API".to_owned(),
        count => {
            format!("  duplicates that reached the API: {count}, grouped by original outcome and duplicate's status")
        }
    });
    for (pair, count) in &stats.duplicates {
        let remark = if is_probable_double_execution(pair) { "   probably executed twice" } else { "" };
        lines.push(format!("  {count:>10}  {pair}{remark}"));
    }
    lines
}

fn reason_hint(reason: &str) -> &'static str {
    match reason {
        "key-reused" => " (same key, different request)",
        "key-missing" => " (key.required)",
        "caller-unknown" => " (none of the credentials listed in `scope`)",
        "caller-changed" => " (key first used with a different credential or tenant header)",
        "outcome-unknown" => " (the original may or may not have executed)",
        "request-too-large" => " (max_request_body)",
        _ => "",
    }
}

/// Returns whether the duplicate got a 2xx while the original had succeeded, was running, or had an unknown outcome.
/// `pair` is the original's outcome and the duplicate's status, such as `running -> 201`.
fn is_probable_double_execution(pair: &str) -> bool {
    let Some((first, duplicate)) = pair.split_once(" -> ") else { return false };
    duplicate.starts_with('2') && (first.starts_with('2') || matches!(first, "running" | "unknown"))
}

/// Bounds memory use. Shadow log lines are always shorter.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// The log fields that the report uses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Line<'a> {
    target: &'a str,
    timestamp: &'a str,
    #[serde(borrow)]
    route: std::borrow::Cow<'a, str>,
    verdict: &'a str,
    #[serde(borrow)]
    reason: std::borrow::Cow<'a, str>,
    /// For a duplicate, the outcome of the original request.
    first: &'a str,
    status: Option<u16>,
    method: &'a str,
    /// For a request that matched no route, this is logged only with `log.path`.
    path: Option<String>,
}

/// Returns the combined report for `files`.
///
/// Ignores unrelated and truncated lines, and prefixes added by `docker compose logs` or `journalctl`.
fn read_logs(files: &[PathBuf]) -> Result<Report, CliError> {
    let (mut report, mut unmatched) = (Report::default(), UnmatchedPaths::default());
    let mut has_oncegate_lines = false;
    for file in files {
        let result = if file.as_os_str() == "-" {
            add_log(io::stdin().lock(), &mut report, &mut unmatched)
        } else {
            File::open(file).and_then(|file| add_log(BufReader::new(file), &mut report, &mut unmatched))
        };
        has_oncegate_lines |=
            result.map_err(|error| CliError::failed(format!("cannot read {}: {error}", file.display())))?;
    }
    if !has_oncegate_lines {
        let hint = "set `log.format = \"json\"` (the default when standard error is not a terminal)";
        return Err(CliError::failed(format!(
            "the input contains no oncegate log lines in JSON format\n  hint: {hint}"
        )));
    }
    Ok(Report { unmatched: unmatched.busiest(), ..report })
}

/// Adds the shadow events in `log` to `report`, and its unmatched requests to `unmatched`. Returns whether any line
/// came from oncegate.
fn add_log(mut log: impl BufRead, report: &mut Report, unmatched: &mut UnmatchedPaths) -> io::Result<bool> {
    let mut line = Vec::new();
    let mut has_oncegate_lines = false;
    loop {
        line.clear();
        if log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(has_oncegate_lines);
        }
        let Some(json) = line.iter().position(|&byte| byte == b'{').map(|start| &line[start..]) else { continue };
        // After the first oncegate line, save time by parsing only lines that may be counted: shadow events, and
        // requests that matched no route, which are logged with the route name `RouteName::DEFAULTS`.
        let contains = |text: &str| memchr::memmem::find(json, text.as_bytes()).is_some();
        if has_oncegate_lines && !contains(LOG_TARGET) && !contains(RouteName::DEFAULTS) {
            continue;
        }
        let Ok(parsed) = serde_json::from_slice::<Line<'_>>(json) else { continue };
        has_oncegate_lines |= parsed.target.starts_with(concat!(env!("CARGO_CRATE_NAME"), "::"));
        if parsed.target == LOG_TARGET {
            add_shadow_event(&parsed, report);
        } else if let (Some(path), RouteName::DEFAULTS) = (&parsed.path, &*parsed.route) {
            unmatched.add(parsed.method, path);
        }
    }
}

fn add_shadow_event(line: &Line<'_>, report: &mut Report) {
    // Fixed-width UTC timestamps sort correctly as strings.
    if report.since.as_deref().is_none_or(|since| line.timestamp < since) {
        report.since = Some(line.timestamp.to_owned());
    }
    if report.until.as_deref().is_none_or(|until| line.timestamp > until) {
        report.until = Some(line.timestamp.to_owned());
    }
    let stats = report.routes.entry(line.route.to_string()).or_default();
    // Unrecognized verdicts, which other oncegate versions may write, are ignored.
    stats.add(line.verdict, &line.reason, line.first, line.status);
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = concat!(
        r#"{"timestamp":"2026-12-01T10:00:00.000Z","level":"INFO","target":"oncegate::app","message":"oncegate starting"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:02.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"would_execute","reason":"","first":"","status":201,"record_id":"aa"}"#,
        "\nnot JSON oncegate::shadow\n",
        r#"{"timestamp":"2026-12-01T10:00:03.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"would_replay","reason":"","first":"201","status":201,"record_id":"aa"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:01.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"would_reject","reason":"key-reused","first":"","record_id":"aa"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:01.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"not_observed","reason":"x"}"#,
    );

    fn from_log() -> Report {
        let mut report = Report::default();
        add_log(LOG.as_bytes(), &mut report, &mut Default::default()).unwrap();
        report
    }

    #[test]
    fn log_lines_are_aggregated() {
        let report = from_log();
        assert_eq!(report.since.as_deref(), Some("2026-12-01T10:00:01.000Z"));
        assert_eq!(report.until.as_deref(), Some("2026-12-01T10:00:03.000Z"));
        let stats = &report.routes["pay"];
        assert_eq!((stats.would_execute, stats.would_replay, stats.not_observed), (1, 1, 1));
        assert_eq!((stats.would_reject["key-reused"], stats.duplicates["201 -> 201"]), (1, 1));
    }

    #[test]
    fn log_collector_prefixes_are_ignored() {
        for prefix in ["oncegate-1  | ", "Dec 22 02:58:11 host oncegate[12]: "] {
            let log: String = LOG.lines().map(|line| format!("{prefix}{line}\n")).collect();
            let mut report = Report::default();
            assert!(add_log(log.as_bytes(), &mut report, &mut Default::default()).unwrap());
            assert_eq!(report, from_log(), "{prefix}");
        }
    }

    #[test]
    fn report_flags_probable_double_executions() {
        let expected = "\
    Routes in mode \"shadow\", 2026-12-01T10:00:01.000Z to 2026-12-01T10:00:03.000Z

pay: 3 requests with a key
           1   33.3 %  would have been executed (first use of the key)
           1   33.3 %  would have been replayed
           1   33.3 %  would have been rejected: key-reused (same key, different request)
  1 request could not be evaluated (store slow or unavailable, or too many concurrent requests)
  duplicates that reached the API: 1, grouped by original outcome and duplicate's status
           1  201 -> 201   probably executed twice
";
        assert_eq!(render(&from_log()), expected);
    }

    #[test]
    fn heading_mentions_missing_required_keys() {
        let mut report = from_log();
        let stats = report.routes.get_mut("pay").unwrap();
        stats.would_reject.insert("key-missing".to_owned(), 1);
        let text = render(&report);
        assert!(text.contains("pay: 4 requests with a key or missing a required key\n"), "{text}");
    }

    #[test]
    fn empty_report_explains_missing_results() {
        assert!(render(&Report::default()).contains("No results"));
    }
}
