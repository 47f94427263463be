//! Behind a proxy on the same host that `server.trusted_proxies` does not list, the API must see
//! what it saw before oncegate was added.

use std::{net::SocketAddr, process::Command};

use serde_json::json;

use crate::{
    reverse_proxies::{LOCAL_CLIENT, ReverseProxy, STRANGER},
    server::Server,
    support::{
        client::Req,
        http1::Address,
        page::starter,
        port::ReservedPort,
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
        tls::TestCa,
    },
    tools,
};

const CUSTOMER: &str = "127.0.0.3";

struct Api {
    _server: Server,
    port: ReservedPort,
}

impl Api {
    fn start(command: &mut Command) -> Self {
        let port = ReservedPort::new();
        Self {
            _server: Server::start(command.arg(port.address.port().to_string()), port.address),
            port,
        }
    }

    fn express() -> Self {
        Self::start(&mut tools::node("express/accounts.js"))
    }

    fn url(&self) -> String {
        format!("http://{}", self.port.address)
    }
}

/// A proxy, with the lines of its configuration that decide which headers it sends.
#[derive(Clone, Copy, Debug)]
enum Front {
    Nginx(&'static str),
    Haproxy(&'static str),
}

impl Front {
    fn start(self, target: SocketAddr) -> ReverseProxy {
        match self {
            Self::Nginx(lines) => ReverseProxy::nginx_location(&format!(
                "location / {{ proxy_pass http://{target}; proxy_set_header Host $host; {lines} }}"
            )),
            Self::Haproxy(lines) => ReverseProxy::haproxy_before(target, lines),
        }
    }
}

/// The address, scheme and host that the API sees for a client at 127.0.0.6.
struct Case {
    front: Front,
    honest: &'static str,
    forged_in_express: &'static str,
    /// uvicorn ignores `X-Forwarded-Host`, and reads the last `X-Forwarded-Proto`.
    forged_in_uvicorn: &'static str,
}

const REAL_CLIENT: &str = "127.0.0.6 https://api.test";

/// uvicorn accepts `wss`, and no proxy here sends it.
const FORGED_HEADERS: &[(&str, &str)] = &[
    ("X-Forwarded-For", "192.0.2.1"),
    ("X-Forwarded-Proto", "wss"),
    ("X-Forwarded-Host", "forged.test"),
];

const CASES: [Case; 7] = [
    Case {
        front: Front::Nginx(
            "proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
             proxy_set_header X-Forwarded-Proto https;",
        ),
        honest: REAL_CLIENT,
        forged_in_express: "127.0.0.6 https://forged.test",
        forged_in_uvicorn: REAL_CLIENT,
    },
    // HAProxy appends a line, and not a member.
    Case {
        front: Front::Haproxy(
            "mode http
             option forwardfor
             http-request add-header X-Forwarded-Proto https",
        ),
        honest: REAL_CLIENT,
        forged_in_express: "127.0.0.6 wss://forged.test",
        forged_in_uvicorn: REAL_CLIENT,
    },
    Case::overwriting(Front::Nginx(
        "proxy_set_header X-Forwarded-For $remote_addr;
         proxy_set_header X-Forwarded-Proto https;
         proxy_set_header X-Forwarded-Host $host;",
    )),
    Case::overwriting(Front::Haproxy(
        "mode http
         http-request set-header X-Forwarded-For %[src]
         http-request set-header X-Forwarded-Proto https
         http-request set-header X-Forwarded-Host %[req.hdr(host)]",
    )),
    Case::sending_nothing(Front::Nginx("")),
    Case::sending_nothing(Front::Haproxy("mode http")),
    Case::sending_nothing(Front::Haproxy("mode tcp")),
];

impl Case {
    const fn overwriting(front: Front) -> Self {
        Self {
            front,
            honest: REAL_CLIENT,
            forged_in_express: REAL_CLIENT,
            forged_in_uvicorn: REAL_CLIENT,
        }
    }

    const fn sending_nothing(front: Front) -> Self {
        Self {
            front,
            honest: "127.0.0.1 http://api.test",
            forged_in_express: "192.0.2.1 wss://forged.test",
            forged_in_uvicorn: "192.0.2.1 wss://api.test",
        }
    }
}

fn expect_the_same_client(api: &Api, forged: fn(&Case) -> &'static str) {
    let proxy = ProxyBuilder::new(&api.url()).start();

    for (number, case) in CASES.iter().enumerate() {
        let fronts = [api.port.address, proxy.address().tcp()].map(|next| case.front.start(next));
        let [without, with] = fronts
            .each_ref()
            .map(|front| Address::TcpFromOtherPeer(front.port.address));

        for (client, headers, expected) in [
            ("honest", &[][..], case.honest),
            ("forging", FORGED_HEADERS, forged(case)),
        ] {
            let key = format!("{client}-{number}");
            let protected = Req::post("/client").auth("a").key(&key);

            for (mut request, status) in [(Req::get("/client"), ""), (protected, "executed")] {
                for (name, value) in headers {
                    request = request.header(name, value);
                }

                let context = format!("{:?} {request:?}", case.front);
                assert_eq!(request.send(&without).text(), expected, "{context}");

                let response = request.send(&with);
                assert_eq!(response.text(), expected, "with oncegate: {context}");
                assert_eq!(response.idempotency_status(), status, "{context}");
            }
        }
    }
}

#[test]
fn express_sees_the_same_client() {
    expect_the_same_client(&Api::express(), |case| case.forged_in_express);
}

#[test]
fn uvicorn_sees_the_same_client() {
    let api = Api::start(tools::python().arg("fastapi/client_address.py"));
    expect_the_same_client(&api, |case| case.forged_in_uvicorn);
}

/// Uses the Express site at `target` through an nginx that ends TLS.
fn expect_a_working_site(target: SocketAddr) {
    let ca = TestCa::new();
    ca.issue("api", "127.0.0.1");
    let nginx = ReverseProxy::start(|dir, address| {
        let (cert, key) = (ca.path("api.crt"), ca.path("api.key"));
        let site = format!(
            "server {{
                 listen {address} ssl;
                 ssl_certificate {cert:?}; ssl_certificate_key {key:?};
                 location / {{
                     proxy_pass http://{target};
                     proxy_set_header Host $host;
                     proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                     proxy_set_header X-Forwarded-Proto $scheme;
                 }}
             }}"
        );
        tools::nginx(dir, &site)
    });

