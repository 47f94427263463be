//! Runs the client and the configuration of `docs/guides/give-up.md`, as they are printed there.

use std::process::{Child, Command, Stdio};

use crate::support::{
    client::Req,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    repo::code_blocks,
    sync::Latch,
    upstream::{Script, Upstream, incompressible_bytes},
};

const GUIDE: &str = "docs/guides/give-up.md";

/// Calls the guide's function with the port and key in its arguments.
const CALL: &str = r#"
import sys
connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=30)
headers = {"Host": "api.test", "Authorization": "Bearer refreshed", "Idempotency-Key": sys.argv[2]}
print(give_up(connection, "/payments", headers, b"pay"), end="")
"#;

/// Starts an API on which the key selects the outcome. The key `slow` waits for the latch.
fn start_api(latch: &Latch) -> Upstream {
    let latch = latch.clone();
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/me" {
            return exchange.respond(200, &[], br#"{"id":7}"#);
        }

        exchange.execute();
        match exchange.request.operation().as_str() {
            "failed" => exchange.respond(500, &[], b"error"),
            "gone" => exchange.respond(410, &[], b"gone"),
            "large" => exchange.respond(201, &[], &incompressible_bytes(2_000, 1)),
            "slow" => {
                latch.wait();
                exchange.respond(201, &[], b"paid");
            }
            _ => exchange.respond(201, &[], b"paid"),
        }
    }))
}

fn with_route_of_the_guide(upstream: &Upstream) -> ProxyBuilder {
    let config = &code_blocks(GUIDE, "toml")[0];
    let (_, route) = config.split_once("[[route]]").unwrap();
    Proxy::builder(upstream).route(route)
}

fn payment(key: &str) -> Req {
    Req::new("POST", "/payments").auth("a").key(key).body("pay")
}

fn start_client(proxy: &Proxy, key: &str) -> Child {
    let program = code_blocks(GUIDE, "python").concat() + CALL;
    Command::new("python3")
        .args(["-c", &program, &proxy.port().to_string(), key])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

fn result_of(client: Child) -> String {
    let output = client.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn client_reports_cancelled_only_if_nothing_ran() {
    let upstream = start_api(&Latch::new());
    let proxy = with_route_of_the_guide(&upstream)
        .defaults("max_response_body = '1KiB'")
        .start();

    assert_eq!(result_of(start_client(&proxy, "delayed")), "cancelled");
    proxy
        .send(&payment("delayed"))
        .expect(410, "cancelled", "cancelled");
    assert_eq!(upstream.executions("delayed"), 0);

    for (key, expected) in [
        ("paid", "compensate"),
        ("large", "compensate"),
        ("failed", "escalate"),
        ("gone", "escalate"),
    ] {
        assert_eq!(proxy.send(&payment(key)).idempotency_status(), "executed");
        assert_eq!(result_of(start_client(&proxy, key)), expected, "{key}");
        assert_eq!(upstream.executions(key), 1);
    }
    let retry = proxy.send(&payment("large"));
    retry.expect(409, "response-not-stored", "executed");
}

#[test]
fn client_repeats_the_cancellation_until_the_operation_ends() {
    let latch = Latch::new();
    let upstream = start_api(&latch);
    let proxy = with_route_of_the_guide(&upstream).start();
    let _first = payment("slow").begin(proxy.address());
    latch.wait_for_waiters(1);

    let client = start_client(&proxy, "slow");
    proxy.wait_until("the cancellation gets in-progress", || {
        let requests = Scrape::fetch(&proxy).requests("create-payment");
        requests.contains_key("conflict")
    });
    latch.open();

    assert_eq!(result_of(client), "compensate");
    assert_eq!(upstream.executions("slow"), 1);
}

#[test]
fn client_escalates_if_the_route_cannot_cancel() {
    let upstream = start_api(&Latch::new());
    let proxy = Proxy::builder(&upstream).start();

    assert_eq!(result_of(start_client(&proxy, "k1")), "escalate");
    assert_eq!(upstream.executions_total(), 0);
}
