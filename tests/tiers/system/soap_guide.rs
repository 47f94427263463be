//! Runs the example file for SOAP with the example lookup service, changing only the port and
//! `settle`.

use std::{net::TcpStream, process::Command, sync::Mutex};

use rusqlite::Connection;
use tempfile::TempDir;

use crate::support::{
    client::Req,
    example_api::KillOnDrop,
    metrics::Scrape,
    port::ReservedPort,
    proxy::Proxy,
    repo::{read_repo_file, repo_root},
    upstream::{Script, Upstream},
};

const SERVICE: &str = "docs/examples/lookup_service.py";
const EXAMPLE: &str = "docs/examples/soap.toml";

const ALICE: &str = "<Username>alice</Username><Password>alice</Password>";
const BOB: &str = "<Username>bob</Username><Password>bob</Password>";
const WRONG_PASSWORD: &str = "<Username>alice</Username><Password>guess&amp;1</Password>";

fn key(number: u8) -> String {
    format!("8e03978e-40d5-43dd-bc93-6894a57f93{number:02}")
}

fn envelope(header: &str, body: &str) -> String {
    let namespace = "http://schemas.xmlsoap.org/soap/envelope/";
    format!(
        "<s:Envelope xmlns:s=\"{namespace}\"><s:Header>{header}</s:Header>\
         <s:Body>{body}</s:Body></s:Envelope>"
    )
}

/// The upstream reads its behaviour from `nonce`.
fn transfer(key: &str, amount: u32, nonce: &str) -> Req {
    transfer_with(ALICE, key, amount, nonce)
}

fn transfer_with(login: &str, key: &str, amount: u32, nonce: &str) -> Req {
    let token = format!("{login}<Nonce>{nonce}</Nonce>");
    let header = format!(
        "<MessageID>{nonce}</MessageID>\
         <Security><Timestamp>{nonce}</Timestamp><UsernameToken Id='{nonce}'>{token}\
         <Created>{nonce}</Created></UsernameToken></Security>"
    );
    let body = format!(
        "<Transfer><RequestId>{key}</RequestId><To>Zoë &amp; \
         Co A/S +1</To><Amount>{amount}</Amount></Transfer>"
    );
    Req::new("POST", "/soap")
        .header("Content-Type", "text/xml")
        .body(envelope(&header, &body))
}

fn transfer_with_header(header: &str, key: &str) -> Req {
    let body = format!("<Transfer><RequestId>{key}</RequestId></Transfer>");
    Req::new("POST", "/soap")
        .header("Content-Type", "text/xml")
        .body(envelope(header, &body))
}

fn fault(code: &str) -> String {
    envelope(
        "",
        &format!("<s:Fault><faultcode>{code}</faultcode></s:Fault>"),
    )
}

fn printed_route() -> String {
    let file = read_repo_file(EXAMPLE);
    file.split_once("[[route]]").unwrap().1.to_owned()
}

/// Each user's password is its name. The fault for another password is in no `release_if`.
fn api(database: Connection) -> Upstream {
    let database = Mutex::new(database);
    Upstream::start(Script::on_request(move |exchange| {
        let body = String::from_utf8(exchange.request.body.bytes.clone()).unwrap();
        let text = |name: &str| {
            body.split(&format!("<{name}>"))
                .nth(1)
                .unwrap()
                .split('<')
                .next()
                .unwrap()
        };
        let behaviour = if text("Password") == text("Username") {
            text("Nonce")
        } else {
            "wrong"
        };
        if !matches!(behaviour, "wrong" | "fail-before") {
            exchange.execute();
            let insert = "INSERT INTO transfers (owner, request_id, recipient, amount) \
                          VALUES (?, ?, 'Zoë & Co A/S +1', ?)";
            let values = ["Username", "RequestId", "Amount"].map(text);
            database.lock().unwrap().execute(insert, values).unwrap();
        }
        let code = match behaviour {
            "wrong" => "axis2ns7:FailedAuthentication",
            "fail-before" | "fail-after" => "s:Server",
            _ => return exchange.respond(200, &[], envelope("", "<TransferResponse/>").as_bytes()),
        };
        exchange.respond(500, &[("Content-Type", "text/xml")], fault(code).as_bytes());
    }))
}

