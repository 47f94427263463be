//! Tests for the `/metrics` output.

use std::time::Duration;

use strum::VariantArray;

use super::*;

fn scrape(metrics: &Metrics) -> String {
    metrics.encode(None).1
}

#[track_caller]
fn assert_has(text: &str, line: &str) {
    assert!(text.lines().any(|actual| actual == line), "no line {line} in:\n{text}");
}

#[test]
fn route_series_start_at_zero() {
    let metrics = Metrics::new();
    let _series = metrics.route(&"pay".into(), Mode::Enforce);
    let text = scrape(&metrics);
    for outcome in Outcome::VARIANTS {
        let label: &str = outcome.into();
        assert_has(&text, &format!("oncegate_requests_total{{route=\"pay\",mode=\"enforce\",outcome=\"{label}\"}} 0"));
    }
    assert_has(&text, "oncegate_duplicates_prevented_total{route=\"pay\"} 0");
    assert_has(&text, "oncegate_unknown_outcomes_total{route=\"pay\",reason=\"response_lost\"} 0");
    assert_has(&text, "oncegate_executions_in_flight{route=\"pay\"} 0");
}

#[test]
fn same_route_shares_counters() {
    let metrics = Metrics::new();
    metrics.route(&"pay".into(), Mode::Enforce).record_outcome(Outcome::Replayed, Duration::from_micros(70));
    metrics.route(&"pay".into(), Mode::Enforce).record_outcome(Outcome::Waited, Duration::from_micros(70));
    assert_has(&scrape(&metrics), "oncegate_duplicates_prevented_total{route=\"pay\"} 2");
}

#[test]
fn histogram_buckets_are_inclusive_and_cumulative() {
    let metrics = Metrics::new();
    let series = metrics.route(&"pay".into(), Mode::Enforce);
    for elapsed in [Duration::from_micros(50), Duration::from_micros(51), Duration::from_secs(2)] {
        series.record_outcome(Outcome::Executed, elapsed);
    }
    let text = scrape(&metrics);
    let bucket =
        |le: &str| format!("oncegate_overhead_seconds_bucket{{route=\"pay\",outcome=\"executed\",le=\"{le}\"}}");
    assert_has(&text, &format!("{} 1", bucket("5e-05")));
    assert_has(&text, &format!("{} 2", bucket("0.0001")));
    assert_has(&text, &format!("{} 2", bucket("1")));
    assert_has(&text, &format!("{} 3", bucket("+Inf")));
    assert_has(&text, "oncegate_overhead_seconds_count{route=\"pay\",outcome=\"executed\"} 3");
    assert_has(&text, "oncegate_overhead_seconds_sum{route=\"pay\",outcome=\"executed\"} 2.000101");
}

#[test]
fn in_flight_gauge_decrements_on_drop() {
    let metrics = Metrics::new();
    let series = metrics.route(&"pay".into(), Mode::Enforce);
    let running = [series.track_execution(), series.track_execution()];
    assert_has(&scrape(&metrics), "oncegate_executions_in_flight{route=\"pay\"} 2");
    drop(running);
    assert_has(&scrape(&metrics), "oncegate_executions_in_flight{route=\"pay\"} 0");
}

#[test]
fn route_label_is_escaped() {
    let metrics = Metrics::new();
    let _series = metrics.route(&"a\"} 1\nb\\".into(), Mode::Enforce);
    assert_has(&scrape(&metrics), "oncegate_waiters{route=\"a\\\"} 1\\nb\\\\\"} 0");
}

#[test]
fn unconfigured_route_creates_no_series() {
    let metrics = Metrics::new();
    metrics.record_operator_resolution(Some("removed-route"));
    let text = scrape(&metrics);
    assert!(!text.contains("removed-route"), "{text}");
    assert_has(&text, "oncegate_unknown_resolved_total{route=\"_none\",by=\"operator\"} 1");
}

#[test]
fn accept_header_selects_openmetrics() {
    let metrics = Metrics::new();
    let (kind, text) = metrics.encode(Some("application/openmetrics-text;version=1.0.0,text/plain;q=0.5"));
    assert!(kind.starts_with("application/openmetrics-text"), "{kind}");
    assert!(text.ends_with("# EOF\n"), "{text}");
    let (kind, text) = metrics.encode(Some("*/*"));
    assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
    assert!(!text.contains("# EOF"), "{text}");
}

#[test]
fn build_and_process_metrics_are_exported() {
    let text = scrape(&Metrics::new());
    assert!(text.contains(concat!("oncegate_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"")), "{text}");
    for name in ["process_resident_memory_bytes", "process_open_fds", "process_start_time_seconds"] {
        assert!(text.lines().any(|line| line.starts_with(&format!("{name} "))), "no {name} in:\n{text}");
    }
    assert_has(&text, "oncegate_config_last_reload_successful 1");
}
