//! Parse Server and its JavaScript SDK, which sends credentials in the body, with the example's
//! file as printed.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
    sync::Mutex,
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    Deployment, GIVE_UP_AFTER, OPERATIONS,
    faults::{App, Fault, Faults, Lock, wait_until_up},
    process_group::ProcessGroup,
    support::{
        admin,
        comparison::{Difference, assert_same_except},
        encryption::write_key_files,
        fault_relay::FaultRelay,
        http1::Address,
        metrics::Scrape,
        port::ReservedPort,
        postgres::PostgresServer,
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
        redis::RedisServer,
        repo::read_repo_file,
        upstream::Request,
    },
    tools,
};

const EXAMPLE: &str = "docs/examples/parse.toml";
const USERS: usize = 8;
const OPERATOR_INTERVAL: Duration = Duration::from_secs(2);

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

fn server_url(address: &Address) -> String {
    format!("http://{}/parse", address.tcp())
}

/// The example on Redis, and a relay to Parse Server that a client can also use directly.
struct Network {
    server: ParseServer,
    /// While this is `None`, `port` refuses connections, as that of a stopped server does.
    relay: Option<FaultRelay>,
    port: ReservedPort,
    store: RedisServer,
    proxy: Proxy,
}

impl Network {
    fn start() -> Self {
        let (server, port) = (ParseServer::start(), ReservedPort::new());
        let relay = FaultRelay::start_on(port.address, server.address());
        let store = RedisServer::start();

        let upstream = format!("http://{}", port.address);
        let config = ProxyBuilder::new(&upstream)
            .env("ONCEGATE_UPSTREAM", &upstream)
            .env("ONCEGATE_STORE", &store.url())
            .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN);
        fs::write(config.file(), read_repo_file(EXAMPLE)).unwrap();
        write_key_files(config.dir());

        let args = ["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
        let proxy = Proxy::spawn_with(&config, &args);
        proxy.wait_ready();

        Self {
            server,
            relay: Some(relay),
            port,
            store,
            proxy,
        }
    }

