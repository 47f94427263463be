//! Servers that take an unread body for the next request. Eve hides a lookup of herself in a body,
//! so that its answer would identify the next payer as Eve.

use std::{net::SocketAddr, process::Command, thread, time::Duration};

use serde_json::json;

use crate::{
    server::Server,
    support::{
        client::{Client, Req},
        example_api::start_example_api,
        http1::Address,
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
    },
    tools,
};

const API: &str = "unread_body/api.py";

fn with_hidden_lookup(method: &str, target: &str) -> Req {
    Req::new(method, target).body(Req::get("/me").auth("eve").bytes())
}

/// uWSGI discards the part of a body that arrives together with the head.
fn send_with_late_body(proxy: &Proxy, request: &Req) {
    let head = request.head_bytes();
    let mut client = proxy.send_raw(&head);

    thread::sleep(Duration::from_millis(40));
    client.send(&request.bytes()[head.len()..]);
    client.response();
}

fn assert_attack_fails(command: fn(SocketAddr) -> Command, attack: &Req) {
    let port = ReservedPort::new();
    let _server = Server::start(&mut command(port.address), port.address);
    let proxy = ProxyBuilder::new(&format!("http://{}", port.address))
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
        .reuse_connections()
        .start();

    let connection = || {
        proxy
            .send(&Req::get("/connection"))
            .assert_unmarked(200)
            .json()
    };
    proxy.wait_until("connections are reused", || connection() == connection());

    let pay = |user| proxy.send(&Req::pay("k").auth(user));
    send_with_late_body(&proxy, attack);
    let [first, retry, eves] = ["alice", "alice", "eve"].map(pay);

    let payers = Req::get("/payers").send(&Address::Tcp(port.address));
    assert_eq!(payers.json(), json!(["alice", "eve"]));
    assert_eq!(first.assert_executed(201).json()["payer"], "alice");
    assert_eq!(retry.assert_replayed(201).json()["payer"], "alice");
    assert_eq!(eves.assert_executed(201).json()["payer"], "eve");
}

fn uwsgi(address: SocketAddr) -> Command {
    let mut uwsgi = tools::command("uwsgi_python3");
    uwsgi.args(["--http11-socket", &address.to_string()]);
    uwsgi.args(["--wsgi-file", API]);
    uwsgi.args(["--master", "--threads=4", "--die-on-term"]);
    uwsgi
}

fn http_server(address: SocketAddr) -> Command {
    let mut python = tools::python();
    python.args([API, &address.port().to_string()]);
    python
}

#[test]
fn chunked_body_on_uwsgi() {
    assert_attack_fails(uwsgi, &with_hidden_lookup("POST", "/me").chunked());
}

#[test]
fn body_of_a_get_on_http_server() {
    assert_attack_fails(http_server, &with_hidden_lookup("GET", "/me"));
}

#[test]
fn body_of_a_refused_post_on_http_server() {
    assert_attack_fails(http_server, &with_hidden_lookup("POST", "/missing"));
}

#[test]
fn example_api_reads_every_body_or_closes_the_connection() {
    let (_api, url) = start_example_api();
    let address = Address::Tcp(url.trim_start_matches("http://").parse().unwrap());

    for method in ["GET", "OPTIONS", "POST"] {
        let request = with_hidden_lookup(method, "/health");
        let mut client = Client::connect(&address);

        client.expect_usable(&request);
        let next = client.expect_usable(&Req::get("/me").auth("bob"));
        assert_eq!(next.json(), json!({ "id": 2 }), "{method}");

        client.send(&request.chunked().bytes());
        assert_eq!(client.response().status, 411, "{method}");
        client.expect_closed();
    }
}
