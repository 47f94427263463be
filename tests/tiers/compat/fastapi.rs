//! FastAPI on uvicorn, where one request can damage the next one on its connection.

use serde_json::{Value, json};

use crate::{
    server::Server,
    support::{
        client::Req,
        http1::Address,
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
    },
    tools,
};

struct Shop {
    proxy: Proxy,
    _server: Server,
    port: ReservedPort,
}

impl Shop {
    fn start(configure: fn(ProxyBuilder) -> ProxyBuilder) -> Self {
        let port = ReservedPort::new();
        let mut python = tools::python();
        python.args(["fastapi/api.py", &port.address.port().to_string()]);
        let builder = ProxyBuilder::new(&format!("http://{}", port.address))
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }");

        let shop = Self {
            _server: Server::start(&mut python, port.address),
            proxy: configure(builder).start(),
            port,
        };

        // A pool starts to reuse connections when it closes its first one.
        shop.proxy.send(&Req::get("/state")).assert_unmarked(200);
        shop.proxy.wait_until("oncegate has no connection", || {
            shop.state()["other_connections"] == 0
        });
        shop
    }

    fn state(&self) -> Value {
        let api = Address::Tcp(self.port.address);
        Req::get("/state").send(&api).json()
    }

    fn assert_alice_pays_once(&self) {
        let payment = Req::pay("k").auth("alice");
        let first = self.proxy.send(&payment);
        let retry = self.proxy.send(&payment);

        assert_eq!(self.state()["payers"], json!(["alice"]));
        assert_eq!(first.assert_executed(201).json()["payer"], "alice");
        assert_eq!(retry.assert_replayed(201).json()["payer"], "alice");
    }

    /// Eve hides a lookup of herself in a body, so that its answer would identify Alice as Eve.
    fn assert_upgrade_hides_no_request(&self) {
        // uvicorn discards the part of the body that it reads together with the head.
        let padding = b"\r\n".repeat(150_000);
        let body = [padding, Req::get("/me").auth("eve").bytes()].concat();
        let attack = Req::post("/upload")
            .header("Connection", "upgrade")
            .header("Upgrade", "x")
            .body(body.clone());

        let response = self.proxy.send(&attack);

        self.assert_alice_pays_once();
        assert_eq!(self.state()["lookups"], json!(["alice", "alice"]));
        assert_eq!(response.assert_unmarked(200).json()["bytes"], body.len());
    }
}

/// uvicorn closes the connection on which the task's request arrived.
#[test]
fn failed_background_task_does_not_affect_another_caller() {
    let shop = Shop::start(|builder| builder);

    let sign_up = Req::new("POST", "/sign-up").auth("bob");
    shop.proxy.send(&sign_up).assert_unmarked(200);

    shop.assert_alice_pays_once();
    assert_eq!(shop.state()["failed_tasks"], 1);
}

#[test]
fn upgrade_hides_no_request() {
    Shop::start(|builder| builder).assert_upgrade_hides_no_request();
}

#[test]
fn upgrade_hides_no_request_on_a_reused_connection() {
    let shop = Shop::start(ProxyBuilder::reuse_connections);
    let port = || shop.proxy.send(&Req::get("/state")).json()["client_port"].take();
    shop.proxy
        .wait_until("connections are reused", || port() == port());

    shop.assert_upgrade_hides_no_request();
}
