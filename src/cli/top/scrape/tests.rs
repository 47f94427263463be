//! Tests for metrics parsing and the `top` table.

use std::time::Duration;

use super::*;
use crate::cli::top::table;

const TEXT: &str = r#"# HELP oncegate_requests_total Requests
# TYPE oncegate_requests_total counter
oncegate_requests_total{route="pay",mode="enforce",outcome="executed"} 10
oncegate_requests_total{route="pay",mode="enforce",outcome="replayed"} 4
oncegate_requests_total{route="a\"}b\\c",mode="enforce",outcome="executed"} 1
oncegate_store_up{backend="redis"} 1
oncegate_store_claims_suspended{reason="data_loss"} 1
oncegate_store_claims_suspended{reason="full"} 0
oncegate_overhead_seconds_bucket{le="0.001",route="pay",outcome="executed"} 5
oncegate_overhead_seconds_bucket{le="0.002",route="pay",outcome="executed"} 9
oncegate_overhead_seconds_bucket{le="+Inf",route="pay",outcome="executed"} 10
oncegate_overhead_seconds_bucket{le="0.001",route="pay",outcome="replayed"} 0
oncegate_overhead_seconds_bucket{le="0.002",route="pay",outcome="replayed"} 0
oncegate_overhead_seconds_bucket{le="+Inf",route="pay",outcome="replayed"} 0
process_start_time_seconds 1.5e9 1700000000
not a sample
broken{label="x
"#;

#[test]
fn samples_are_selected_by_name_and_escaped_labels() {
    let scrape = Scrape::parse(TEXT);
    assert_eq!(scrape.sum("oncegate_requests_total", &[("route", "pay")]), 14.0);
    assert_eq!(scrape.sum("oncegate_requests_total", &[("route", "pay"), ("outcome", "replayed")]), 4.0);
    assert_eq!(scrape.label_values("oncegate_requests_total", "route"), BTreeSet::from(["pay", "a\"}b\\c"]));
    assert_eq!(scrape.sum("process_start_time_seconds", &[]), 1.5e9);
}

#[test]
fn quantiles_are_interpolated_within_their_bucket() {
    let scrape = Scrape::parse(TEXT);
    let quantile = |before, rank| scrape.quantile(before, "oncegate_overhead_seconds", &[("route", "pay")], rank);
    assert_eq!(quantile(None, 0.5), Some(0.001));
    assert!((quantile(None, 0.7).unwrap_or_default() - 0.0015).abs() < 1e-9);
    // A quantile in the +Inf bucket is reported as the largest finite bound.
    assert_eq!(quantile(None, 0.99), Some(0.002));
    assert_eq!(quantile(Some(&scrape), 0.5), None, "no observations since the previous scrape");
    assert_eq!(scrape.quantile(None, "oncegate_overhead_seconds", &[("route", "none")], 0.5), None);
}

#[test]
fn rates_use_difference_between_scrapes() {
    let before = Scrape::parse("oncegate_requests_total{route=\"pay\",mode=\"enforce\",outcome=\"executed\"} 4\n");
    let table = table::render("host:1", Some((&before, Duration::from_secs(2))), &Scrape::parse(TEXT));
    let row: Vec<&str> =
        table.lines().find(|line| line.starts_with("pay")).unwrap_or_default().split_whitespace().collect();
    assert_eq!(row[..4], ["pay", "5.0", "3.0", "2.0"], "{table}");
    assert!(table.contains("NEW KEYS SUSPENDED: data_loss"), "{table}");
    let row = table::render("host:1", None, &Scrape::parse(TEXT));
    let row: Vec<&str> =
        row.lines().find(|line| line.starts_with("pay")).unwrap_or_default().split_whitespace().collect();
    assert_eq!(row[..4], ["pay", "14", "10", "4"]);
}
