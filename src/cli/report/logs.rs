//! Builds the report on the routes from JSON logs (`oncegate report --log`).
//!
//! Four kinds of line are counted:
//!
//! | Line | Recognized by |
//! |---|---|
//! | A prediction of shadow mode | Its `target`. |
//! | A warning about a suspected duplicate | Its `target`. |
//! | A warning about keys in a header that the route ignores | Its `target`. |
//! | A request that matched no route | The name of the default route, and a `path`. |
//!
//! A *suspected duplicate* is a request that seems to be a retry, but executed again because its
//! credential had changed.

mod route_log;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use oncegate_core::idempotency::{
    RouteName,
    policy::Mode,
    shadow::{LOG_TARGET as SHADOW_LOG_TARGET, LoggedRequest, UnmatchedPaths},
};
use serde::Deserialize;

use self::route_log::RouteLog;
use crate::{
    cli::error::CliError,
    report::{Finding, KEY_IGNORED_LOG_TARGET, Report, SUSPECTED_LOG_TARGET},
};

/// A longer line is read in pieces, to bound memory use. Shadow log lines are always shorter.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// The `target` of each of oncegate's log lines starts with this.
const TARGET_PREFIX: &str = concat!(env!("CARGO_CRATE_NAME"), "::");

/// Returns the combined report for `files`, where `-` means standard input.
///
/// Ignores unrelated and truncated lines, and prefixes added by `docker compose logs` or
/// `journalctl`.
pub(super) fn read(files: &[PathBuf]) -> Result<Report, CliError> {
    let mut totals = LogTotals::default();
    for file in files {
        totals.add_file(file).map_err(|error| {
            CliError::failed(format!("cannot read {}: {error}", file.display()))
        })?;
    }

    if !totals.has_oncegate_lines {
        let hint =
            "set `log.format = \"json\"` (the default when standard error is not a terminal)";
        return Err(CliError::failed(format!(
            "the input contains no oncegate log lines in JSON format\n  hint: {hint}"
        )));
    }
    Ok(totals.into_report())
}

/// The log fields that the report uses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Line<'a> {
    target: &'a str,
    timestamp: &'a str,
    #[serde(borrow)]
    route: Cow<'a, str>,
    /// For a warning, the mode of its route.
    mode: &'a str,
    /// For a suspected duplicate, whether the API may have refused one of the two attempts.
    doubtful: bool,
    /// For an ignored key, the name of its header.
    header: &'a str,
    /// For a prediction, what enforce mode would have done, such as `would_replay`.
    verdict: &'a str,
    /// For a predicted rejection, its problem type, such as `key-reused`.
    #[serde(borrow)]
    reason: Cow<'a, str>,
    /// For a prediction about a retry, the outcome of the original request.
    first: &'a str,
    status: Option<u16>,
    /// For a prediction, whether the request counts as a stored 2xx or 3xx.
    stored_success: bool,
    method: &'a str,
    /// For a request that matched no route, this is logged only with `log.path`.
    path: Option<String>,
}

/// What the logs read so far have shown.
#[derive(Default)]
struct LogTotals {
    /// Whether any line, counted or not, came from oncegate.
    has_oncegate_lines: bool,
    /// The earliest timestamp of the lines that were counted for a route.
    since: Option<String>,
    /// The latest timestamp of those lines.
    until: Option<String>,
    routes: BTreeMap<RouteInMode, RouteLog>,
    unmatched: UnmatchedPaths,
}

/// A route's mode can change between the lines of a log, and each mode is reported separately.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RouteInMode {
    name: String,
    mode: String,
}

impl LogTotals {
    /// Counts the lines of `file`.
    fn add_file(&mut self, file: &Path) -> io::Result<()> {
        if file.as_os_str() == "-" {
            self.add_log(io::stdin().lock())
        } else {
            self.add_log(BufReader::new(File::open(file)?))
        }
    }

    /// Counts the lines of `log`.
    fn add_log(&mut self, mut log: impl BufRead) -> io::Result<()> {
        let mut buffer = Vec::new();
        loop {
            buffer.clear();
            let length = log
                .by_ref()
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut buffer)?;
            if length == 0 {
                return Ok(());
            }

            let Some(json_start) = buffer.iter().position(|&byte| byte == b'{') else {
                continue;
            };
            let json = &buffer[json_start..];

            // After the first oncegate line, save time by parsing only lines that may be counted.
            if self.has_oncegate_lines && !may_be_counted(json) {
                continue;
            }
            let Ok(line) = serde_json::from_slice::<Line<'_>>(json) else {
                continue;
            };

