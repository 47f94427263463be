//! `Retry-After` while the first request is still running.

use crate::support::{client::Req, proxy::Proxy, scripts::blocking_upstream};

#[test]
fn delay_fits_the_window_only_on_a_route_that_reads_no_key() {
    let (upstream, latch) = blocking_upstream();
    let route = |name: &str, sources: &str| {
        let key = format!("key = {{ sources = [{sources}], window = '2s' }}");
        format!("name = '{name}'\npath = '/{name}'\n{key}")
    };
    let proxy = Proxy::builder(&upstream)
        .defaults("response_timeout = '2100ms'")
        .route(&route("hash", "'request-hash'"))
        .route(&route("both", "'header:Idempotency-Key', 'request-hash'"))
        .start();

    // Returns the delays of the request's own 504, and of its retry's 409.
    let delays = |path: &str| {
        let request = Req::post(path).auth("alice");
        let timeout = proxy.send(&request);
        timeout.assert_problem(504, "outcome-unknown", "in-progress");
        let conflict = proxy.send(&request);
        conflict.assert_problem(409, "in-progress", "in-progress");

        [timeout, conflict].map(|response| {
            let seconds = response.header("retry-after").unwrap();
            seconds.parse::<u64>().unwrap()
        })
    };

    assert_eq!(delays("/hash"), [1, 1]);

    let [after_timeout, after_conflict] = delays("/both");
    assert_eq!(after_timeout, 2);
    assert!(after_conflict >= 2, "{after_conflict}");

    latch.open();
    assert_eq!(upstream.executions_total(), 2);
}
