//! Tests for building and rendering the shadow report.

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
    parse_log::add(LOG.as_bytes(), &mut report, &mut Default::default()).unwrap();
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
        assert!(parse_log::add(log.as_bytes(), &mut report, &mut Default::default()).unwrap());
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
    assert_eq!(format::render(&from_log()), expected);
}

#[test]
fn heading_mentions_missing_required_keys() {
    let mut report = from_log();
    let stats = report.routes.get_mut("pay").unwrap();
    stats.would_reject.insert("key-missing".to_owned(), 1);
    let text = format::render(&report);
    assert!(text.contains("pay: 4 requests with a key or missing a required key\n"), "{text}");
}

#[test]
fn empty_report_explains_missing_results() {
    assert!(format::render(&Report::default()).contains("No results"));
}
