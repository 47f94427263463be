//! Asserts what an attempt and its retry get.

use crate::{client::Req, proxy::Proxy, upstream::Upstream};

/// Sends the same request twice, and asserts both responses and the execution count.
#[track_caller]
pub fn assert_attempt_and_retry(
    proxy: &Proxy,
    upstream: &Upstream,
    key: &str,
    first: Expected,
    retry: Expected,
    executions: usize,
) {
    let request = Req::pay(key);
    proxy
        .send(&request)
        .assert_summary(first.0, first.1, first.2);
    proxy
        .send(&request)
        .assert_summary(retry.0, retry.1, retry.2);
    assert_eq!(
        upstream.executions(key),
        executions,
        "executions under {key}"
    );
}

/// Status code, problem type (empty for an upstream response) and `Idempotency-Status`.
pub type Expected = (u16, &'static str, &'static str);

pub const HELD: Expected = (409, "outcome-unknown", "unknown");

pub const LOST: Expected = (502, "outcome-unknown", "unknown");
