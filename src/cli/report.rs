//! `oncegate report`: prints what each route guarantees, from a running instance or from JSON logs.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt::Write,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::PathBuf,
};

use oncegate_core::idempotency::{
    RouteName,
    policy::Mode,
    shadow::{LOG_TARGET, ShadowStats, UnmatchedPaths},
};
use serde::Deserialize;
use serde_json::json;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::report::{
    Examples, Finding, IGNORED_KEYS_FOR_PROBLEM, KEY_IGNORED_LOG_TARGET, Report, RouteReport,
    SUSPECTED_LOG_TARGET, Shown, rejections, requests,
};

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
        read_logs(&args.log)?
    };
    select_routes(&mut report, &args.route)?;

    let printed = output::print(&match args.format {
        Format::Text => render(&report),
        Format::Json => format!("{:#}\n", json!(report)),
    });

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

fn render(report: &Report) -> String {
    let mut text = match (&report.since, &report.until) {
        (Some(since), Some(until)) => format!("Routes in the logs, {since} to {until}\n"),
        (Some(since), None) => format!("Routes of this instance, since {since}\n"),
        (None, _) => {
            "No results: the logs have no request on a route in mode \"shadow\".\n".to_owned()
        }
    };
    if let Some(id) = &report.store_id {
        let _ = writeln!(text, "Store ID: {}", id.escape_debug());
    }
    for route in &report.routes {
        let _ = write!(text, "\n{}", route_text(route));
    }
    text.push('\n');
    text.extend(
        report
            .notes
            .iter()
            .map(|note| finding_text("", "note", note)),
    );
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

fn route_text(route: &RouteReport) -> String {
    let title = format!("[{}] {} ({})", route.protection, route.name, route.mode);
    let mut text = title.replace(char::is_control, "");
    if let Some(counts) = &route.requests {
        let _ = write!(text, ": {} with a key", requests(counts.with_key));
        if let Some(without_key) = counts.without_key {
            let _ = write!(text, ", {without_key} without");
        }
    }
    text.push('\n');

    for line in route.shadow.iter().flat_map(shadow_lines) {
        let _ = writeln!(text, "{line}");
    }

    for (label, findings) in [
        ("after a lost response", route.lost_response.as_slice()),
        ("problem", &route.problems),
        ("unverified", &route.causes),
        ("note", &route.notes),
    ] {
        for finding in findings {
            text.push_str(&finding_text("  ", label, finding));
        }
    }
    text
}

fn finding_text(
    indent: &str,
    label: &str,
    Finding {
        message, remedy, ..
    }: &Finding,
) -> String {
    let remedy = remedy
        .as_ref()
        .map(|remedy| format!("{indent}  {remedy}\n"));
    format!("{indent}{label}: {message}\n{}", remedy.unwrap_or_default())
}

fn shadow_lines(stats: &ShadowStats) -> Vec<String> {
    let (total, mut lines) = (stats.observed(), Vec::new());
    let mut row = |count: u64, description: &str| {
        if count > 0 {
            lines.push(format!(
                "  {count:>10}  {:5.1} %  {description}",
                count as f64 * 100.0 / total as f64
            ));
        }
    };
    row(
        stats.would_execute,
        "would have been executed (first use of the key)",
    );
    row(stats.would_replay, "would have been replayed");
    row(
        stats.would_block,
        "would have been blocked (original still in progress)",
    );
    for (reason, count) in &stats.would_reject {
        row(
            *count,
            format!("would have been rejected: {reason}{}", reason_hint(reason)).trim_end(),
        );
    }
    if stats.without_key > 0 {
        lines.push(format!(
            "  {} had no key and would have been forwarded unprotected",
            requests(stats.without_key)
        ));
    }
    if stats.not_observed > 0 {
        let causes = "store slow or unavailable, or too many concurrent requests";
        lines.push(format!(
            "  {} could not be evaluated ({causes})",
            requests(stats.not_observed)
        ));
    }
    if let count @ 1.. = stats.total_duplicates() {
        let grouping = "grouped by original outcome and duplicate's status";
        lines.push(format!(
            "  duplicates that reached the API: {count}, {grouping}"
        ));
    }
    for (pair, count) in &stats.duplicates {
        let remark = if is_probable_double_execution(pair) {
            "   probably executed twice"
        } else {
            ""
        };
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

/// Returns whether the duplicate got a 2xx while the original had succeeded, was running, or had an
/// unknown outcome. `pair` is the original's outcome and the duplicate's status, such as
/// `running -> 201`.
fn is_probable_double_execution(pair: &str) -> bool {
    let Some((first, duplicate)) = pair.split_once(" -> ") else {
        return false;
    };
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
    /// For a warning, the mode of its route.
    mode: &'a str,
    /// For a suspected duplicate, whether the API answered with a redirect.
    redirected: bool,
    /// For an ignored key, the name of its header.
    header: &'a str,
    verdict: &'a str,
    #[serde(borrow)]
    reason: std::borrow::Cow<'a, str>,
    /// For a duplicate, the outcome of the original request.
    first: &'a str,
    status: Option<u16>,
    stored_success: bool,
    method: &'a str,
    /// For a request that matched no route, this is logged only with `log.path`.
    path: Option<String>,
}

/// What the logs read so far have shown.
#[derive(Default)]
struct LogTotals {
    /// The first and last timestamp of the lines that were counted.
    period: Option<(String, String)>,
    /// By route name and mode.
    routes: BTreeMap<(String, String), RouteLog>,
    unmatched: UnmatchedPaths,
}

/// What the logs have shown about one route in one mode.
#[derive(Default)]
struct RouteLog {
    shadow: Option<ShadowStats>,
    /// Whether a request in shadow mode has had a stored 2xx or 3xx.
    has_success: bool,
    /// The number of warnings about suspected duplicates.
    suspected_duplicates: u64,
    /// The headers that the warnings about ignored keys have named.
    ignored_keys: Examples,
}

impl RouteLog {
    fn into_report(self, name: String, mode_name: String) -> RouteReport {
        // A route in another mode appears only through a warning, so it always has a problem.
        let mode = match self.shadow {
            Some(_) => Mode::Shadow,
            None => Mode::Enforce,
        };
        let shown = self.shown();

        let mut report = RouteReport {
            name,
            mode: mode_name,
            ..RouteReport::default()
        };
        report.add_suspected_duplicates(self.suspected_duplicates);
        let ignored_keys = self.ignored_keys.count() * IGNORED_KEYS_FOR_PROBLEM;
        report.add_ignored_keys(ignored_keys, &self.ignored_keys);
        if let Some(stats) = self.shadow {
            report.add_shadow(stats);
        }

        // Requests that need no key and have none are not logged.
        if let Some(counts) = &mut report.requests {
            counts.without_key = None;
        }

        report.conclude(mode, shown);
        report
    }

    fn shown(&self) -> Shown {
        if self.has_success {
            return Shown::Success;
        }
        let Some(stats) = &self.shadow else {
            return Shown::NoSuccess(Vec::new());
        };

        let mut causes = rejections(&stats.would_reject, Mode::Shadow);
        if causes.is_empty() {
            let message = "the logs have no request with a key that got a stored 2xx or 3xx";
            causes.push(Finding::new("no-success", message));
        }
        Shown::NoSuccess(causes)
    }
}

/// Returns the combined report for `files`.
///
/// Ignores unrelated and truncated lines, and prefixes added by `docker compose logs` or
/// `journalctl`.
fn read_logs(files: &[PathBuf]) -> Result<Report, CliError> {
    let mut totals = LogTotals::default();
    let mut has_oncegate_lines = false;
    for file in files {
        let result = if file.as_os_str() == "-" {
            totals.add_log(io::stdin().lock())
        } else {
            File::open(file).and_then(|file| totals.add_log(BufReader::new(file)))
        };
        has_oncegate_lines |= result.map_err(|error| {
            CliError::failed(format!("cannot read {}: {error}", file.display()))
        })?;
    }
    if !has_oncegate_lines {
        let hint =
            "set `log.format = \"json\"` (the default when standard error is not a terminal)";
        return Err(CliError::failed(format!(
            "the input contains no oncegate log lines in JSON format\n  hint: {hint}"
        )));
    }
    Ok(totals.into_report())
}

impl LogTotals {
    /// Counts the lines of `log`. Returns whether any came from oncegate.
    fn add_log(&mut self, mut log: impl BufRead) -> io::Result<bool> {
        let mut line = Vec::new();
        let mut has_oncegate_lines = false;
        loop {
            line.clear();
            if log
                .by_ref()
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line)?
                == 0
            {
                return Ok(has_oncegate_lines);
            }
            let Some(json) = line
                .iter()
                .position(|&byte| byte == b'{')
                .map(|start| &line[start..])
            else {
                continue;
            };
            // After the first oncegate line, save time by parsing only lines that may be counted.
            // Requests that matched no route are logged with the route name `RouteName::DEFAULTS`.
            let contains = |text: &str| memchr::memmem::find(json, text.as_bytes()).is_some();
            if has_oncegate_lines
                && ![
                    LOG_TARGET,
                    SUSPECTED_LOG_TARGET,
                    KEY_IGNORED_LOG_TARGET,
                    RouteName::DEFAULTS,
                ]
                .into_iter()
                .any(contains)
            {
                continue;
            }
            let Ok(event) = serde_json::from_slice::<Line<'_>>(json) else {
                continue;
            };
            has_oncegate_lines |= event
                .target
                .starts_with(concat!(env!("CARGO_CRATE_NAME"), "::"));
            if event.target == LOG_TARGET {
                let route = self.route(&event, Mode::Shadow.as_str());
                route.has_success |= event.stored_success;

                let stats = route.shadow.get_or_insert_default();
                // Unrecognized verdicts, which other oncegate versions may write, are ignored.
                stats.add(event.verdict, &event.reason, event.first, event.status);
            } else if event.target == SUSPECTED_LOG_TARGET {
                // A redirect may be a refusal, so it is not evidence of a problem.
                if !event.redirected {
                    self.route(&event, event.mode).suspected_duplicates += 1;
                }
            } else if event.target == KEY_IGNORED_LOG_TARGET {
                let route = self.route(&event, event.mode);
                route.ignored_keys.add(event.header);
            } else if let (Some(path), RouteName::DEFAULTS) = (&event.path, &*event.route) {
                self.unmatched.add(event.method, path);
            }
        }
    }

    /// Extends the period to `line`, and returns the totals of its route.
    fn route(&mut self, line: &Line<'_>, mode: &str) -> &mut RouteLog {
        let time = line.timestamp.to_owned();
        let (since, until) = self
            .period
            .take()
            .unwrap_or_else(|| (time.clone(), time.clone()));
        // Fixed-width UTC timestamps sort correctly as strings.
        self.period = Some((since.min(time.clone()), until.max(time)));
        self.routes
            .entry((line.route.to_string(), mode.to_owned()))
            .or_default()
    }

    fn into_report(self) -> Report {
        let routes = self.routes.into_iter();
        let routes = routes.map(|((name, mode), log)| log.into_report(name, mode));

        let limits = "logs show only shadow results, ignored keys and some suspected duplicates, \
             so there may be other problems, and routes that are not listed may be unverified";
        let notes = vec![
            Finding::new("coverage", limits).remedy("run `oncegate report` without --log too"),
        ];
        let (since, until) = self.period.unzip();
        Report {
            store_id: None,
            since,
            until,
            routes: routes.collect(),
            notes,
            unmatched: self.unmatched.busiest(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = concat!(
        r#"{"timestamp":"2026-12-01T10:00:00.000Z","level":"INFO","target":"oncegate::app","message":"oncegate starting"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:02.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"would_execute","reason":"","first":"","status":201,"stored_success":true,"record_id":"aa"}"#,
        "\nnot JSON oncegate::shadow\n",
        r#"{"timestamp":"2026-12-01T10:00:03.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"would_replay","reason":"","first":"201","status":201,"record_id":"aa"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:01.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"would_reject","reason":"key-reused","first":"","record_id":"aa"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:01.000Z","level":"INFO","target":"oncegate::shadow","message":"shadow","route":"pay","verdict":"not_observed","reason":"x"}"#,
    );

    fn from_log(log: &str) -> Report {
        let mut totals = LogTotals::default();
        assert!(totals.add_log(log.as_bytes()).unwrap());
        totals.into_report()
    }

    #[test]
    fn log_lines_are_aggregated() {
        let report = from_log(LOG);
        assert_eq!(report.since.as_deref(), Some("2026-12-01T10:00:01.000Z"));
        assert_eq!(report.until.as_deref(), Some("2026-12-01T10:00:03.000Z"));
        let stats = report.routes[0].shadow.as_ref().unwrap();
        assert_eq!(
            (stats.would_execute, stats.would_replay, stats.not_observed),
            (1, 1, 1)
        );
        assert_eq!(
            (
                stats.would_reject["key-reused"],
                stats.duplicates["201 -> 201"]
            ),
            (1, 1)
        );
    }

    #[test]
    fn log_collector_prefixes_are_ignored() {
        for prefix in ["oncegate-1  | ", "Dec 22 02:58:11 host oncegate[12]: "] {
            let log: String = LOG
                .lines()
                .map(|line| format!("{prefix}{line}\n"))
                .collect();
            assert_eq!(from_log(&log), from_log(LOG), "{prefix}");
        }
    }

    #[test]
    fn report_flags_probable_double_executions() {
        let expected = "\
    Routes in the logs, 2026-12-01T10:00:01.000Z to 2026-12-01T10:00:03.000Z

[problem] pay (shadow): 4 requests with a key
           1   33.3 %  would have been executed (first use of the key)
           1   33.3 %  would have been replayed
           1   33.3 %  would have been rejected: key-reused (same key, different request)
  1 request could not be evaluated (store slow or unavailable, or too many concurrent requests)
  duplicates that reached the API: 1, grouped by original outcome and duplicate's status
           1  201 -> 201   probably executed twice
  problem: 1 request repeated an earlier one and reached the API
    check the API for duplicates, and set mode = 'enforce' (docs/guides/shadow-rollout.md)

note: logs show only shadow results, ignored keys and some suspected duplicates, so there may be \
other problems, and routes that are not listed may be unverified
  run `oncegate report` without --log too
";
        assert_eq!(render(&from_log(LOG)), expected);
    }

    #[test]
    fn missing_required_key_does_not_count_as_a_key() {
        let text = render(&from_log(&LOG.replace("key-reused", "key-missing")));
        assert!(
            text.contains("pay (shadow): 3 requests with a key\n"),
            "{text}"
        );
    }

    #[test]
    fn retry_with_a_changed_credential_is_a_duplicate_that_reached_the_api() {
        let report = from_log(&LOG.replace("key-reused", "caller-changed"));
        assert!(
            report.routes[0].problems[0]
                .message
                .starts_with("2 requests repeated"),
            "{report:?}"
        );
    }

    /// Returns the lines of [`LOG`] with this verdict.
    fn lines_with(verdict: &str) -> String {
        let lines = LOG.lines().filter(|line| line.contains(verdict));
        lines.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn only_a_stored_success_makes_a_route_observed() {
        let stored = lines_with("would_execute");
        let report = from_log(&stored);
        assert!(render(&report).contains("[observed] pay (shadow)"));
        assert!(report.check(&[]).is_empty());

        for (log, cause) in [
            (
                stored.replace("true", "false"),
                "no request with a key that got a stored 2xx",
            ),
            (
                lines_with("would_reject"),
                "would have got the error `key-reused`",
            ),
        ] {
            let report = from_log(&log);
            assert!(render(&report).contains(cause), "{report:?}");
            assert_eq!(report.check(&[]), ["route `pay` is unverified"]);
        }
    }

    #[test]
    fn log_without_results_fails_the_check() {
        let report = from_log(&lines_with("starting"));

        assert_eq!(report.check(&[]), ["no route is protected or observed"]);
    }

    #[test]
    fn empty_report_explains_missing_results() {
        assert!(render(&Report::default()).contains("No results"));
    }
}
