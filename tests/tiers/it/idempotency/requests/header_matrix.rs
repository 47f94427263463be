//! Pins the answer to a retry that changes one header, for each kind of scope, key, peer and
//! header. The answers are in `tests/fixtures/header-matrix.md`.

use std::{env, fs};

use serde_json::json;

use crate::support::{
    client::{Client, Req, Response},
    http1::Address,
    jwt::{claims_with, hmac_token},
    proxy::Proxy,
    repo::{read_repo_file, repo_root},
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Script, Upstream},
};

const MATRIX: &str = "tests/fixtures/header-matrix.md";

const JWT_SECRET: &str = "a-secret-of-sufficient-length-for-hs256";

/// As the value of a header, this stands for a new JWT with the claims of the column.
const JWT: &str = "(new JWT)";
/// As the value of a header, this omits the header.
const ABSENT: &str = "(absent)";

const INTRODUCTION: &str = "\
# What a retry gets if it changes one header

Each row has a header, with its value in the first request and in the second. All else is equal. Each column is a
route with one kind of `scope`, and `tests/tiers/it/idempotency/requests/header_matrix.rs` defines them. To update this
file, run `ONCEGATE_BLESS=1 cargo test --test it header_matrix`.

| Cell | The second request |
|---|---|
| `.` | Gets the replay |
| `run` | Executes |
| `409` | Gets 409 `caller-changed` |
| `422` | Gets 422 `key-reused` |
| `400` | Is not sent, because the first request gets 400 `request-invalid` |
| Empty | Has no valid credential, so there is nothing to compare |
";

const INTRODUCTION_OF_PEERS: &str = "
## By peer

The tables above are for a trusted peer. Here each column is a kind of peer, and *listed* means that `Connection` lists
the header in both requests. A cell is in parentheses if the API does not get the header as it was sent.
";

/// A header, and its values in the two requests.
const CHANGES: &[[&str; 3]] = &[
    // Credentials
    ["Authorization", JWT, JWT],
    ["Authorization", "Bearer a", "Bearer b"],
    ["Authorization", "Bearer sk_test_a", "Bearer sk_test_b"],
    ["Authorization", "Bearer sk_test_a", "Bearer sk_live_a"],
    ["Authorization", "Bearer sk_live_a", "Bearer sk_test_a"],
    ["X-Auth-Token", "a", "b"],
    ["X-Auth-Token", JWT, JWT],
    ["X-Auth-Token", "SANDBOX-a", "a"],
    ["X-Auth-Email", "a", "b"],
    ["X-Object-Key", "a.png", "b.png"],
    ["X-Hub-Signature-256", "a", "b"],
    ["X-Forwarded-Access-Token", "a", "b"],
    // Tenants and addresses
    ["X-Tenant-Id", "1", "2"],
    ["X-Forwarded-Host", "a.test", "b.test"],
    ["Forwarded", "host=a.test", "host=b.test"],
    ["Forwarded", "for=192.0.2.1", "for=192.0.2.2"],
    ["Origin", "https://a.test", "https://b.test"],
    ["X-Forwarded-Prefix", "/shop-a", "/shop-b"],
    ["X-Forwarded-Prefix", ABSENT, "/shop-b"],
    ["X-Envoy-Original-Path", "/a/pay", "/b/pay"],
    // Users
    ["X-Member-Id", "1", "2"],
    ["X-Member-Id", ABSENT, "1"],
    ["X-Forwarded-Email", "a", "b"],
    ["X-Device-Id", "1", "2"],
    ["X-Client-Cert", "a", "b"],
    ["Ssl-Client-Subject-Dn", "a", "b"],
    ["CloudFront-Viewer-Cert-Pem", "a", "b"],
    // Cookies
    ["Cookie", "sessionid=a", "sessionid=b"],
    ["Cookie", ABSENT, "sessionid=a"],
    ["Cookie", "x.session_token=a", "x.session_token=b"],
    ["Cookie", "x_session=eyJpdiI6a", "x_session=eyJpdiI6b"],
    ["Cookie", "sbjs_session=1", "sbjs_session=2"],
    // Operations
    ["SOAPAction", "a", "b"],
    ["X-Dry-Run", "true", ABSENT],
    ["X-Dry-Run", ABSENT, "true"],
    ["X-Validate-Only", "true", ABSENT],
    ["X-Validate-Only", ABSENT, "true"],
    ["X-Validate-Only", "false", ABSENT],
    ["Prefer", "tx=rollback", ABSENT],
    ["Prefer", "wait=1", "wait=2"],
    ["Upload-Length", "1", "2"],
    ["If-Match", "\"1\"", "\"2\""],
    ["If-None-Match", ABSENT, "*"],
    ["PayPal-Request-Id", "1", "2"],
    ["Priority", "high", "low"],
    ["CDN-Host", "a.test", "b.test"],
    // Clients, hops and attempts
    ["If-None-Match", ABSENT, "\"1\""],
    ["Priority", "u=1, i", "u=0"],
    ["User-Agent", "a", "b"],
    ["X-Request-Id", "1", "2"],
    ["X-CSRF-Token", "a", "b"],
    ["Postman-Token", "a", "b"],
    ["CDN-PullZoneId", "1", "2"],
    ["X-Request-UUID", "1", "2"],
    // Every route lists these in a setting.
    ["X-Fingerprinted", "1", "2"],
    ["X-Included", "1", "2"],
    ["X-Excluded-Token", "a", "b"],
];

