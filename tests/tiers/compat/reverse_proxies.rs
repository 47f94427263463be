//! Reverse proxies between oncegate and the application, and in front of oncegate.

use std::{fs, net::SocketAddr, path::Path, process::Command};

use tempfile::TempDir;

use crate::{
    real_ip::{self, Choice},
    server::Server,
    support::{
        client::{HOST, Req},
        example_api::start_example_api,
        forms_guide,
        http1::Address,
        page::Page,
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
        repo::{code_blocks, inline_code, read_repo_file},
        tls::{TestCa, TlsClient},
        upstream::{BlackHole, Script, Upstream},
    },
    tools,
};

const GUIDE: &str = "docs/guides/reverse-proxies.md";

pub(crate) const LOCAL_CLIENT: &str = "127.0.0.1";

/// [`ReverseProxy::nginx_for_local_clients`] refuses this address, as it would a public one.
pub(crate) const STRANGER: &str = "127.0.0.2";

/// Returns a location that follows the systemd guide, for oncegate's socket in `dir`.
pub(crate) fn socket_location(dir: &Path) -> String {
    let guide = Page::guide("systemd").section("Listen on a Unix socket");
    let address = inline_code(&guide.text)
        .find(|code| code.starts_with("unix:"))
        .unwrap()
        .replace("/run/oncegate", dir.to_str().unwrap());

    let recipe = Page::guide("docker-proxies").section("Headers for nginx");
    let headers = recipe.blocks().next().unwrap().text;

    format!("location / {{ proxy_pass http://{address}; {headers} }}")
}

pub(crate) struct ReverseProxy {
    _server: Server,
    _dir: TempDir,
    pub(crate) port: ReservedPort,
}

