//! Requests and settings for `Idempotency-Cancel`.

use crate::{
    client::{Req, Response},
    proxy::ProxyBuilder,
};

/// Identifies callers by `X-User`, which the test client is trusted to set.
pub fn with_verified_callers(builder: ProxyBuilder) -> ProxyBuilder {
    builder
        .set("server", "trusted_proxies = ['127.0.0.0/8']")
        .defaults("scope = ['trusted-header:X-User']")
}

/// Returns a payment of a caller who may cancel it.
pub fn payment(key: &str) -> Req {
    Req::post("/pay").key(key).header("X-User", "alice")
}

pub fn cancel(request: Req) -> Req {
    request.header("Idempotency-Cancel", "true")
}

#[track_caller]
pub fn expect_cancelled(response: &Response) {
    response.assert_problem(410, "cancelled", "cancelled");
    assert!(!response.is_replay());
}