/// The changes whose result may depend on the peer or on `Connection`.
const CHANGES_BY_PEER: &[[&str; 3]] = &[
    ["X-Forwarded-Host", "a.test", "b.test"],
    ["Forwarded", "host=a.test", "host=b.test"],
    ["X-Forwarded-Prefix", "/shop-a", "/shop-b"],
    ["X_Forwarded_Prefix", "/shop-a", "/shop-b"],
    ["X-Forwarded-User", "a", "b"],
    ["X-Forwarded-Email", "a", "b"],
    ["X-Forwarded-Client-Cert", "URI=a", "URI=b"],
    ["X-Forwarded-For", "192.0.2.1", "192.0.2.2"],
    ["X-Real-IP", "192.0.2.1", "192.0.2.2"],
    ["X-Server-IP", "192.0.2.1", "192.0.2.2"],
    ["X-Envoy-Original-Path", "/a/pay", "/b/pay"],
    ["X-Member-Id", "1", "2"],
    ["X-Tenant-Id", "1", "2"],
    ["X-Dry-Run", "true", "false"],
];

/// A kind of `scope`, and the credentials of its requests.
#[derive(Clone, Copy)]
struct Column {
    name: &'static str,
    settings: &'static str,
    headers: &'static [(&'static str, &'static str)],
    /// The `sub` and `tenant_id` of its JWTs.
    claims: [&'static str; 2],
}

const USER: Column = Column {
    name: "",
    settings: "",
    headers: &[],
    claims: ["7", "5"],
};
const BY_JWT: Column = Column {
    settings: "scope = ['jwt:sub', 'jwt:tenant_id']",
    headers: &[("Authorization", JWT)],
    ..USER
};
const BY_TRUSTED_HEADER: Column = Column {
    settings: "scope = ['trusted-header:X-Sub', 'trusted-header:X-Org']",
    ..USER
};

#[rustfmt::skip]
const COLUMNS: &[Column] = &[
    Column { name: "API key", headers: &[("X-API-Key", "app")], ..USER },
    Column { name: "user's JWT", headers: &[("Authorization", JWT)], ..USER },
    Column { name: "query:", settings: "scope = ['query:app']", ..USER },
    Column { name: "json:", settings: "scope = ['json:/app']\nkey.uniqueness = 'global'", ..USER },
    Column { name: "[]", settings: "scope = []", ..USER },
    Column {
        name: "cookie:",
        settings: "scope = ['cookie:cart']",
        headers: &[("Cookie", "cart=1")],
        ..USER
    },
    Column { name: "client-cert", settings: "scope = ['client-cert']", ..USER },
    Column { name: "trusted user", headers: &[("X-Sub", "7")], ..BY_TRUSTED_HEADER },
    Column { name: "trusted guest", headers: &[("X-Sub", "0")], ..BY_TRUSTED_HEADER },
    Column {
        name: "trusted guest, org",
        headers: &[("X-Sub", "0"), ("X-Org", "5")],
        ..BY_TRUSTED_HEADER
    },
    Column { name: "jwt: user, tenant 0", claims: ["7", "000000"], ..BY_JWT },
    Column { name: "jwt: guest, tenant", claims: ["guest", "5"], ..BY_JWT },
    Column {
        name: "/me user",
        settings: "scope = ['forward-auth']\n\
                   forward_auth = { request = 'GET /me?7', identity = 'json:/id' }",
        headers: &[("Authorization", "Bearer app")],
        ..USER
    },
    Column {
        name: "/me guest",
        settings: "scope = ['forward-auth']\n\
                   forward_auth = { request = 'GET /me?0', identity = 'json:/id' }",
        headers: &[("Authorization", "Bearer app")],
        ..USER
    },
    Column { name: "webhook", settings: "scope = []\noutcome = 'webhook'", ..USER },
];

#[derive(Clone, Copy)]
enum Key {
    Random,
    Guessable,
    Absent,
}

impl Key {
    fn title(self) -> &'static str {
        match self {
            Self::Random => "With a random key",
            Self::Guessable => "With a guessable key",
            Self::Absent => "Without a key",
        }
    }