impl ReverseProxy {
    /// `configure` gets an empty directory and the address to listen on.
    pub(crate) fn start(configure: impl FnOnce(&Path, SocketAddr) -> Command) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
        let server = Server::start(
            configure(dir.path(), port.address).current_dir(dir.path()),
            port.address,
        );
        Self {
            _server: server,
            _dir: dir,
            port,
        }
    }

    fn caddy(application: &Upstream, keepalive: &str) -> Self {
        Self::start(|dir, address| {
            let (port, target) = (address.port(), application.address());
            let options = "{\nadmin off\ngrace_period 1s\nlog {\noutput discard\n}\n}";
            let transport = format!("transport http {{\nkeepalive {keepalive}\n}}");
            let site = format!(
                "http://:{port} {{\nbind 127.0.0.1\nreverse_proxy {target} {{\n{transport}\n}}\n}}"
            );
            fs::write(dir.join("Caddyfile"), format!("{options}\n{site}\n")).unwrap();
            let mut caddy = tools::command("caddy");
            caddy
                .arg("run")
                .env("XDG_CONFIG_HOME", dir)
                .env("XDG_DATA_HOME", dir);
            caddy
        })
    }

    /// Runs the shipped configuration with the servers at `urls`.
    pub(crate) fn nginx(urls: &[String]) -> Self {
        Self::start(|dir, address| {
            let servers: Vec<_> = urls
                .iter()
                .map(|url| url.replace("http://", "server "))
                .collect();
            let site = real_ip::site(real_ip::HTTP, Choice::ForwardedFor)
                .replace("127.0.0.1:9000", &address.to_string())
                .replace("server 127.0.0.1:8000", &servers.join("; "));
            tools::nginx(dir, &site)
        })
    }

    /// Runs the example of the deployment guide, in front of the oncegate instances at `ports`.
    fn nginx_load_balancer(ca: &TestCa, ports: [u16; 2]) -> Self {
        ca.issue("api", HOST);
        Self::start(|dir, address| {
            let site = read_repo_file("docs/examples/nginx-load-balancer.conf")
                .replace("listen 443", &format!("listen {address}"))
                .replace("oncegate1:8080", &format!("127.0.0.1:{}", ports[0]))
                .replace("oncegate2:8080", &format!("127.0.0.1:{}", ports[1]))
                .replace("/etc/nginx/api", ca.path("api").to_str().unwrap());
            tools::nginx(dir, &site)
        })
    }

    /// Runs nginx with only `location` in its `server` block.
    pub(crate) fn nginx_location(location: &str) -> Self {
        Self::start(|dir, address| {
            tools::nginx(dir, &format!("server {{ listen {address}; {location} }}"))
        })
    }

    /// Runs the shipped configuration with the PHP scripts in `root` and the FastCGI server at
    /// `application`.
    fn nginx_fastcgi(root: &Path, application: SocketAddr) -> Self {
        Self::start(|dir, address| {
            let site = real_ip::site(real_ip::FASTCGI, Choice::ForwardedFor)
                .replace("127.0.0.1:9000", &address.to_string())
                .replace("/var/www/html", root.to_str().unwrap())
                .replace("unix:/run/php/php-fpm.sock", &application.to_string());
            tools::nginx(dir, &site)
        })
    }

    /// Runs the shipped configuration with the servers at `urls`.
    fn haproxy(urls: &[String]) -> Self {
        Self::start(|dir, address| {
            let servers = urls
                .iter()
                .enumerate()
                .map(|(n, url)| url.replace("http://", &format!("server app{n} ")));
            let config = read_repo_file("config/haproxy/haproxy.cfg")
                .replace("127.0.0.1:9000", &address.to_string())
                .replace(
                    "server app1 127.0.0.1:8000",
                    &servers.collect::<Vec<_>>().join("\n"),
                );
            haproxy_command(dir, &config)
        })
    }

    /// Runs HAProxy in front of `target`, with `settings` for its mode.
    pub(crate) fn haproxy_before(target: SocketAddr, settings: &str) -> Self {
        Self::start(|dir, address| {
            let config = format!(
                "listen front
                    bind {address}
                    {settings}
                    timeout connect 10s
                    timeout client 10s
                    timeout server 10s
                    server next {target}\n"
            );
            haproxy_command(dir, &config)
        })
    }

    /// Runs nginx as an API that only local clients may use. It believes the header `name`.
    fn nginx_for_local_clients(application: &Upstream, name: &str) -> Self {
        Self::nginx_location(&format!(
            "location / {{
                set_real_ip_from 127.0.0.1;
                real_ip_header {name};
                allow 127.0.0.1;
                deny all;
                proxy_pass {};
            }}",
            application.url()
        ))
    }

    /// Returns the status of a GET that curl sends from the address `client`, with `options`.
    fn status_for(&self, client: &str, options: &[&str]) -> String {
        let mut curl = tools::command("curl");
        curl.args(["-q", "-sS", "-o", "/dev/null", "-w", "%{http_code}"])
            .args(["--interface", client])
            .args(options)
            .arg(format!("http://{}/connect", self.port.address));
        tools::stdout(&mut curl)
    }

    fn envoy(application: &Upstream) -> Self {
        Self::start(|dir, address| {
            let recipe = code_blocks(GUIDE, "yaml").concat();
            let config = read_repo_file("tests/tiers/compat/envoy/envoy.yaml")
                .replace("RECIPE", &recipe.replace('\n', &format!("\n{:16}", "")))
                .replace("LISTEN_PORT", &address.port().to_string())
                .replace(
                    "APPLICATION_PORT",
                    &application.address().port().to_string(),
                );
            fs::write(dir.join("envoy.yaml"), config).unwrap();

            let mut envoy = tools::command(tools::installed("envoy/bin/envoy"));
            envoy.args(["-c", "envoy.yaml", "-l", "error", "--disable-hot-restart"]);
            envoy
        })
    }

    fn varnish(application: &Upstream, vcl: &str) -> Self {
        Self::start(|dir, address| {
            let file = dir.join("default.vcl");
            let backend = format!("backend app {{ .host = \"{}\"; }}", application.address());
            fs::write(&file, format!("vcl 4.1;\n{backend}\n{vcl}")).unwrap();

            // The default jail would switch to a user who cannot read `dir`.
            let mut varnish = tools::command("varnishd");
            varnish.args(["-j", "none", "-F", "-T", "none", "-a", &address.to_string()]);
            varnish.arg("-f").arg(file).arg("-n").arg(dir);
            varnish
        })
    }

    pub(crate) fn oncegate(&self) -> ProxyBuilder {
        ProxyBuilder::new(&format!("http://{}", self.port.address))
    }
}