/// The example's route, in front of an API and the example's lookup service.
struct Deployment {
    proxy: Proxy,
    api: Upstream,
    database: Connection,
    _service: KillOnDrop,
    _port: ReservedPort,
    _dir: TempDir,
}

impl Deployment {
    /// Alice has made the transfer of 5 with the key `old_key`, whose record has expired.
    fn start(old_key: &str) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
        let (path, service_port) = (dir.path().join("bank.db"), port.address.port().to_string());
        let python = |script: &str| {
            let mut python = Command::new("python3");
            python.arg(repo_root().join(script)).arg(&path);
            python
        };

        let mut users = python("tests/tiers/apps/soap_users.py");
        assert!(users.args(["alice", "bob"]).status().unwrap().success());
        let database = Connection::open(&path).unwrap();
        let columns = "id INTEGER PRIMARY KEY, owner, request_id, recipient, amount INTEGER, \
                       status DEFAULT 'paid'";
        database
            .execute_batch(&format!(
                "CREATE TABLE transfers ({columns});
                 INSERT INTO transfers
                 VALUES (1, 'alice', '{old_key}', 'Zoë & Co A/S +1', 5, 'paid')"
            ))
            .unwrap();

        let api = api(Connection::open(&path).unwrap());
        let service = KillOnDrop(python(SERVICE).arg(&service_port).spawn().unwrap());
        let route = printed_route()
            .replace("9500", &service_port)
            .replace("\"2m\"", "\"0s\"");
        let proxy = Proxy::builder(&api).route(&route).start();
        proxy.wait_until("the service listens", || {
            TcpStream::connect(port.address).is_ok()
        });

        Self {
            proxy,
            api,
            database,
            _service: service,
            _port: port,
            _dir: dir,
        }
    }
}

#[test]
fn faults_are_resolved_by_the_example_lookup_service() {
    assert!(read_repo_file(SERVICE).lines().count() <= 75);
    let deployment = Deployment::start(&key(3));
    let (proxy, api, database) = (&deployment.proxy, &deployment.api, &deployment.database);

    proxy
        .send(&transfer("guessable", 1, "a"))
        .assert_problem(400, "key-invalid", "not-executed");
    proxy.send(&transfer(&key(1), 1, "a")).assert_executed(200);
    proxy.send(&transfer(&key(1), 1, "b")).assert_replayed(200);
    for password in ["<Password>guess</Password>", "<Password/>", ""] {
        let login = format!("<Username>alice</Username>{password}");
        proxy
            .send(&transfer_with(&login, &key(1), 1, "a"))
            .assert_problem(409, "caller-changed", "mismatch");
    }
    let checks = "oncegate_probe_checks_total{route=\"transfer\",verdict=\"executed\"}";
    proxy.wait_until("a check has passed", || {
        Scrape::fetch(proxy).get(checks) > 0.0
    });

    proxy
        .send(&transfer(&key(2), 1, "fail-after"))
        .assert_marked(500, "unknown");
    // A failed query must not read as "not executed".
    database
        .execute_batch("ALTER TABLE transfers RENAME TO hidden")
        .unwrap();
    proxy
        .send(&transfer(&key(2), 1, "c"))
        .assert_problem(409, "outcome-unknown", "unknown");
    database
        .execute_batch("ALTER TABLE hidden RENAME TO transfers")
        .unwrap();
    // An API may store the whitespace that oncegate trims from a placeholder.
    database
        .execute_batch(
            "UPDATE transfers SET request_id = ' ' || request_id, recipient = recipient || ' '",
        )
        .unwrap();
    let replay = proxy.send(&transfer(&key(2), 1, "d"));
    assert!(
        replay
            .assert_replayed(200)
            .text()
            .contains("<TransferResult>3<"),
        "{replay:?}"
    );
    assert_eq!(
        (replay.header("Content-Type"), api.executions_total()),
        (Some("text/xml; charset=utf-8"), 2)
    );

    proxy
        .send(&transfer(&key(3), 900, "fail-before"))
        .assert_marked(500, "unknown");
    proxy
        .send(&transfer(&key(3), 900, "e"))
        .assert_executed(200);
    assert_eq!(api.executions_total(), 3);
}