    fn add_to(self, request: Req, number: usize) -> Req {
        match self {
            Self::Random => request.key(&format!("8e03978e-40d5-43e8-bc93-{number:012}")),
            Self::Guessable => request.key(&format!("order-{number}")),
            Self::Absent => request,
        }
    }
}

impl Column {
    fn new_jwt(&self) -> String {
        let [subject, tenant] = self.claims;
        let claims = claims_with(subject, "tenant_id", json!(tenant));
        hmac_token(&json!({"alg": "HS256"}), &claims, JWT_SECRET.as_bytes())
    }

    fn add_header(&self, request: Req, name: &str, value: &str) -> Req {
        match (name, value) {
            (_, ABSENT) => request,
            ("Authorization", JWT) => request.auth(&self.new_jwt()),
            (_, JWT) => request.header(name, &self.new_jwt()),
            ("Authorization", _) => request.without(name).header(name, value),
            _ => request.header(name, value),
        }
    }
}

/// Sends the requests of the matrix, and counts those that execute.
struct Sender<'a> {
    upstream: &'a Upstream,
    client: Client,
    /// Whether `Connection` lists the header that changes.
    lists_header: bool,
    cells: usize,
    executions: usize,
}

impl Sender<'_> {
    fn cell(&mut self, key: Key, route: usize, [name, first, second]: [&str; 3]) -> &'static str {
        self.cells += 1;

        let column = &COLUMNS[route];
        let body = json!({"app": "shop", "order": self.cells}).to_string();
        let mut request = key.add_to(Req::post(&format!("/{route}?app=shop")), self.cells);
        for (name, value) in column.headers {
            request = column.add_header(request, name, value);
        }
        if self.lists_header {
            request = request.header("Connection", name);
        }
        let request = request.body(body);

        let first = self.send(&column.add_header(request.clone(), name, first));
        match (first.status, &*first.problem_type()) {
            (400, "request-invalid") => return "400",
            (401, _) => return "",
            _ => first.assert_executed(201),
        };

        let second = self.send(&column.add_header(request, name, second));
        match (second.idempotency_status(), &*second.problem_type()) {
            ("replayed", "") => ".",
            ("executed", "") => "run",
            ("mismatch", "caller-changed") => "409",
            ("mismatch", "key-reused") => "422",
            other => panic!("{name} with {}: {other:?}", column.name),
        }
    }

    fn send(&mut self, request: &Req) -> Response {
        let response = self.client.expect_usable(request);
        self.executions += usize::from(response.idempotency_status() == "executed");
        response
    }

    fn table(&mut self, key: Key) -> String {
        let mut titles = vec!["Header", "First", "Second"];
        titles.extend(COLUMNS.iter().map(|column| column.name));

        let mut rows = vec![titles];
        for &change in CHANGES {
            let cells = (0..COLUMNS.len()).map(|route| self.cell(key, route, change));
            rows.push(change.into_iter().chain(cells).collect());
        }
        format!("\n## {}\n\n{}", key.title(), markdown(&rows))
    }

    /// Returns a cell that also shows whether the API gets the header.
    fn cell_with_delivery(&mut self, key: Key, route: usize, change: [&str; 3]) -> String {
        let answer = self.cell(key, route, change);

        let [name, values @ ..] = change;
        let received = self.upstream.last_request();
        let is_delivered = (received.header(name)).is_some_and(|value| values.contains(&value));
        if is_delivered || answer == "400" {
            answer.to_owned()
        } else {
            format!("({answer})")
        }
    }

    /// `peers` has the name of each kind of peer, and a function that connects from it. oncegate
    /// closes a connection that is opened long before its first request.
    fn table_by_peer(
        &mut self,
        key: Key,
        route: usize,
        peers: &[(&str, impl Fn() -> Client)],
    ) -> String {
        let to_row = |texts: &[&str; 3]| Vec::from(texts.map(str::to_owned));
        let mut titles = to_row(&["Header", "First", "Second"]);
        let mut rows = Vec::from_iter(CHANGES_BY_PEER.iter().map(to_row));

        for (peer, connect) in peers {
            self.client = connect();
            for (lists_header, suffix) in [(false, ""), (true, ", listed")] {
                self.lists_header = lists_header;
                titles.push(format!("{peer}{suffix}"));
                for (row, &change) in rows.iter_mut().zip(CHANGES_BY_PEER) {
                    row.push(self.cell_with_delivery(key, route, change));
                }
            }
        }

        rows.insert(0, titles);
        let (title, scope) = (key.title(), COLUMNS[route].name);
        format!("\n### {title}: {scope}\n\n{}", markdown(&rows))
    }
}