    let curl = |client: &str, path: &str, options: &[&str]| {
        let mut curl = tools::command("curl");
        curl.args(["-q", "-sS", "--interface", client, "-H", "Host: api.test"])
            .arg("--cacert")
            .arg(ca.path("ca.crt"))
            .args(options)
            .arg(format!("https://{}{path}", nginx.port.address));
        tools::stdout(&mut curl)
    };
    let status = |client, path, options: &[&str]| {
        let only_status = ["-o", "/dev/null", "-w", "%{http_code}"];
        curl(client, path, &[options, &only_status].concat())
    };
    let cookie = |method, path| {
        let response = curl(CUSTOMER, path, &["-i", "-X", method]);
        match response.lines().find(|line| line.contains("connect.sid=")) {
            Some(line) if line.contains("; Secure") => "secure",
            Some(_) => "insecure",
            None => "missing",
        }
    };
    let guess = || status(STRANGER, "/password", &["-d", "password=wrong"]);
    let forged = ["-H", "X-Forwarded-For: 127.0.0.1"];

    // With a single comparison, a failure shows everything that broke.
    let seen = json!({
        "session cookie": cookie("GET", "/basket"),
        "login cookie": cookie("POST", "/login"),
        "reset link": curl(CUSTOMER, "/reset", &["-X", "POST"]),
        "stranger's guesses": [guess(), guess(), guess()],
        "customer's password": status(CUSTOMER, "/password", &["-d", "password=right"]),
        "local page": status(LOCAL_CLIENT, "/local", &[]),
        "local page for a stranger": status(STRANGER, "/local", &[]),
        "local page for a forger": status(STRANGER, "/local", &forged),
    });
    let expected = json!({
        "session cookie": "secure",
        "login cookie": "secure",
        "reset link": "https://api.test/reset/token",
        "stranger's guesses": ["401", "401", "429"],
        "customer's password": "200",
        "local page": "200",
        "local page for a stranger": "403",
        "local page for a forger": "403",
    });
    assert_eq!(seen, expected);
}

#[test]
fn site_works_without_oncegate() {
    let api = Api::express();
    expect_a_working_site(api.port.address);
}

#[test]
fn site_works_with_only_the_upstream_flag() {
    let api = Api::express();
    let url = api.url();
    let config = ProxyBuilder::new(&url).env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN);
    let free_ports = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let args = [&["run", "--upstream", &url][..], &free_ports].concat();
    let proxy = Proxy::spawn_with(&config, &args);
    proxy.wait_ready();

    expect_a_working_site(proxy.address().tcp());
    proxy.expect_no_problem();
}

#[test]
fn site_works_with_the_file_of_init() {
    let api = Api::express();
    let proxy = Proxy::with_printed_file(&api.url(), &starter());

    expect_a_working_site(proxy.address().tcp());
    proxy.expect_no_problem();
}
