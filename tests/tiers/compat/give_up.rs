//! Runs the client and the configuration in `docs/examples/saga/` behind nginx.

use std::fs;

use serde_json::json;
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::{
    clients::Client,
    reverse_proxies::socket_location,
    server::Server,
    support::{
        client::Req,
        fault_relay::FaultRelay,
        http1::Address,
        port::ReservedPort,
        proxy::{ADMIN_TOKEN, Proxy},
        repo::read_repo_file,
        sync::Latch,
        upstream::{Script, Upstream, incompressible_bytes},
    },
    tools,
};

const BODY: &str = r#"{"order_id":17}"#;

/// Calls the example's function, and prints the action and the status of the response.
const CALL: &str = r#"
call = json.loads(input())
connection = http.client.HTTPConnection(call["address"], timeout=30)
headers = {"Host": "api.test", "Authorization": "Bearer refreshed", "Idempotency-Key": call["key"]}
headers["Accept"] = call["accept"]
if call["path"].endswith("/key-in-bytes"):
    headers["Idempotency-Key"] = call["key"].encode()
deadline = time.time() + call["seconds"]
action, response = give_up(
    connection, call["method"], call["path"], headers, call["body"], deadline
)
print(action, response.status)
"#;

/// A step of a saga. Its path selects what the API does.
#[derive(Clone, Copy, Debug)]
struct Step {
    method: &'static str,
    path: &'static str,
}

impl Step {
    fn key(self) -> String {
        let hash = Sha256::digest(format!("{} {}", self.method, self.path));
        Uuid::from_slice(&hash[..16]).unwrap().to_string()
    }

    fn request(self) -> Req {
        Req::new(self.method, self.path)
            .auth("a")
            .key(&self.key())
            .body(BODY)
    }
}

/// A relay that can lose responses, nginx, oncegate and the API, in that order.
struct Deployment {
    relay: FaultRelay,
    _nginx: Server,
    _nginx_port: ReservedPort,
    proxy: Proxy,
    api: Upstream,
    /// Holds the responses to `/payments/slow`.
    latch: Latch,
    /// The `Accept` of each cancellation.
    accept: &'static str,
}

impl Deployment {
    fn start(conflict_status: u16) -> Self {
        let latch = Latch::new();
        let api = start_api(latch.clone());

        let file = read_repo_file("docs/examples/saga/oncegate.toml");
        let builder = Proxy::builder(&api).route(file.split_once("[[route]]").unwrap().1);
        let dir = builder.dir().display().to_string();
        let proxy = builder
            .store("file:records.db")
            .set("server", &format!("listen = 'unix:{dir}/oncegate.sock'"))
            .defaults("max_response_body = '1KiB'")
            .defaults(&format!("conflict_status = {conflict_status}"))
            .start();

        let port = ReservedPort::new();
        let location = socket_location(dir.as_ref());
        let site = format!(
            "log_format keys '$http_idempotency_key $status';
            server {{
                listen {};
                access_log access.log keys;
                {location}
                location /payments/allowed-headers {{
                    proxy_pass http://unix:{dir}/oncegate.sock;
                    proxy_pass_request_headers off;
                    proxy_set_header Host $http_host;
                    proxy_set_header Authorization $http_authorization;
                    proxy_set_header Idempotency-Key $http_idempotency_key;
                }}
                location /around {{ proxy_pass {}; }}
            }}",
            port.address,
            api.url()
        );

        Self {
            relay: FaultRelay::start(Address::Tcp(port.address)),
            _nginx: Server::start(&mut tools::nginx(proxy.config.dir(), &site), port.address),
            _nginx_port: port,
            proxy,
            api,
            latch,
            accept: "*/*",
        }
    }

    fn front(&self) -> Address {
        Address::Tcp(self.relay.address())
    }

    /// Gives up with a deadline that no test waits for, so a needless repetition fails the test.
    fn give_up(&self, step: Step) -> Client {
        self.give_up_within(step, 3_600)
    }

    fn give_up_within(&self, step: Step, seconds: u32) -> Client {
        let program = read_repo_file("docs/examples/saga/give_up.py") + CALL;
        let client = Client::spawn(tools::python().args(["-c", &program]));
        client.begin(&json!({
            "address": self.relay.address().to_string(),
            "method": step.method,
            "path": step.path,
            "key": step.key(),
            "body": BODY,
            "accept": self.accept,
            "seconds": seconds,
        }));
        client
    }

    /// Waits until nginx has answered a cancellation of `step` with `status`.
    fn wait_for_answer(&self, step: Step, status: u16) {
        let log = self.proxy.config.dir().join("access.log");
        let line = format!("{};cancel {status}", step.key());
        self.proxy
            .wait_until(&line, || fs::read_to_string(&log).unwrap().contains(&line));
    }

    fn resolve_as_executed(&self, step: Step) {
        let retry = step.request().send(&self.front()).json();
        let path = format!("/records/{}/resolve", retry["record_id"].as_str().unwrap());
        let response = Req::post(&path)
            .auth(ADMIN_TOKEN)
            .body(r#"{"executed": true, "status": 200, "reason": "found"}"#)
            .send(self.proxy.admin());
        assert_eq!(response.status, 200, "{response:?}");
    }
}

fn start_api(latch: Latch) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/me" {
            return exchange.respond(200, &[], br#"{"id":7}"#);
        }