fn markdown(rows: &[Vec<impl AsRef<str>>]) -> String {
    let rows = Vec::from_iter(
        rows.iter()
            .map(|row| Vec::from_iter(row.iter().map(AsRef::as_ref))),
    );
    let widths: Vec<_> = (0..rows[0].len())
        .map(|index| rows.iter().map(|row| row[index].len()).fold(3, usize::max))
        .collect();

    let mut lines = Vec::new();
    for row in &rows {
        let cells = row.iter().zip(&widths);
        lines.push(Vec::from_iter(
            cells.map(|(text, width)| format!("{text:width$}")),
        ));
    }
    lines.insert(1, widths.iter().map(|&width| "-".repeat(width)).collect());

    let lines = lines.iter().map(|cells| cells.join(" | "));
    lines.map(|line| format!("| {line} |\n")).collect()
}

fn start_proxy(ca: &TestCa, upstream: &Upstream, trusted_proxy: &str) -> Proxy {
    let mut config = tls_proxy(
        ca,
        upstream,
        ", client_ca = 'ca.crt', client_auth = 'required'",
    )
    .set(
        "server",
        &format!("trusted_proxies = ['{trusted_proxy}/32']"),
    )
    .set("jwt", &format!("secret = '{JWT_SECRET}'"))
    .defaults("fingerprint.headers = ['X-Fingerprinted']")
    .defaults("caller_headers = { include = ['X-Included'], exclude = ['X-Excluded-Token'] }")
    .buffer_responses();

    for (route, Column { settings, .. }) in COLUMNS.iter().enumerate() {
        config = config.route(&format!(
            "name = 'route-{route}'\npath = '/{route}'\nmethods = ['POST']\n\
             key.sources = ['header:Idempotency-Key', 'request-hash']\nkey.window = '1h'\n\
             {settings}"
        ));
    }
    config.start()
}

#[test]
fn answers_are_those_in_the_matrix() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.strip_prefix("/me?") {
            Some(id) => exchange.respond(200, &[], json!({ "id": id }).to_string().as_bytes()),
            None => exchange.pay(),
        }
    }));
    let ca = TestCa::new();
    ca.issue("client", "client.test");
    let trusting = start_proxy(&ca, &upstream, "127.0.0.1");
    let distrusting = start_proxy(&ca, &upstream, "192.0.2.1");
    let connect =
        |address: &Address| TlsClient::with_client_cert(&ca, &ca, "client").connect(address);

    let mut sender = Sender {
        upstream: &upstream,
        client: connect(trusting.address()),
        lists_header: false,
        cells: 0,
        executions: 0,
    };
    let tables = [Key::Random, Key::Guessable, Key::Absent].map(|key| sender.table(key));

    let other_peer = Address::TcpFromOtherPeer(distrusting.address().tcp());
    let peers = [
        ("trusted", trusting.address()),
        ("local", distrusting.address()),
        ("other", &other_peer),
    ]
    .map(|(name, address)| (name, move || connect(address)));
    let (api_key, webhook) = (0, COLUMNS.len() - 1);
    let tables_by_peer = [
        (Key::Random, api_key),
        (Key::Guessable, api_key),
        (Key::Absent, api_key),
        (Key::Random, webhook),
    ]
    .map(|(key, route)| sender.table_by_peer(key, route, &peers));
    assert_eq!(upstream.executions_total(), sender.executions);

    let actual = [
        INTRODUCTION,
        &tables.concat(),
        INTRODUCTION_OF_PEERS,
        &tables_by_peer.concat(),
    ]
    .concat();
    if env::var_os("ONCEGATE_BLESS").is_some() {
        fs::write(repo_root().join(MATRIX), &actual).unwrap();
    }

    let expected = read_repo_file(MATRIX);
    for (number, (actual, expected)) in (1..).zip(actual.lines().zip(expected.lines())) {
        assert_eq!(actual, expected, "{MATRIX}:{number}");
    }
    assert_eq!(actual.len(), expected.len(), "{MATRIX}");
}
