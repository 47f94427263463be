//! Settings that several tests need.

use crate::proxy::ProxyBuilder;

pub fn with_window(builder: ProxyBuilder, window: &str) -> ProxyBuilder {
    let key = format!(
        "key = {{ sources = ['header:Idempotency-Key', 'request-hash'], window = '{window}' }}"
    );
    builder.route(&format!(
        "name = 'all'\npath = '/{{*rest}}'\nmethods = ['POST']\n{key}"
    ))
}

/// `wait_timeout` exceeds the test client's timeout, so a waiter that is not woken fails the test.
pub fn with_wait(builder: ProxyBuilder) -> ProxyBuilder {
    builder
        .defaults("in_flight = \"wait\"")
        .defaults("wait_timeout = \"1m\"")
}

pub fn short_lease(builder: ProxyBuilder) -> ProxyBuilder {
    builder
        .defaults("lease = \"2s\"")
        .set("store", "timeout = \"500ms\"")
}
