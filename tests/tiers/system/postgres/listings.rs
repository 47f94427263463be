//! A listing or a purge takes no statement for each record, unless its response is large.

use super::proxy;
use crate::support::{
    client::Req,
    encryption::{KEY, with_keys},
    keys::{purge, records},
    postgres::PostgresServer,
    upstream::{Script, Upstream, incompressible_bytes},
};

const RECORDS: usize = 40;

/// Stores responses of `length` bytes, and asserts how many statements read them after the scan.
fn expect_reads(length: usize, expected: usize) {
    let postgres = PostgresServer::start_with(&["log_statement = all"]);
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let is_refused = exchange.request.operation().starts_with("k1");
        let status = if is_refused { 400 } else { 201 };
        exchange.respond(status, &[], &incompressible_bytes(length, 1));
    }));
    let builder = proxy(&upstream, &postgres.url()).set("store", "timeout = \"5s\"");
    let proxy = with_keys(builder, &format!("{KEY:?}")).start();
    for key in 0..RECORDS {
        proxy.send(&Req::pay(&format!("k{key:02}")));
    }
    postgres.wait_for(
        "SELECT count(*) FROM oncegate.records WHERE state = 'completed'",
        &RECORDS.to_string(),
    );

    let count_reads = || postgres.log().matches("oncegate.read($1").count();
    let before = count_reads();
    assert_eq!(records(&proxy, &["--status", "400"]).len(), 10);
    assert_eq!(count_reads() - before, expected);

    let before = count_reads();
    let output = purge(&proxy, "--status 400 --all-ages --reason r");
    assert!(output.starts_with("purged 10 of 40 "), "{output}");
    assert_eq!(count_reads() - before, expected);

    let kept = records(&proxy, &[]);
    assert_eq!(kept.len(), 30);
    assert!(kept.iter().all(|record| record["upstream_status"] == 201));
}

#[test]
fn small_records_are_not_read_again() {
    expect_reads(3_000, 0);
}

#[test]
fn records_that_the_scan_cuts_off_are_read_in_groups() {
    expect_reads(10_000, 3);
}

#[test]
fn large_responses_are_loaded_one_by_one() {
    expect_reads(100_000, 3 + RECORDS);
}