        exchange.execute();
        match exchange.request.target.as_str() {
            "/payments/declined" => exchange.respond(402, &[], br#"{"error":"declined"}"#),
            "/payments/gone" => exchange.respond(410, &[], b"gone"),
            "/payments/failed" => exchange.respond(500, &[], b"error"),
            "/payments/large" => exchange.respond(201, &[], &incompressible_bytes(2_000, 1)),
            "/payments/lost" => exchange.close(),
            "/payments/slow" => {
                latch.wait();
                exchange.respond(201, &[], b"paid");
            }
            _ => exchange.respond(201, &[], b"paid"),
        }
    }))
}

fn post(path: &'static str) -> Step {
    Step {
        method: "POST",
        path,
    }
}

#[test]
fn every_step_gets_its_result_or_a_true_cancelled_while_oncegate_restarts() {
    let mut deployment = Deployment::start(409);
    let front = deployment.front();
    let steps = |path| ["POST", "PUT", "PATCH"].map(|method| Step { method, path });
    let [paid, running, delayed] = ["/payments", "/payments/slow", "/payments/delayed"].map(steps);

    for step in paid {
        deployment.relay.lose_reply_to(step.key().as_bytes());
        step.request().begin(&front).expect_closed();
    }
    let _connections = running.map(|step| step.request().begin(&front));
    deployment.latch.wait_for_waiters(running.len());
    deployment.proxy.kill_9();
    deployment.latch.open();

    let mut rollbacks = Vec::new();
    for (steps, result, executions) in [
        (paid, "compensate 201", 1),
        (running, "compensate 200", 1),
        (delayed, "cancelled 410", 0),
    ] {
        rollbacks.extend(steps.map(|step| (step, deployment.give_up(step), result, executions)));
    }
    for (step, ..) in &rollbacks {
        deployment.wait_for_answer(*step, 502);
    }

    deployment.proxy.restart();
    for step in running {
        deployment.resolve_as_executed(step);
    }

    for (step, client, result, executions) in rollbacks {
        assert_eq!(client.result(), result, "{step:?}");
        step.request().send(&front);
        assert_eq!(
            deployment.api.executions(&step.key()),
            executions,
            "{step:?}"
        );
    }
}

#[test]
fn settled_operation_is_decided_at_once_with_either_conflict_status_and_format() {
    for (conflict, accept) in [(409, "*/*"), (504, "*/*"), (409, "text/xml")] {
        let deployment = Deployment {
            accept,
            ..Deployment::start(conflict)
        };

        for (path, header, action, status) in [
            ("/payments/large", "X-Note", "compensate", conflict),
            ("/payments/key-in-bytes", "X-Note", "compensate", 201),
            ("/payments/declined", "X-Note", "escalate", 402),
            ("/payments/gone", "X-Note", "escalate", 410),
            ("/payments/failed", "X-Note", "escalate", 500),
            ("/payments/tenant", "X-Tenant-Id", "escalate", conflict),
            ("/cannot-cancel", "X-Note", "escalate", 400),
        ] {
            let step = post(path);
            step.request().header(header, "a").send(&deployment.front());

            let result = deployment.give_up(step).result();
            assert_eq!(result, format!("{action} {status}"), "{path}");
            assert_eq!(deployment.api.executions(&step.key()), 1, "{path}");
        }
    }
}

#[test]
fn cancellation_that_went_around_oncegate_is_not_repeated() {
    let deployment = Deployment::start(409);

    assert_eq!(deployment.give_up(post("/around")).result(), "escalate 201");
    assert_eq!(deployment.api.executions_total(), 1);
}

#[test]
fn cancellation_does_not_pay_if_nginx_passes_only_allowed_headers() {
    let deployment = Deployment::start(409);
    let step = post("/payments/allowed-headers");

    assert_eq!(deployment.give_up(step).result(), "escalate 400");
    assert_eq!(deployment.api.executions_total(), 0);

    step.request()
        .send(&deployment.front())
        .assert_executed(201);
}

#[test]
fn cancellation_is_repeated_until_it_is_settled_or_the_deadline_has_passed() {
    let deployment = Deployment::start(504);
    let [slow, lost, delayed] = ["/payments/slow", "/payments/lost", "/payments"].map(post);

    deployment.api.stop();
    let client = deployment.give_up(delayed);
    deployment.wait_for_answer(delayed, 503);
    deployment.api.restart();
    assert_eq!(client.result(), "cancelled 410");

    let _connection = slow.request().begin(&deployment.front());
    deployment.latch.wait_for_waiters(1);
    let client = deployment.give_up(slow);
    deployment.wait_for_answer(slow, 504);
    deployment.latch.open();
    assert_eq!(client.result(), "compensate 201");

    lost.request().send(&deployment.front());
    let client = deployment.give_up(lost);
    deployment.wait_for_answer(lost, 504);
    assert_eq!(deployment.give_up_within(lost, 0).result(), "escalate 504");
    deployment.resolve_as_executed(lost);
    assert_eq!(client.result(), "compensate 200");

    deployment.relay.lose_reply_to(delayed.key().as_bytes());
    assert_eq!(deployment.give_up(delayed).result(), "cancelled 410");
    assert_eq!(deployment.relay.lost_replies(), 1);
    assert_eq!(deployment.api.executions_total(), 2);
}