            self.has_oncegate_lines |= line.target.starts_with(TARGET_PREFIX);
            self.add_line(&line);
        }
    }

    fn add_line(&mut self, line: &Line<'_>) {
        match line.target {
            SHADOW_LOG_TARGET => {
                self.extend_period(line.timestamp);
                let route = self.route_mut(&line.route, Mode::Shadow.as_str());
                route.has_success |= line.stored_success;

                let stats = route.shadow.get_or_insert_default();
                // Unrecognized verdicts, which other oncegate versions may write, are ignored.
                stats.add(LoggedRequest {
                    decision: line.verdict,
                    reason: &line.reason,
                    first_outcome: line.first,
                    status: line.status,
                });
            }
            // This is not counted, because the operation may have executed only once. The API may
            // have refused an attempt, for example with a redirect to a login page.
            SUSPECTED_LOG_TARGET if line.doubtful => {}
            SUSPECTED_LOG_TARGET => {
                self.extend_period(line.timestamp);
                let route = self.route_mut(&line.route, line.mode);
                route.suspected_duplicates += 1;
            }
            KEY_IGNORED_LOG_TARGET => {
                self.extend_period(line.timestamp);
                let route = self.route_mut(&line.route, line.mode);
                route.ignored_key_warnings.add(line.header);
            }
            _ => {
                if line.route == RouteName::DEFAULTS
                    && let Some(path) = &line.path
                {
                    self.unmatched.add(line.method, path);
                }
            }
        }
    }

    /// Makes the period of the report include `time`.
    fn extend_period(&mut self, time: &str) {
        // Fixed-width UTC timestamps sort correctly as strings.
        if self.since.as_deref().is_none_or(|since| time < since) {
            self.since = Some(time.to_owned());
        }
        if self.until.as_deref().is_none_or(|until| time > until) {
            self.until = Some(time.to_owned());
        }
    }

    /// Returns the totals of a route in `mode`, which are created if they do not exist.
    fn route_mut(&mut self, name: &str, mode: &str) -> &mut RouteLog {
        let route = RouteInMode {
            name: name.to_owned(),
            mode: mode.to_owned(),
        };
        self.routes.entry(route).or_default()
    }

    fn into_report(self) -> Report {
        let routes = self
            .routes
            .into_iter()
            .map(|(route, log)| log.into_report(route.name, route.mode))
            .collect();

        let limits = "logs show only shadow results, ignored keys and some suspected duplicates, \
             so there may be other problems, and routes that are not listed may be unverified";
        let remedy = "run `oncegate report` without --log too";

        Report {
            store_id: None,
            since: self.since,
            until: self.until,
            routes,
            notes: vec![Finding::new("coverage", limits).remedy(remedy)],
            unmatched: self.unmatched.busiest(),
        }
    }
}

/// Returns `false` if [`LogTotals::add_line`] would certainly ignore the line, without parsing it.
fn may_be_counted(json: &[u8]) -> bool {
    // Requests that matched no route are logged with the route name `RouteName::DEFAULTS`.
    let markers = [
        SHADOW_LOG_TARGET,
        SUSPECTED_LOG_TARGET,
        KEY_IGNORED_LOG_TARGET,
        RouteName::DEFAULTS,
    ];
    markers
        .iter()
        .any(|marker| memchr::memmem::find(json, marker.as_bytes()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::report::text::render;

    /// A startup line, a line that is not JSON, and four predictions for the route `pay`: an
    /// execution, its replay, a rejection and a request that was not observed. The timestamps are
    /// not in order.
    const LOG: &str = concat!(
        r#"{"timestamp":"2026-12-01T10:00:00.000Z","level":"INFO","target":"oncegate::app","#,
        r#""message":"oncegate starting"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:02.000Z","level":"INFO","target":"oncegate::shadow","#,
        r#""message":"shadow","route":"pay","verdict":"would_execute","reason":"","first":"","#,
        r#""status":201,"stored_success":true,"record_id":"aa"}"#,
        "\n",
        "not JSON oncegate::shadow\n",
        r#"{"timestamp":"2026-12-01T10:00:03.000Z","level":"INFO","target":"oncegate::shadow","#,
        r#""message":"shadow","route":"pay","verdict":"would_replay","reason":"","first":"201","#,
        r#""status":201,"record_id":"aa"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:01.000Z","level":"INFO","target":"oncegate::shadow","#,
        r#""message":"shadow","route":"pay","verdict":"would_reject","reason":"key-reused","#,
        r#""first":"","record_id":"aa"}"#,
        "\n",
        r#"{"timestamp":"2026-12-01T10:00:01.000Z","level":"INFO","target":"oncegate::shadow","#,
        r#""message":"shadow","route":"pay","verdict":"not_observed","reason":"x"}"#,
    );

    fn from_log(log: &str) -> Report {
        let mut totals = LogTotals::default();
        totals.add_log(log.as_bytes()).unwrap();
        assert!(totals.has_oncegate_lines);
        totals.into_report()
    }

    #[test]
    fn log_lines_are_aggregated() {
        let report = from_log(LOG);

        assert_eq!(report.since.as_deref(), Some("2026-12-01T10:00:01.000Z"));
        assert_eq!(report.until.as_deref(), Some("2026-12-01T10:00:03.000Z"));

        let stats = report.routes[0].shadow.as_ref().unwrap();
        assert_eq!(stats.would_execute, 1);
        assert_eq!(stats.would_replay, 1);
        assert_eq!(stats.not_observed, 1);
        assert_eq!(stats.would_reject["key-reused"], 1);
        assert_eq!(stats.duplicates["201 -> 201"], 1);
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
        // One of the four predictions becomes a rejection of a request that has no key.
        let text = render(&from_log(&LOG.replace("key-reused", "key-missing")));

        assert!(
            text.contains("pay (shadow): 3 requests with a key\n"),
            "{text}"
        );
    }

    #[test]
    fn retry_with_a_changed_credential_is_a_duplicate_that_reached_the_api() {
        // The log already has one duplicate, the replay. This turns the rejection into a second.
        let report = from_log(&LOG.replace("key-reused", "caller-changed"));

        let message = &report.routes[0].problems[0].message;
        assert!(message.starts_with("2 requests repeated"), "{report:?}");
    }

    /// Returns the lines of [`LOG`] that contain `text`.
    fn lines_with(text: &str) -> String {
        let lines = LOG.lines().filter(|line| line.contains(text));
        lines.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn only_a_stored_success_makes_a_route_observed() {
        let stored = lines_with("would_execute");
        let report = from_log(&stored);
        assert!(render(&report).contains("[observed] pay (shadow)"));
        assert!(report.check(&[]).is_empty());

        // Each row has a log without a stored success, and a part of the cause that is reported.
        for (log, cause) in [
            (
                stored.replace(r#""stored_success":true"#, r#""stored_success":false"#),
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
}
