//! Kills the proxy between any two disk writes of the embedded store: while committing a claim or a response, while
//! merging the journal, and during recovery.

use std::time::Duration;

use crate::{
    fixtures::{
        self, EXECUTED, ExpectedResponse, REPLAYED, UNKNOWN, UpstreamBehavior, builder, expect, expect_crash,
        next_expected, retry,
    },
    support::{
        backend::Backend,
        client::{Req, parallel},
        proxy::Proxy,
    },
};

const PARALLEL_CRASHES: usize = 8;

/// Crashes at each successive hit of the failpoint `disk` after the failpoint `commit`. Returns the response to the
/// retry and the number of executions for each crash.
fn crash_at_each(commit: &str, disk: &str) -> Vec<(ExpectedResponse, usize)> {
    let mut results = Vec::new();
    loop {
        let done = results.len();
        let round =
            parallel(PARALLEL_CRASHES, |index| crash_and_retry(&format!("{commit},{disk}:{}", done + index + 1)));
        let survivors = round.iter().filter(|outcome| outcome.is_none()).count();
        results.extend(round.into_iter().map_while(|outcome| outcome));
        if survivors > 0 {
            assert_eq!(
                results.len() + survivors,
                done + PARALLEL_CRASHES,
                "a later failpoint hit was reached although an earlier one was not"
            );
            return results;
        }
        assert!(results.len() < 200, "too many disk operations in one commit");
    }
}

/// Returns `None` if the failpoint was not reached.
fn crash_and_retry(point: &str) -> Option<(ExpectedResponse, usize)> {
    let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
    let request = Req::pay("k1");
    let mut proxy = builder(&Backend::Embedded, &upstream).env("ONCEGATE_CRASH_AT", point).start();
    if let Some(response) = request.begin(proxy.address()).try_response_to("POST") {
        expect(&response, EXECUTED, point);
        assert!(proxy.is_running());
        return None;
    }
    expect_crash(&mut proxy, point);
    proxy.config.environment.clear();
    proxy.restart();
    let response = retry(&proxy, &request);
    let observed = [EXECUTED, REPLAYED, UNKNOWN]
        .into_iter()
        .find(|(status, problem_type, idempotency_status)| {
            response.summary() == (*status, (*problem_type).to_owned(), (*idempotency_status).to_owned())
        })
        .unwrap_or_else(|| panic!("after a crash at {point}: {response:#?}"));
    expect(&retry(&proxy, &request), next_expected(observed), point);
    expect(&proxy.send(&Req::pay("unrelated")), EXECUTED, "another key");
    Some((observed, upstream.executions("k1")))
}

#[test]
fn torn_claim_is_stored_fully_or_not_at_all() {
    let mut results = crash_at_each("before-commit", "journal-write");
    let writes = results.len();
    assert!(writes >= 1, "{results:?}");
    // A crash before the first write leaves no claim.
    assert_eq!(results[0], (EXECUTED, 1));
    results.extend(crash_at_each("before-commit", "journal-sync"));
    assert!(results.len() > writes, "the commit never syncs");
    for outcome in &results {
        // Without the claim, the retry executes. With it, the outcome is unknown even though nothing was sent.
        assert!([(EXECUTED, 1), (UNKNOWN, 0)].contains(outcome), "{results:?}");
    }
}

#[test]
fn torn_completion_is_replayed_or_unknown() {
    let mut results = crash_at_each("before-commit:2", "journal-write");
    let writes = results.len();
    assert!(writes >= 1, "{results:?}");
    assert_eq!(results[0], (UNKNOWN, 1));
    results.extend(crash_at_each("before-commit:2", "journal-sync"));
    assert!(results.len() > writes, "the commit never syncs");
    for outcome in &results {
        assert!([(UNKNOWN, 1), (REPLAYED, 1)].contains(outcome), "{results:?}");
    }
}

/// Shutdown merges the journal into the main file, then marks that file as complete.
#[test]
fn torn_merge_loses_no_records() {
    // Skip the first merge, which stores the config check of a new store.
    for merge in ["before-merge:2", "before-merge:3"] {
        for disk in ["disk-write", "disk-sync"] {
            let mut crashes = 0;
            while crashes_during_shutdown(&format!("{merge},{disk}:{}", crashes + 1)) {
                crashes += 1;
                assert!(crashes < 200, "too many disk operations in one merge");
            }
            assert!(crashes > 0, "nothing is written after {merge}");
        }
    }
    // Here the record is in both the journal and the main file.
    assert!(crashes_during_shutdown("after-merge:2"));
}

/// Shuts down with `point` enabled and checks that the record survives. Returns whether the failpoint was reached.
fn crashes_during_shutdown(point: &str) -> bool {
    let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
    let request = Req::pay("k1");
    let mut proxy = builder(&Backend::Embedded, &upstream).env("ONCEGATE_CRASH_AT", point).start();
    expect(&proxy.send(&request), EXECUTED, point);
    proxy.sigterm();
    let code = proxy.wait_exit(Duration::from_secs(30));
    let crashed = proxy.log_count("failpoint: crashing") > 0;
    assert_eq!(code == 0, !crashed, "{point}");
    proxy.config.environment.clear();
    proxy.restart();
    expect(&retry(&proxy, &request), REPLAYED, point);
    assert_eq!(upstream.executions("k1"), 1);
    crashed
}

/// Recovery marks the interrupted request as unknown. Each restart crashes one write later, until recovery completes.
#[test]
fn torn_recovery_is_restarted() {
    let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
    let request = Req::pay("k1");
    let mut proxy = builder(&Backend::Embedded, &upstream).env("ONCEGATE_CRASH_AT", "response-read").start();
    assert!(request.begin(proxy.address()).try_response_to("POST").is_none());
    expect_crash(&mut proxy, "response-read");
    let mut config = proxy.config.clone();
    let mut crashes = 0;
    let recovered = loop {
        config.environment = vec![("ONCEGATE_CRASH_AT".to_owned(), format!("disk-write:{}", crashes + 1))];
        let mut next = Proxy::spawn(config.clone());
        // Wait until the process either crashes or starts listening.
        while next.log_count("failpoint: crashing") + next.log_count("admin listening") == 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
        if next.log_count("admin listening") > 0 {
            next.find_listeners();
            break next;
        }
        expect_crash(&mut next, "disk-write");
        crashes += 1;
        assert!(crashes < 200, "recovery never completes");
    };
    assert!(crashes >= 2, "{crashes} crashes");
    expect(&recovered.send(&request), UNKNOWN, "after the recovery");
    assert_eq!(upstream.executions("k1"), 1);
}
