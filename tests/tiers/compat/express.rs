//! Adding oncegate to a deployment of Express and nginx must not change how they behave.

use crate::{
    reverse_proxies::ReverseProxy,
    server::Server,
    support::{
        client::Req, http1::Address, port::ReservedPort, proxy::ProxyBuilder, repo::read_repo_file,
    },
    tools,
};

fn start_express(port: &ReservedPort) -> Server {
    let mut node = tools::node("express/server.js");
    Server::start(node.arg(port.address.port().to_string()), port.address)
}

#[test]
fn each_client_keeps_its_own_rate_limit() {
    for mode in ["shadow", "enforce"] {
        let port = ReservedPort::new();
        let _express = start_express(&port);
        let proxy = ProxyBuilder::new(&format!("http://{}", port.address))
            .set("server", "trusted_proxies = ['127.0.0.1/32']")
            .defaults(&format!("mode = '{mode}'"))
            .start();
        let balancer = ReverseProxy::nginx_location(&format!(
            "location / {{
                proxy_pass http://{};
                proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            }}",
            proxy.address().tcp()
        ));

        for (number, client, expected) in [
            (1, "127.0.0.2", "127.0.0.2"),
            (2, "127.0.0.3", "127.0.0.3"),
            (3, "127.0.0.2", "limited"),
        ] {
            // Each request also claims a new address, which must not get it a new limit.
            let mut curl = tools::command("curl");
            curl.args(["-q", "-sS", "--interface", client, "-u", "a:a", "-d", ""])
                .args(["-H", &format!("Idempotency-Key: {number}")])
                .args(["-H", &format!("X-Forwarded-For: 192.0.2.{number}")])
                .arg(format!("http://{}/limited", balancer.port.address));

            assert_eq!(tools::stdout(&mut curl), expected, "{mode}");
        }
    }
}

#[test]
fn nginx_behind_oncegate_still_compresses() {
    let port = ReservedPort::new();
    let _express = start_express(&port);
    let nginx = ReverseProxy::nginx_location(&format!(
        "location / {{ gzip on; proxy_pass http://{}; }}",
        port.address
    ));
    let proxy = nginx.oncegate().start();

    for request in [Req::get("/page"), Req::post("/page").auth("a").key("k")] {
        let request = request.header("Accept-Encoding", "gzip");
        let direct = request.send(&Address::Tcp(nginx.port.address));
        let proxied = proxy.send(&request);

        assert_eq!(proxied.header("Content-Encoding"), Some("gzip"));
        assert_eq!(proxied.body, direct.body);
    }
}

/// Applies the guide's recipe for Stripe.
fn stripe_recipe(builder: ProxyBuilder) -> ProxyBuilder {
    let file = read_repo_file("docs/examples/webhooks.toml");
    let health_uri = file.lines().find(|line| line.starts_with("health_uri"));
    builder
        .set("upstream", health_uri.unwrap())
        .route(file.split("[[route]]").nth(1).unwrap())
}

#[test]
fn webhook_is_held_if_its_handler_books_and_drops_the_connection_to_nginx() {
    let port = ReservedPort::new();
    let _express = start_express(&port);
    let nginx = ReverseProxy::nginx(&[format!("http://{}", port.address)]);
    let proxy = stripe_recipe(nginx.oncegate()).start();

    let event = Req::post("/webhooks/stripe").body(r#"{"id": "evt_drop"}"#);
    proxy.send(&event).assert_marked(502, "unknown");
    proxy
        .send(&event)
        .assert_problem(409, "outcome-unknown", "unknown");

    assert_eq!(proxy.send(&Req::get("/bookings")).text(), "1");
}

#[test]
fn webhook_is_not_held_while_its_handler_restarts_behind_a_stock_nginx() {
    let port = ReservedPort::new();
    let location = format!("location / {{ proxy_pass http://{}; }}", port.address);
    let nginx = ReverseProxy::nginx_location(&location);
    let proxy = stripe_recipe(nginx.oncegate())
        .set("upstream", "try_duration = '5m'")
        .start();
    proxy.wait_log_text("an upstream address is down");

    let event = Req::post("/webhooks/stripe").body(r#"{"id": "evt_1"}"#);
    let mut delivery = event.begin(proxy.address());
    proxy.wait_for_waiters(1);
    let _express = start_express(&port);

    delivery.response().assert_executed(200);
    assert_eq!(proxy.send(&Req::get("/bookings")).text(), "1");
}
