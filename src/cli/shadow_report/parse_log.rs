//! Builds a shadow report from JSON logs.
//!
//! Ignores unrelated and truncated lines, and prefixes added by `docker compose logs` or `journalctl`.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::PathBuf,
};

use serde::Deserialize;

use super::Report;
use crate::{
    cli::error::CliError,
    idempotency::{RouteName, shadow::LOG_TARGET, unmatched_paths::UnmatchedPaths},
};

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
    first: &'a str,
    status: Option<u16>,
    method: &'a str,
    /// For a request that matched no route, this is logged only with `log.path`.
    path: Option<String>,
}

/// Returns the combined report for `files`.
pub(super) fn read(files: &[PathBuf]) -> Result<Report, CliError> {
    let (mut report, mut unmatched) = (Report::default(), UnmatchedPaths::default());
    let mut has_oncegate_lines = false;
    for file in files {
        let result = if file.as_os_str() == "-" {
            add(io::stdin().lock(), &mut report, &mut unmatched)
        } else {
            File::open(file).and_then(|file| add(BufReader::new(file), &mut report, &mut unmatched))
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

/// Adds the shadow events in `log` to `report`, and its unmatched requests to `unmatched`. Returns
/// whether any line came from oncegate.
pub(super) fn add(mut log: impl BufRead, report: &mut Report, unmatched: &mut UnmatchedPaths) -> io::Result<bool> {
    let mut line = Vec::new();
    let mut has_oncegate_lines = false;
    loop {
        line.clear();
        if log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(has_oncegate_lines);
        }
        let Some(json) = line.iter().position(|&byte| byte == b'{').map(|start| &line[start..]) else { continue };
        // After the first oncegate line, save time by parsing only lines that may be counted.
        let contains = |text: &str| memchr::memmem::find(json, text.as_bytes()).is_some();
        if (!has_oncegate_lines || contains(LOG_TARGET) || contains(RouteName::DEFAULTS))
            && let Ok(parsed) = serde_json::from_slice::<Line<'_>>(json)
        {
            has_oncegate_lines |= parsed.target.starts_with(concat!(env!("CARGO_CRATE_NAME"), "::"));
            if parsed.target == LOG_TARGET {
                count(&parsed, report);
            } else if let (Some(path), RouteName::DEFAULTS) = (&parsed.path, &*parsed.route) {
                unmatched.add(parsed.method, path);
            }
        }
    }
}

fn count(line: &Line<'_>, report: &mut Report) {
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