fn haproxy_command(dir: &Path, config: &str) -> Command {
    fs::write(dir.join("haproxy.cfg"), config).unwrap();

    let mut haproxy = tools::command("haproxy");
    haproxy.args(["-db", "-q", "-n", "100", "-f", "haproxy.cfg"]);
    haproxy
}

/// Starts an application that executes requests for `/drop` and then closes the connection.
fn application() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/drop" => {
                exchange.execute();
                exchange.close();
            }
            "/reset" => {
                exchange.execute();
                exchange.reset();
            }
            "/unavailable" => exchange.respond(503, &[("Retry-After", "1")], b""),
            // Go returns a connection to its pool before it delivers a response without a body.
            "/connect" => exchange.respond(204, &[], b""),
            "/bad-gateway" => exchange.respond(502, &[], b""),
            _ => exchange.pay(),
        }
    }))
}

#[test]
fn caddy_resends_a_request_unless_the_key_is_withheld_or_keepalive_is_off() {
    for (forward, keepalive, executions) in [(true, "2m", 2), (false, "2m", 1), (true, "off", 1)] {
        let application = application();
        let caddy = ReverseProxy::caddy(&application, keepalive);
        let proxy = caddy
            .oncegate()
            .defaults(&format!("key.forward = {forward}"))
            .start();

        proxy.send(&Req::get("/connect")).assert_unmarked(204);
        let request = Req::new("POST", "/drop")
            .auth("a")
            .key("k")
            .header("X-Idempotency-Key", "k");
        proxy.send(&request).assert_marked(502, "unknown");
        assert_eq!(
            application.requests()[1].connection == 0,
            keepalive != "off",
            "connection reuse"
        );

        assert_eq!(proxy.send(&request).idempotency_status(), "unknown");
        assert_eq!(
            application.executions_total(),
            executions,
            "key.forward = {forward}"
        );

        if forward {
            proxy.wait_log_text("key.forward = false");
        }
    }
}

#[test]
fn nginx_recipe_releases_the_key_while_the_application_is_stopped() {
    let (first, second) = (application(), application());

    first.stop();
    second.stop();
    // With two servers, the third attempt finds both marked as failed.
    for urls in [vec![first.url(), second.url()], vec![first.url()]] {
        let nginx = ReverseProxy::nginx(&urls);
        let proxy = nginx.oncegate().start();

        for _ in 0..3 {
            assert_eq!(
                proxy
                    .send(&Req::pay("k"))
                    .assert_released(503)
                    .header("retry-after"),
                Some("1")
            );
        }

        if urls.len() == 1 {
            first.restart();
            proxy.send(&Req::pay("k")).assert_executed(201);
        }
    }
    assert_eq!(first.executions_total(), 1);
}

#[test]
fn nginx_recipe_releases_the_key_after_a_connect_timeout() {
    let application = BlackHole::open();
    let nginx = ReverseProxy::nginx(&[application.url()]);
    nginx
        .oncegate()
        .start()
        .send(&Req::pay("k"))
        .assert_released(503);
}