    /// Runs `script` against `address`, causes the faults that it asks for, and returns its result.
    fn run(&mut self, script: &str, address: &Address) -> Value {
        let mut command = node(script);
        command.arg(server_url(address));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = command.spawn().unwrap();
        let mut replies = client.stdin.take().unwrap();

        let mut result = None;
        for line in BufReader::new(client.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            match line.split_once(' ') {
                Some(("stop", "API")) => self.stop_relay(),
                Some(("start", "API")) => {
                    let relay = FaultRelay::start_on(self.port.address, self.server.address());
                    self.relay = Some(relay);
                }
                Some(("stop", "store")) => {
                    self.store.kill();
                    self.proxy.wait_not_ready();
                }
                Some(("start", "store")) => {
                    self.store.restart();
                    self.proxy.wait_ready();
                }
                Some(("lose", amount)) => {
                    let relay = self.relay.as_ref().unwrap();
                    relay.lose_reply_to(format!(r#""amount":{amount}"#).as_bytes());
                }
                Some(_) | None => {
                    result = Some(serde_json::from_str(&line).expect(&line));
                    break;
                }
            }
            writeln!(replies).unwrap();
        }

        drop(replies);
        assert!(client.wait().unwrap().success(), "{script} failed");
        result.unwrap()
    }

    fn stop_relay(&mut self) {
        self.relay = None;

        let address = Address::Tcp(self.port.address);
        self.proxy.wait_until("the port refuses connections", || {
            address.connect().is_err()
        });
    }

    /// Returns the amount of each payment, in ascending order.
    fn amounts(&self) -> String {
        self.server.payments("amount").join(" ")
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
    let deployment = Deployment::with_file(ParseServer::start(), &read_repo_file(EXAMPLE));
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

/// The differences that keep a payment from being made twice.
fn prevented_duplicates() -> Vec<Difference> {
    vec![
        Difference {
            scenario: "repeated calls",
            proxied: json!(vec!["1 paid"; 6]),
            reason: "each repeat gets the replay",
        },
        Difference {
            scenario: "repeat with another session and version",
            proxied: json!("1 paid"),
            reason: "the user is the caller",
        },
        Difference {
            scenario: "repeat of a function that pays and fails",
            proxied: json!({ "codes": [101, 101], "payments": 1 }),
            reason: "the error is replayed",
        },
        Difference {
            scenario: "reused key",
            proxied: json!(100),
            reason: "a batch has already paid with this key",
        },
        Difference {
            scenario: "lost response",
            proxied: json!("paid by alice"),
            reason: "the SDK retries the 502, and the probe finds the payment",
        },
        Difference {
            scenario: "lost response of a batch",
            proxied: json!("unknown"),
            reason: "the SDK retries the 502, and a batch has no probe",
        },
        Difference {
            scenario: "queued save whose response was lost",
            proxied: json!({ "queued": 1, "payments": 1 }),
            reason: "the SDK queues the save until the probe has found it",
        },
        Difference {
            scenario: "payments without a key",
            proxied: json!([100, 100]),
            reason: "they are refused, because the SDK would repeat them after a 502",
        },
        Difference {
            scenario: "queued save without idempotencyKey whose response was lost",
            proxied: json!({ "withoutKey": { "queued": 1, "payments": 0 }, "payments": 1 }),
            reason: "it stays queued until it has the key, because each attempt has a new header",
        },
        Difference {
            scenario: "store outage",
            proxied: json!({ "save": 100, "queued": 1, "payments": 1 }),
            reason: "no payment is forwarded without a record",
        },
    ]
}

/// The differences that the example's comments warn of.
fn limits() -> Vec<Difference> {
    vec![
        Difference {
            scenario: "guest's payment",
            proxied: json!([209, 209]),
            reason: "the lookup refuses the guest before the class or the function does",
        },
        Difference {
            scenario: "master key's payment",
            proxied: json!(209),
            reason: "the lookup needs a session",
        },
        Difference {
            scenario: "lost response of another function",
            proxied: json!(2),
            reason: "the SDK retries a 502, but not a closed connection",
        },
    ]
}

#[test]
fn application_sees_the_same_as_without_oncegate() {
    let mut network = Network::start();

    let direct = network.run("application.js", &Address::Tcp(network.port.address));
    let direct_amounts = network.amounts();
    let tables = r#"TRUNCATE "Payment", "Order", "_Session", "_User""#;
    network.server.database.sql(tables);

    let address = network.proxy.address().clone();
    let proxied = network.run("application.js", &address);

    let intended = Vec::from_iter(prevented_duplicates().into_iter().chain(limits()));
    assert_same_except(&direct, &proxied, &intended);
    assert_eq!(
        proxied["API outage"],
        json!({ "errors": [100, 100, 111, 100], "queued": 2, "payments": 1, "orders": 1 })
    );
    assert_eq!(
        direct_amounts,
        "1 2 3 4 5 5 6 6 7 7 8 8 9 9 10 10 11 11 12 12 13 14 15 16 17 18 18 20 22 22 23 24 25 \
         31 32 33 34 35"
    );
    assert_eq!(
        network.amounts(),
        "1 2 3 4 5 6 7 8 9 10 11 12 13 15 16 17 20 22 22 24 24 25 31 33 34 35"
    );
}

#[test]
fn first_lines_exclude_the_calls_that_pay_twice() {
    let file = read_repo_file(EXAMPLE);
    let (first_lines, _) = file.split_once("[upstream]").unwrap();
    let (_, excluded) = first_lines.split_once("Not protected").unwrap();

    for call in ["credentials in headers", "master key", "functions"] {
        assert!(excluded.contains(call), "{call}");
    }
}

#[test]
fn page_on_another_origin_retries_and_queues_only_a_protected_call() {
    let mut network = Network::start();

    let address = network.proxy.address().clone();
    let seen = network.run("page.js", &address);

    // The SDK retries a 502 that it can read, which would repeat the unprotected function.
    assert_eq!(
        seen,
        json!({
            "fetch": "502 unknown urn:oncegate:problem:outcome-unknown",
            "keyInBody": "paid by alice",
            "unprotected": "Failed to fetch",
            "keyInHeader": 100,
            "queuedWithoutKey": [1, 1],
            "API outage": { "code": 100, "queued": 1, "left": 0 },
            "store outage": { "code": 100, "queued": 1, "left": 0 },
        })
    );
    assert_eq!(network.amounts(), "1 2 3 4 5 6");
}
