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
use crate::{cli::error::CliError, idempotency::shadow::LOG_TARGET};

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
}

/// Returns the combined report for `files`.
pub(super) fn read(files: &[PathBuf]) -> Result<Report, CliError> {
    let mut report = Report::default();
    let mut has_oncegate_lines = false;
    for file in files {
        let result = if file.as_os_str() == "-" {
            add(io::stdin().lock(), &mut report)
        } else {
            File::open(file).and_then(|file| add(BufReader::new(file), &mut report))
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
    Ok(report)
}

/// Adds the shadow events in `log` to `report`. Returns whether any line came from oncegate.
pub(super) fn add(mut log: impl BufRead, report: &mut Report) -> io::Result<bool> {
    let mut line = Vec::new();
    let mut has_oncegate_lines = false;
    loop {
        line.clear();
        if log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(has_oncegate_lines);
        }
        let Some(json) = line.iter().position(|&byte| byte == b'{').map(|start| &line[start..]) else { continue };
        // After the first oncegate line, save time by parsing only lines that contain shadow mode's log target.
        if (!has_oncegate_lines || memchr::memmem::find(json, LOG_TARGET.as_bytes()).is_some())
            && let Ok(parsed) = serde_json::from_slice::<Line<'_>>(json)
        {
            has_oncegate_lines |= parsed.target.starts_with(concat!(env!("CARGO_CRATE_NAME"), "::"));
            if parsed.target == LOG_TARGET {
                count(&parsed, report);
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