#[test]
fn nginx_recipe_holds_the_key_once_the_application_was_reached() {
    for (method, path) in [
        ("POST", "/drop"),
        ("PUT", "/drop"),
        ("POST", "/bad-gateway"),
    ] {
        let application = application();
        let nginx = ReverseProxy::nginx(&[application.url(), application.url()]);
        let proxy = nginx
            .oncegate()
            .defaults("methods = [\"POST\", \"PUT\"]")
            .start();
        let request = Req::new(method, path).auth("a").key("k");

        assert!(
            !proxy
                .send(&request)
                .assert_marked(502, "unknown")
                .has_header("retry-after")
        );
        assert_eq!(proxy.send(&request).idempotency_status(), "unknown");
        assert_eq!(application.requests().len(), 1, "{method} {path}");
    }
}

#[test]
fn haproxy_recipe_releases_the_key_if_it_cannot_connect() {
    let (application, silent) = (application(), BlackHole::open());
    application.stop();
    let haproxy = ReverseProxy::haproxy(&[application.url(), silent.url()]);
    let proxy = haproxy.oncegate().start();

    assert_eq!(
        proxy
            .send(&Req::pay("k"))
            .assert_released(503)
            .header("retry-after"),
        Some("1")
    );

    application.restart();
    proxy.send(&Req::pay("k")).assert_executed(201);
    assert_eq!(application.executions_total(), 1);
}

#[test]
fn haproxy_recipe_holds_the_key_once_the_application_was_reached() {
    let application = application();
    let haproxy = ReverseProxy::haproxy(&[application.url(), application.url()]);
    let proxy = haproxy
        .oncegate()
        .defaults("methods = [\"POST\", \"PUT\"]")
        .start();

    let cases = [
        ("POST", "/drop", 502),
        ("PUT", "/drop", 502),
        ("POST", "/reset", 502),
        ("POST", "/unavailable", 503),
    ];
    for (number, (method, path, status)) in cases.into_iter().enumerate() {
        let request = Req::new(method, path).auth("a").key(&number.to_string());
        let response = proxy.send(&request);
        assert_eq!(
            (response.status, response.idempotency_status()),
            (status, "unknown"),
            "{method} {path}"
        );

        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(application.requests().len(), number + 1, "{method} {path}");
    }
}

#[test]
fn nginx_recipe_releases_the_key_at_its_own_limit() {
    let application = application();
    let nginx = ReverseProxy::start(|dir, address| {
        let limit = "limit_req_zone $server_port zone=all:1m rate=1r/m; limit_req zone=all;";
        let site = real_ip::site(real_ip::HTTP, Choice::ForwardedFor)
            .replace("127.0.0.1:9000", &address.to_string())
            .replace("127.0.0.1:8000", &application.address().to_string());
        tools::nginx(dir, &format!("{limit}\n{site}"))
    });
    let proxy = nginx.oncegate().start();

    // nginx redirects this request internally after it was sent, which must not meet the limit.
    let dropped = Req::post("/drop").auth("a").key("dropped");
    proxy.send(&dropped).assert_marked(502, "unknown");

    proxy.send(&Req::pay("k")).assert_released(429);
    assert_eq!(application.requests().len(), 1);
}

#[test]
fn local_page_stays_closed_behind_an_nginx_that_is_not_listed() {
    // oncegate passes on the headers of 127.0.0.1, and hides the clients of any other address.
    for (peer, name, is_passed_on) in [
        ("127.0.0.1", "X-Forwarded-For", true),
        ("127.0.0.1", "X-Real-IP", true),
        ("127.0.0.6", "X-Forwarded-For", false),
        ("127.0.0.6", "X-Real-IP", false),
    ] {
        let application = application();
        let api = ReverseProxy::nginx_for_local_clients(&application, name);
        let proxy = api.oncegate().start();
        let front = ReverseProxy::nginx_location(&format!(
            "location / {{
                proxy_pass http://{};
                proxy_bind {peer};
                proxy_set_header {name} $remote_addr;
            }}",
            proxy.address().tcp()
        ));

        let (status, served) = if is_passed_on { ("204", 1) } else { ("403", 0) };
        assert_eq!(front.status_for(STRANGER, &[]), "403", "{peer} {name}");
        assert_eq!(front.status_for(LOCAL_CLIENT, &[]), status, "{peer} {name}");
        assert_eq!(application.requests().len(), served);

        let listed = proxy
            .config
            .clone()
            .set("server", &format!("trusted_proxies = ['{peer}']"));
        proxy.reload(&listed).unwrap();

        assert_eq!(front.status_for(STRANGER, &[]), "403", "{peer} {name}");
        assert_eq!(front.status_for(LOCAL_CLIENT, &[]), "204", "{peer} {name}");
        assert_eq!(application.requests().len(), served + 1);
    }
}

