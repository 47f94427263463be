//! Parse Server and its JavaScript SDK, which sends credentials in the body, with the example's
//! file as printed.

use std::{
    env, fs,
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    Deployment, GIVE_UP_AFTER, OPERATIONS,
    faults::{App, Fault, Faults, Lock, try_send, wait_until_up},
    process_group::ProcessGroup,
    support::{
        admin,
        encryption::write_key_files,
        fault_relay::FaultRelay,
        http1::Address,
        metrics::Scrape,
        port::ReservedPort,
        postgres::PostgresServer,
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
        repo::read_repo_file,
        upstream::{Request, Script, Upstream},
    },
    tools,
};

const EXAMPLE: &str = "docs/examples/parse.toml";
const USERS: usize = 8;
const OPERATOR_INTERVAL: Duration = Duration::from_secs(2);
const PAYMENTS_PATH: &str = "/parse/classes/Payment";

/// Parse Server on its own PostgreSQL server, killed on drop.
struct ParseServer {
    process: Mutex<Option<ProcessGroup>>,
    database: PostgresServer,
    port: ReservedPort,
}

impl ParseServer {
    fn start() -> Self {
        let server = Self {
            process: Mutex::default(),
            database: PostgresServer::start(),
            port: ReservedPort::new(),
        };
        server.restart(|| ());

        // Parse Server creates its tables concurrently, so the limit starts afterwards.
        server
            .database
            .sql("ALTER ROLE app SET lock_timeout = '200ms'");
        server.restart(|| ());
        server
    }