#[test]
fn transfer_that_is_not_paid_is_neither_replayed_nor_repeated() {
    let deployment = Deployment::start(&key(3));
    let (proxy, database) = (&deployment.proxy, &deployment.database);
    proxy.send(&transfer(&key(1), 1, "a")).assert_executed(200);
    let checks = "oncegate_probe_checks_total{route=\"transfer\",verdict=\"executed\"}";
    proxy.wait_until("a check has passed", || {
        Scrape::fetch(proxy).get(checks) > 0.0
    });

    let request = transfer(&key(2), 1, "fail-after");
    proxy.send(&request).assert_marked(500, "unknown");
    for status in ["pending", "declined"] {
        let update = "UPDATE transfers SET status = ? WHERE id = 3";
        database.execute(update, [status]).unwrap();
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
    }

    // A fault in `release_if` can leave a declined row before that of the successful retry.
    let insert = "INSERT INTO transfers \
                  SELECT 4, owner, request_id, recipient, amount, 'paid' FROM transfers \
                  WHERE id = 3";
    database.execute_batch(insert).unwrap();
    let replay = proxy.send(&request).assert_replayed(200).text();
    assert!(replay.contains("<TransferResult>4<"), "{replay}");
    assert_eq!(deployment.api.executions_total(), 2);
}

#[test]
fn probe_gives_no_receipt_to_a_wrong_password_or_another_user() {
    for login in [WRONG_PASSWORD, BOB] {
        let deployment = Deployment::start(&key(1));
        let proxy = &deployment.proxy;
        let request = transfer_with(login, &key(1), 5, "fail-before");

        proxy.send(&request).assert_marked(500, "unknown");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");

        proxy.wait_log_text("403");
        assert_eq!(proxy.log_count("guess"), 0);
        assert_eq!(deployment.api.executions_total(), 0);
    }
}

#[test]
fn standard_fault_for_a_wrong_password_releases_the_key() {
    let api = Upstream::payments();
    let proxy = Proxy::builder(&api).route(&printed_route()).start();

    let mut faults = vec![fault("soap11env:Client.AuthenticationError")];
    for prefix in ["wsse", "a", "ns1"] {
        let code = format!("{prefix}:FailedAuthentication");
        let soap_1_2 = format!(
            "<s:Fault><s:Code><s:Value>s:Sender</s:Value>\
             <s:Subcode><s:Value>{code}</s:Value></s:Subcode></s:Code></s:Fault>"
        );
        faults.extend([fault(&code), envelope("", &soap_1_2)]);
    }

    for fault in faults {
        api.set_script(Script::on_request(move |exchange| {
            exchange.respond(500, &[("Content-Type", "text/xml")], fault.as_bytes());
        }));
        proxy
            .send(&transfer_with(WRONG_PASSWORD, &key(1), 1, "a"))
            .assert_released(500);
    }

    api.set_script(Script::pay());
    proxy.send(&transfer(&key(1), 1, "b")).assert_executed(201);
    assert_eq!(api.executions_total(), 1);
}