#[test]
fn connection_header_does_not_open_a_local_page_behind_a_listed_haproxy() {
    for name in [
        "X-Forwarded-For",
        "X-Real-IP",
        "X-Client-IP",
        "True-Client-IP",
    ] {
        let application = application();
        let api = ReverseProxy::nginx_for_local_clients(&application, name);
        let proxy = api
            .oncegate()
            .set("server", "trusted_proxies = ['127.0.0.1']")
            .start();
        let settings = format!("mode http\noption forwardfor header {name}");
        let front = ReverseProxy::haproxy_before(proxy.address().tcp(), &settings);

        let options = ["-H", &format!("Connection: {name}")];
        assert_eq!(front.status_for(STRANGER, &options), "403", "{name}");
        assert_eq!(front.status_for(LOCAL_CLIENT, &options), "204", "{name}");
        assert_eq!(application.requests().len(), 1);
    }
}

#[test]
fn envoy_recipe_releases_the_key_only_if_it_cannot_connect() {
    let application = application();
    application.stop();
    let envoy = ReverseProxy::envoy(&application);
    let proxy = envoy.oncegate().start();

    proxy.send(&Req::pay("k")).assert_released(503);
    application.restart();
    proxy.send(&Req::pay("k")).assert_executed(201);

    for path in ["/drop", "/reset", "/unavailable"] {
        let request = Req::new("POST", path).auth("a").key(path);
        proxy.send(&request).assert_marked(503, "unknown");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(application.requests().len(), 4);
}

#[test]
fn stock_varnish_sends_retry_after_when_it_loses_a_response_and_resends_an_empty_post() {
    let application = application();
    let varnish = ReverseProxy::varnish(&application, "");
    let proxy = varnish.oncegate().start();

    let request = Req::post("/drop").auth("a").key("k");
    let lost = proxy.send(&request);
    assert!(lost.assert_marked(503, "unknown").has_header("retry-after"));
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(application.executions("k"), 1);

    // Varnish can deliver a response before it returns the connection to its pool.
    proxy.wait_until("Varnish resends a request", || {
        let key = application.requests().len().to_string();
        proxy.send(&Req::post("/connect")).assert_unmarked(204);
        proxy.send(&Req::new("POST", "/drop").auth("a").key(&key));
        application.executions(&key) == 2
    });
}

#[test]
fn varnish_recipe_sends_an_empty_post_once() {
    let application = application();
    let varnish = ReverseProxy::varnish(&application, &code_blocks(GUIDE, "vcl").concat());
    let proxy = varnish.oncegate().start();

    for key in ["k1", "k2", "k3"] {
        proxy.send(&Req::post("/connect")).assert_unmarked(204);

        let request = Req::new("POST", "/drop").auth("a").key(key);
        proxy.send(&request).assert_marked(503, "unknown");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(application.executions(key), 1);
    }
}

#[test]
fn fastcgi_recipe_releases_the_key_only_while_php_is_stopped() {
    const SCRIPT: &str = "<?php file_put_contents(__DIR__ . '/executions', 'x', FILE_APPEND);
        if ($_SERVER['REQUEST_URI'] == '/crash') exec('kill -9 ' . getmypid());";
    let (root, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
    fs::write(root.path().join("index.php"), SCRIPT).unwrap();
    let nginx = ReverseProxy::nginx_fastcgi(root.path(), port.address);
    let proxy = nginx.oncegate().start();
    assert_eq!(
        proxy
            .send(&Req::pay("k"))
            .assert_released(503)
            .header("retry-after"),
        Some("1")
    );

    let _php = Server::start(
        tools::command("php-cgi").args(["-b", &port.address.to_string()]),
        port.address,
    );
    proxy.send(&Req::pay("k")).assert_executed(200);
    let crash = Req::post("/crash").auth("a").key("crash");
    assert!(
        !proxy
            .send(&crash)
            .assert_marked(502, "unknown")
            .has_header("retry-after")
    );
    proxy
        .send(&crash)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(
        fs::read_to_string(root.path().join("executions")).unwrap(),
        "xx"
    );
}

#[test]
fn fastcgi_recipe_lets_a_form_be_resent_that_was_a_trial_while_php_was_stopped() {
    const SCRIPT: &str = "<?php if ($_SERVER['REQUEST_METHOD'] == 'POST')
        file_put_contents(__DIR__ . '/orders', 'x', FILE_APPEND);";
    let (root, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
    fs::write(root.path().join("index.php"), SCRIPT).unwrap();
    let nginx = ReverseProxy::nginx_fastcgi(root.path(), port.address);

    let url = format!("http://{}", nginx.port.address);
    let proxy = Proxy::with_printed_file(&url, &forms_guide::enforcing_file());
    proxy.wait_event("an upstream address is down");

    // The order waits for `try_duration`, and is then sent as a trial.
    let order = Req::new("POST", "/checkout/preview/").header("Cookie", "sessionid=alice");
    proxy.send(&order).assert_released(503);

    let _php = Server::start(
        tools::command("php-cgi").args(["-b", &port.address.to_string()]),
        port.address,
    );
    proxy.wait_event("an upstream address is up");

    proxy.send(&order).assert_executed(200);
    proxy.send(&order).assert_replayed(200);
    assert_eq!(fs::read_to_string(root.path().join("orders")).unwrap(), "x");
}

#[test]
fn nginx_in_front_of_the_socket_keeps_the_host_that_a_route_matches() {
    let application = application();
    let sockets = tempfile::tempdir().unwrap();
    let socket = format!("unix:{}/oncegate.sock", sockets.path().display());
    let _proxy = ProxyBuilder::new(&application.url())
        .set("server", &format!("listen = '{socket}'"))
        .defaults("mode = 'off'")
        .route("name = 'pay'\npath = '/pay'\nhost = 'shop.test'\nmode = 'enforce'")
        .start();

    let nginx = ReverseProxy::nginx_location(&socket_location(sockets.path()));

    let front = Address::Tcp(nginx.port.address);
    let payment = Req::pay("k").host("shop.test");
    payment.send(&front).assert_executed(201);
    payment.send(&front).assert_replayed(201);
    assert_eq!(application.executions("k"), 1);
}

#[test]
fn nginx_of_the_deployment_guide_replaces_forged_headers_and_skips_a_stopped_instance() {
    let application = application();
    let stopped = ReservedPort::new();
    let proxy = ProxyBuilder::new(&application.url())
        .set("server", "trusted_proxies = ['127.0.0.1/32']")
        .start();

    let ca = TestCa::new();
    let nginx = ReverseProxy::nginx_load_balancer(&ca, [stopped.address.port(), proxy.port()]);

    let forwarded = [
        ("x-forwarded-for", Some("127.0.0.1")),
        ("x-forwarded-proto", Some("https")),
        ("x-forwarded-host", Some("shop.test")),
        ("x-real-ip", Some("127.0.0.1")),
        ("forwarded", None),
    ];
    let mut payment = Req::pay("k").host("shop.test");
    for (name, _) in forwarded {
        payment = payment.header(name, "forged");
    }

    let (client, front) = (TlsClient::trusting(&ca), Address::Tcp(nginx.port.address));
    client.send(&front, &payment).assert_executed(201);
    client.send(&front, &payment).assert_replayed(201);
    assert_eq!(application.executions("k"), 1);

    let received = &application.requests()[0];
    assert_eq!(received.header("host"), Some("shop.test"));
    for (name, value) in forwarded {
        assert_eq!(received.header(name), value, "{name}");
    }
}

#[test]
fn nginx_of_the_deployment_guide_keeps_both_instances_after_large_response_heads() {
    let application = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "GET" {
            let location = format!("/login?next={}", exchange.request.target);
            exchange.respond(302, &[("Location", &location)], b"");
        } else {
            exchange.pay();
        }
    }));
    let instances = [(); 2].map(|()| Proxy::builder(&application).start());
    let ca = TestCa::new();
    let nginx = ReverseProxy::nginx_load_balancer(&ca, instances.each_ref().map(Proxy::port));
    let (client, front) = (TlsClient::trusting(&ca), Address::Tcp(nginx.port.address));

    let redirected = Req::get(&format!("/account?{}", "a".repeat(5000)));
    for _ in &instances {
        assert_eq!(client.send(&front, &redirected).status, 502);
    }

    for key in ["k1", "k2"] {
        client.send(&front, &Req::pay(key)).assert_executed(201);
    }
    assert_eq!(application.executions_total(), 2);
}