    /// Returns `columns` of each payment, directly from the database and ordered by amount.
    fn payments(&self, columns: &str) -> Vec<String> {
        let query = format!(r#"SELECT {columns} FROM "Payment" ORDER BY amount"#);
        let rows = self.database.sql(&query);
        rows.lines().map(str::to_owned).collect()
    }

    /// Waits for a locked table, unlike the server's own queries.
    fn has_payment(&self, stamp: &str) -> bool {
        let query =
            format!(r#"SET lock_timeout = 0; SELECT 1 FROM "Payment" WHERE reference = '{stamp}'"#);
        !self.database.sql(&query).trim().is_empty()
    }

    /// Starts a relay that loses the response to every new payment.
    fn start_lossy_relay(&self) -> Upstream {
        let address = self.address();
        Upstream::start(Script::on_request(move |exchange| {
            let request = [&exchange.request.head.raw[..], &exchange.request.body.bytes].concat();
            let response = try_send(&address, &request).unwrap();

            if exchange.request.target == PAYMENTS_PATH && response.status == 201 {
                exchange.close();
            } else {
                exchange.send(&[response.head.raw, response.body].concat());
            }
        }))
    }
}

impl App for ParseServer {
    fn address(&self) -> Address {
        Address::Tcp(self.port.address)
    }

    fn restart(&self, while_down: impl FnOnce()) {
        let mut process = self.process.lock().unwrap();
        *process = None;
        while_down();

        let mut server = node("server.js");
        server.args([self.port.address.port().to_string(), self.database.url()]);
        // In any other environment, Express prints a stack trace for each injected fault.
        server.env("NODE_ENV", "test");
        *process = Some(ProcessGroup::start(&mut server));
        wait_until_up(&self.address(), || "Parse Server did not start".to_owned());
    }

    fn lock(&self, lock: Lock) -> impl Sized {
        let mode = match lock {
            Lock::Writes => "EXCLUSIVE",
            Lock::ReadsAndWrites => "ACCESS EXCLUSIVE",
        };
        self.database
            .begin(&format!(r#"LOCK "Payment" IN {mode} MODE"#))
    }

    /// Users send identical payments, so only the name of the device tells whose this one is.
    fn operation(request: &Request) -> Option<usize> {
        let body: Value = serde_json::from_slice(&request.body.bytes).ok()?;
        let round = usize::try_from(body["amount"].as_u64()?).ok()? - 1;
        let (name, _) = body["_InstallationId"].as_str()?.split_once('/')?;
        let user: usize = name.strip_prefix("user-")?.parse().ok()?;

        Some(round * USERS + user)
    }
}

/// Returns a command that runs a script in `parse`, with Parse's packages and Playwright.
fn node(script: &str) -> Command {
    let packages = ["parse/node_modules", "node/node_modules"].map(tools::installed);
    let mut node = tools::node(&format!("../apps/parse/{script}"));
    node.env("NODE_PATH", env::join_paths(packages).unwrap());
    node
}

/// Runs the example's file on `port`, where a restart listens too.
fn start_proxy(upstream: &Upstream, port: &ReservedPort) -> Proxy {
    let config = ProxyBuilder::new(&upstream.url())
        .env("ONCEGATE_UPSTREAM", &upstream.url())
        .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN)
        .flag(&format!("--listen={}", port.address))
        .flag("--admin=127.0.0.1:0");
    fs::write(config.file(), read_repo_file(EXAMPLE)).unwrap();
    write_key_files(config.dir());

    let mut proxy = Proxy::spawn(config);
    proxy.find_listeners();
    proxy.wait_ready();
    proxy
}

fn server_url(address: &Address) -> String {
    format!("http://{}/parse", address.tcp())
}

fn deploy() -> Deployment<ParseServer> {
    let faults = Arc::new(Faults::new(ParseServer::start()));
    let (relay, port) = (faults.start_relay(), ReservedPort::new());
    *faults.proxy.lock().unwrap() = Some(start_proxy(&relay, &port));

    Deployment {
        faults,
        relay,
        address: Address::Tcp(port.address),
        _port: port,
    }
}

/// Acts as the operator, who frees the key of each unknown outcome that has no payment. The probe
/// must resolve the others. Returns the number of keys that were freed.
fn free_unsaved_payments(faults: &Faults<ParseServer>) -> usize {
    let unknown = admin::list_all(
        faults.proxy.lock().unwrap().as_ref().unwrap(),
        "state=unknown",
    );

    let mut freed = 0;
    for record in unknown {
        if faults.app.has_payment(record["stamp"].as_str().unwrap()) {
            continue;
        }

        let verdict =
            json!({ "executed": false, "attempt": record["attempt"], "reason": "not saved" });
        let proxy = faults.proxy.lock().unwrap();
        let response = admin::resolve(proxy.as_ref().unwrap(), &admin::id_of(&record), verdict);
        freed += usize::from(response.status == 200);
    }
    freed
}

#[test]
fn every_payment_is_made_exactly_once_and_shown_only_to_its_user() {
    let deployment = deploy();
    let mut clients = node("payments.js");
    clients
        .arg(server_url(&deployment.address))
        .args([USERS, OPERATIONS].map(|count| count.to_string()))
        .arg(GIVE_UP_AFTER.as_secs().to_string());

    let mut freed = 0;
    let clients = thread::spawn(move || tools::stdout(&mut clients));
    while !clients.is_finished() {
        freed += free_unsaved_payments(&deployment.faults);
        thread::sleep(OPERATOR_INTERVAL);
    }
    let receipts: Vec<Value> = serde_json::from_str(&clients.join().unwrap()).unwrap();

    let rows = deployment
        .faults
        .app
        .payments(r#""objectId", payer, "idempotencyKey", amount"#);
    let faults = deployment.faults.assert_all_injected(0..OPERATIONS);
    let renewed = receipts.iter().filter(|receipt| receipt["renewed"] == true);
    let renewed = renewed.count();
    println!(
        "Parse: {} rows, {renewed} finished after a new login, {freed} freed, {faults:?}",
        rows.len()
    );

    assert_eq!((receipts.len(), rows.len()), (OPERATIONS, OPERATIONS));
    for (number, receipt) in receipts.iter().enumerate() {
        let (payer, amount) = (format!("user-{}", number % USERS), number / USERS + 1);
        let [id, key] = ["id", "key"].map(|field| receipt[field].as_str().unwrap());

        let row = format!("{id}|{payer}|{key}|{amount}");
        assert!(rows.contains(&row), "the database lacks {row}");
        assert_eq!(receipt["payer"], payer);
        assert_eq!(receipt["repeated"], json!({ "id": id, "payer": payer }));
    }

    // The SDK gives up when oncegate closes the connection, so each crash has led to a new login.
    assert!(
        renewed >= faults[&Fault::ProxyKilledBeforeCommit] + faults[&Fault::ProxyKilledAfterCommit]
    );

    let proxy = deployment.faults.proxy.lock().unwrap();
    let records = admin::list_all(proxy.as_ref().unwrap(), "");
    drop(proxy);
    assert_eq!(records.len(), OPERATIONS);
    for record in records {
        assert_eq!(record["state"], "completed", "{record}");
    }
    deployment.expect_no_problem();
}

#[test]
fn payment_that_its_payer_cannot_read_is_not_made_again() {
    let server = ParseServer::start();
    let relay = FaultRelay::start(server.address());
    // If the file ever sets `settle`, the retries must arrive after that time.
    let settle = regex::Regex::new(r"(?m)^probe\.settle = .*").unwrap();
    let file = read_repo_file(EXAMPLE);
    let file = settle.replace(&file, "probe.settle = '0s'");
    let proxy = Proxy::with_printed_file(&format!("http://{}", relay.address()), &file);
    let pay = |arguments: &[&str]| {
        let mut client = node("pay_once.js");
        tools::stdout(client.arg(server_url(proxy.address())).args(arguments))
    };

    // oncegate trusts a probe only after it has found a payment.
    assert_eq!(pay(&["order-1", "1"]), "paid\n");
    let checks = r#"oncegate_probe_checks_total{route="create-payment",verdict="executed"}"#;
    proxy.wait_until("a check has passed", || {
        Scrape::fetch(&proxy).get(checks) > 0.0
    });

    relay.lose_reply_to(b"order-2");
    let result = pay(&["order-2", "2", "accounting"]);

    assert_eq!(server.payments("amount"), ["1", "2"]);
    assert!(result.starts_with("error: "), "{result}");
    let record = admin::single_record(&proxy, "state=unknown");
    assert!(server.has_payment(record["stamp"].as_str().unwrap()));
}

#[test]
fn logins_queries_and_updates_work_and_a_replay_needs_a_session() {
    let server = ParseServer::start();
    let (relay, port) = (server.start_lossy_relay(), ReservedPort::new());
    let proxy = start_proxy(&relay, &port);

    tools::stdout(node("calls.js").arg(server_url(proxy.address())));

    assert_eq!(server.payments("amount"), ["2", "3", "4", "6"]);
}

#[test]
fn batches_functions_and_jobs_pay_once_and_errors_are_readable() {
    let server = ParseServer::start();
    let relay = FaultRelay::start(server.address());
    let upstream = format!("http://{}", relay.address());
    let proxy = Proxy::with_printed_file(&upstream, &read_repo_file(EXAMPLE));
    relay.lose_reply_to(br#""idempotencyKey":"lost""#);

    tools::stdout(node("repeats.js").arg(server_url(proxy.address())));

    let amounts = Vec::from_iter((1..=11).map(|amount| amount.to_string()));
    assert_eq!(server.payments("amount"), amounts);
    admin::single_record(&proxy, "state=unknown");
}

#[test]
fn page_on_another_origin_reads_a_502_only_for_a_request_with_a_key() {
    let server = ParseServer::start();
    let (relay, port) = (server.start_lossy_relay(), ReservedPort::new());
    let proxy = start_proxy(&relay, &port);

    let seen = tools::stdout(node("page.js").arg(server_url(proxy.address())));

    // The SDK retries a 502 that it can read, which would repeat the payment without a key.
    assert_eq!(
        serde_json::from_str::<Value>(&seen).unwrap(),
        json!({
            "fetch": "502 unknown urn:oncegate:problem:outcome-unknown",
            "keyInBody": "paid by alice",
            "keyInHeader": "paid by alice",
            "withoutKey": "Failed to fetch",
        })
    );
    assert_eq!(server.payments("amount"), ["1", "2", "3", "4"]);
}
