//! Single requests that try to stop the process, or to keep one of its workers busy.

use crate::support::{client::Req, jwt::jwt, proxy::Proxy, upstream::Upstream};

/// Returns nested arrays around a string that holds the same again, `layers` times. With its
/// feature `raw_value`, serde_json would parse each string with a new limit on the depth.
fn layered_json(layers: usize) -> String {
    let (open, close) = ("[".repeat(120), "]".repeat(120));

    (0..layers).fold("0".to_owned(), |inner, _| {
        let escaped = inner.replace('\\', r"\u005c").replace('"', r"\u0022");
        format!(r#"{open}{{"$serde_json::private::RawValue":"{escaped}"}}{close}"#)
    })
}

#[test]
fn token_with_layers_of_json_does_not_stop_a_running_payment() {
    let token = jwt(&format!(r#"{{"sub":{}}}"#, layered_json(30)), "");

    for mode in ["enforce", "shadow"] {
        let (upstream, latch) = Upstream::with_latch();
        // A single worker would run on the main thread, which has a larger stack.
        let proxy = Proxy::builder(&upstream)
            .env("TOKIO_WORKER_THREADS", "2")
            .defaults(&format!("mode = '{mode}'"))
            .start();
        let mut running = Req::pay("running").begin(proxy.address());
        latch.wait_for_waiters(1);

        let mut crafted = Req::pay("crafted").auth(&token).begin(proxy.address());
        latch.wait_for_waiters(2);
        latch.open();

        assert_eq!(crafted.response().status, 201, "{mode}");
        assert_eq!(running.response().status, 201, "{mode}");
        assert_eq!(upstream.executions_total(), 2, "{mode}");
    }
}

/// Reading the path once for each method would take longer than the client waits.
#[test]
fn long_path_with_many_overriding_methods_is_answered() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'pay'\npath = '/pay'\nmethods = ['A']\nkey.required = true")
        .start();
    let long_path = format!("/%2F{}", "/a".repeat(15_000));

    let repeated = "A,".repeat(15_000);
    let distinct = (0..7_000).map(|number| format!("{number:X},")).collect();
    for methods in [repeated, distinct] {
        let get = |path| proxy.send(&Req::get(path).header("X-HTTP-Method-Override", &methods));

        get(&long_path).assert_unmarked(201);
        get("/pay").assert_problem(400, "request-invalid", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 2);
}