/// Over HTTP/2, nginx would close the whole connection after either header.
#[test]
fn large_header_fails_no_other_payment_at_an_nginx_that_offers_http2() {
    let (application, latch) = Upstream::with_latch();
    let ca = TestCa::new();
    ca.issue("api", "127.0.0.1");
    let nginx = ReverseProxy::start(|dir, address| {
        let (cert, key, url) = (ca.path("api.crt"), ca.path("api.key"), application.url());
        let site = format!(
            "server {{
                 listen {address} ssl http2;
                 ssl_certificate {cert:?}; ssl_certificate_key {key:?};
                 location / {{ proxy_pass {url}; }}
                 location /other {{ return 204; }}
             }}"
        );
        tools::nginx(dir, &site)
    });
    let proxy = ProxyBuilder::new(&format!("https://{}", nginx.port.address))
        .set("upstream.tls", &format!("ca = {:?}", ca.path("ca.crt")))
        .start();
    let running = ["k1", "k2", "k3"].map(|key| Req::pay(key).begin(proxy.address()));
    latch.wait_for_waiters(running.len());

    // Huffman coding makes the backslashes longer than nginx's limit of 8 KiB.
    let headers = [("X-A", "\\".repeat(3500)), ("Cookie", "X".repeat(12_000))];
    let statuses = headers.map(|(name, value)| {
        let request = Req::post("/other").auth("stranger").key(name);
        proxy.send(&request.header(name, &value)).status
    });
    latch.open();

    for mut payment in running {
        payment.response().assert_executed(201);
    }
    assert_eq!(statuses, [204, 400]);
    assert_eq!(application.executions_total(), 3);
}

#[test]
fn example_api_keeps_a_cache_from_giving_alice_the_id_of_bob() {
    for (control, payments) in [("", 2), ("proxy_ignore_headers Cache-Control;", 1)] {
        let (_api, url) = start_example_api();
        let cache = ReverseProxy::start(|dir, address| {
            let site = format!(
                "proxy_cache_path {}/cache keys_zone=all:1m;
                 proxy_cache all; proxy_cache_valid 1m; {control}
                 server {{ listen {address}; location / {{ proxy_pass {url}; }} }}",
                dir.display()
            );
            tools::nginx(dir, &site)
        });
        let proxy = cache
            .oncegate()
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
            .start();

        for user in ["bob", "alice", "alice-refreshed"] {
            let payment = Req::post("/api/payments").auth(user).key("k1");
            assert_eq!(proxy.send(&payment.body(r#"{"amount": 1}"#)).status, 201);
        }

        let ledger = proxy.send(&Req::get("/api/payments")).json();
        assert_eq!(ledger["count"], payments, "{control}");
    }
}