/// Returns a fault in SOAP 1.1 and 1.2, as Apache CXF 4.2 writes it with the status 500. The source
/// is its `Soap11FaultOutInterceptor`, `Soap12FaultOutInterceptor` and `WSS4JUtils`.
fn cxf_faults(wss4j_code: Option<&str>, text: &str) -> [String; 2] {
    let (code, subcode) = match wss4j_code {
        Some(name) => {
            let value = format!(r#"xmlns:ns1="http://ws.apache.org/wss4j">ns1:{name}"#);
            (
                format!("<faultcode {value}</faultcode>"),
                format!("<soap:Subcode><soap:Value {value}</soap:Value></soap:Subcode>"),
            )
        }
        None => (
            "<faultcode>soap:Client</faultcode>".to_owned(),
            String::new(),
        ),
    };
    let soap_1_1 = format!("{code}<faultstring>{text}</faultstring>");
    let soap_1_2 = format!(
        "<soap:Code><soap:Value>soap:Sender</soap:Value>{subcode}</soap:Code>\
         <soap:Reason><soap:Text xml:lang=\"en\">{text}</soap:Text></soap:Reason>"
    );

    [
        ("http://schemas.xmlsoap.org/soap/envelope/", soap_1_1),
        ("http://www.w3.org/2003/05/soap-envelope", soap_1_2),
    ]
    .map(|(namespace, fault)| {
        format!(
            "<soap:Envelope xmlns:soap=\"{namespace}\"><soap:Body>\
             <soap:Fault>{fault}</soap:Fault></soap:Body></soap:Envelope>"
        )
    })
}

#[test]
fn cxf_releases_the_key_for_a_refused_request_but_not_for_an_unsigned_response() {
    let refusals = cxf_faults(
        Some("SecurityError"),
        "A security error was encountered when verifying the message",
    );
    // `WSS4JOutInterceptor` raises this after the operation has run.
    let failures = cxf_faults(None, "Security processing failed.");

    for (refusal, failure) in refusals.into_iter().zip(failures) {
        let api = Upstream::start(Script::on_request(move |exchange| {
            let mut fault = &refusal;
            if String::from_utf8_lossy(&exchange.request.body.bytes).contains(ALICE) {
                exchange.execute();
                fault = &failure;
            }
            exchange.respond(500, &[("Content-Type", "text/xml")], fault.as_bytes());
        }));
        let no_lookup_service = ReservedPort::new();
        let route =
            printed_route().replace("127.0.0.1:9500", &no_lookup_service.address.to_string());
        let proxy = Proxy::builder(&api).route(&route).start();

        proxy
            .send(&transfer_with(WRONG_PASSWORD, &key(1), 1, "a"))
            .assert_released(500);
        proxy
            .send(&transfer(&key(1), 1, "b"))
            .assert_marked(500, "unknown");
        proxy
            .send(&transfer(&key(1), 1, "c"))
            .assert_problem(409, "outcome-unknown", "unknown");

        assert_eq!(api.executions_total(), 1);
    }
}

#[test]
fn key_in_capitals_is_found_although_the_api_stores_it_in_lower_case() {
    let deployment = Deployment::start(&key(3));
    let proxy = &deployment.proxy;
    proxy.send(&transfer(&key(1), 1, "a")).assert_executed(200);
    let checks = "oncegate_probe_checks_total{route=\"transfer\",verdict=\"executed\"}";
    proxy.wait_until("a check has passed", || {
        Scrape::fetch(proxy).get(checks) > 0.0
    });

    let request = transfer(&key(2).to_uppercase(), 1, "fail-after");
    proxy.send(&request).assert_marked(500, "unknown");
    let update = "UPDATE transfers SET request_id = lower(request_id)";
    deployment.database.execute_batch(update).unwrap();

    let replay = proxy.send(&request).assert_replayed(200).text();
    assert!(replay.contains("<TransferResult>3<"), "{replay}");
    assert_eq!(deployment.api.executions_total(), 2);
}

#[test]
fn basic_and_saml_clients_get_replays_with_the_scope_from_the_comment() {
    let basic = |secret: &str| {
        transfer_with_header("", &key(1)).header("Authorization", &format!("Basic {secret}"))
    };
    let saml = |secret: &str| {
        let signature = format!("<Signature><SignatureValue>{secret}</SignatureValue></Signature>");
        let header = format!("<Security><Assertion>{signature}</Assertion></Security>");
        transfer_with_header(&header, &key(1))
    };

    let file = read_repo_file(EXAMPLE);
    let comment = file.split_once("[upstream]").unwrap().0;
    let entries: Vec<&str> = comment.split('"').skip(1).step_by(2).collect();
    assert_eq!(entries.len(), 2);

    let requests = [["YTph", "YTpi"].map(basic), ["YTph", "YTpi"].map(saml)];
    for (entry, [request, stranger]) in entries.into_iter().zip(requests) {
        let api = Upstream::payments();
        let as_printed = Proxy::builder(&api).route(&printed_route()).start();
        as_printed
            .send(&request)
            .assert_problem(400, "caller-unknown", "not-executed");

        let route = printed_route().replace("scope = [", &format!("scope = ['{entry}',"));
        let proxy = Proxy::builder(&api).route(&route).start();
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
        proxy
            .send(&stranger)
            .assert_problem(409, "caller-changed", "mismatch");
        assert_eq!(api.executions_total(), 1);
    }
}

#[test]
fn request_with_two_security_headers_is_refused() {
    let api = Upstream::payments();
    let proxy = Proxy::builder(&api).route(&printed_route()).start();

    let header = format!(
        "<Security s:actor='urn:gateway'/>\
         <Security><UsernameToken>{ALICE}</UsernameToken></Security>"
    );
    proxy
        .send(&transfer_with_header(&header, &key(1)))
        .assert_problem(400, "request-invalid", "not-executed");
    assert!(api.requests().is_empty());
}
