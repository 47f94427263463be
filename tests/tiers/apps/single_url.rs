//! A SOAP service with its lookup service, and a GraphQL server, each behind its example file.

use std::{collections::BTreeSet, path::PathBuf, sync::Mutex, thread, time::Duration};

use rusqlite::Connection;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    ARRIVAL_INTERVAL, Deployment, GIVE_UP_AFTER, OPERATIONS,
    bank::gunicorn,
    faults::{App, Lock, START_TIMEOUT, wait_until_up},
    process_group::ProcessGroup,
    scenarios::{outage_differences, run_directly, run_proxied},
    send_with_retries,
    server::Server,
    support::{
        client::{Req, Response, parallel},
        comparison::{Difference, assert_same_except},
        http1::Address,
        port::ReservedPort,
        repo::{read_repo_file, repo_root},
        upstream::Request,
    },
    tools,
};

/// A Python application on SQLite, killed on drop.
struct Service {
    process: Mutex<Option<ProcessGroup>>,
    module: &'static str,
    port: ReservedPort,
    dir: TempDir,
}

impl Service {
    fn start(module: &'static str) -> Self {
        let service = Self {
            process: Mutex::default(),
            module,
            port: ReservedPort::new(),
            dir: TempDir::new().unwrap(),
        };
        for table in ["transfers", "refunds", "vouchers"] {
            let columns = "id INTEGER PRIMARY KEY, owner, request_id, recipient, amount INTEGER, \
                           status DEFAULT 'paid'";
            service
                .connect()
                .execute_batch(&format!("CREATE TABLE {table} ({columns})"))
                .unwrap();
        }
        service.restart(|| ());
        service
    }

    fn database(&self) -> PathBuf {
        self.dir.path().join("app.db")
    }

    fn connect(&self) -> Connection {
        let database = Connection::open(self.database()).unwrap();
        database.busy_timeout(START_TIMEOUT).unwrap();
        database
    }

    /// Returns the IDs of the rows in `table` that satisfy the SQL `condition`.
    fn rows(&self, table: &str, condition: &str) -> Vec<i64> {
        let database = self.connect();
        let mut query = database
            .prepare(&format!("SELECT id FROM {table} WHERE {condition}"))
            .unwrap();
        query
            .query_map([], |row| row.get(0))
            .unwrap()
            .map(Result::unwrap)
            .collect()
    }

    /// Puts oncegate in front of the service, with `file` and a shorter `probe.settle`.
    fn deploy(self, file: &str) -> Deployment<Self> {
        Deployment::with_file(self, &file.replace("\"2m\"", "\"20s\""))
    }
}

impl App for Service {
    fn address(&self) -> Address {
        Address::Tcp(self.port.address)
    }

    fn restart(&self, while_down: impl FnOnce()) {
        let mut process = self.process.lock().unwrap();
        *process = None;
        while_down();
        let mut server = gunicorn(self.module, self.port.address);
        server.env("APP_DATABASE", self.database());
        *process = Some(ProcessGroup::start(&mut server));
        wait_until_up(&self.address(), || format!("{} did not start", self.module));
    }

    fn lock(&self, lock: Lock) -> impl Sized {
        let database = self.connect();
        database
            .execute_batch(if lock == Lock::Writes {
                "BEGIN IMMEDIATE"
            } else {
                "BEGIN EXCLUSIVE"
            })
            .unwrap();
        database
    }

    fn operation(request: &Request) -> Option<usize> {
        match String::from_utf8_lossy(&request.body.bytes).split_once(SOAP_KEY_PREFIX) {
            Some((_, rest)) => rest[..12].parse().ok(),
            None => request.operation().parse().ok(),
        }
    }

    fn is_success(response: &Response) -> bool {
        response.status == 200 && !response.text().contains("\"errors\"")
    }
}

/// Precedes the operation's number in the keys of `soap_clients.py`.
const SOAP_KEY_PREFIX: &str = "00000000-0000-4000-8000-";

/// The SOAP service with the example's lookup service.
struct SoapBank {
    service: Service,
    /// The example, with the lookup service's address.
    file: String,
    _lookup: Server,
    _port: ReservedPort,
}

impl SoapBank {
    fn start() -> Self {
        let (service, port) = (Service::start("soap_bank"), ReservedPort::new());
        let mut users = tools::python();
        users.arg("../apps/soap_users.py").arg(service.database());
        tools::stdout(users.args(["alice", "bob"]));

        let mut lookup = tools::python();
        lookup
            .arg(repo_root().join("docs/examples/lookup_service.py"))
            .arg(service.database())
            .arg(port.address.port().to_string());
        let file = read_repo_file("docs/examples/soap.toml");

        Self {
            service,
            file: file.replace("127.0.0.1:9500", &port.address.to_string()),
            _lookup: Server::start(&mut lookup, port.address),
            _port: port,
        }
    }
}

#[test]
fn soap_application_sees_the_same_through_oncegate() {
    let script = || {
        let mut python = tools::python();
        python.arg("../apps/soap_application.py");
        python
    };

    let service = Service::start("soap_bank");
    let restart = |while_down: &mut dyn FnMut()| service.restart(while_down);
    let direct = run_directly(script(), &service.address(), &restart);
    assert_eq!(service.rows("transfers", "true").len(), 10);

    let bank = SoapBank::start();
    let restart = |while_down: &mut dyn FnMut()| bank.service.restart(while_down);
    let proxied = run_proxied(script(), &bank.service.address(), &restart, &bank.file);

    let [api, store] = outage_differences([json!(6), json!(7)], &json!(1050));
    let guest = Difference {
        scenario: "guest",
        proxied: json!(["status 400", 5]),
        reason: "a client without a password may have a credential that oncegate cannot see",
    };
    let duplicate = Difference {
        scenario: "duplicate",
        proxied: json!([8, 8, "status 409"]),
        reason: "a retry gets the replay, but not as another user",
    };
    assert_same_except(&direct, &proxied, &[api, store, guest, duplicate]);
    assert_eq!(bank.service.rows("transfers", "true").len(), 8);
}

#[test]
fn every_soap_transfer_is_made_exactly_once() {
    let bank = SoapBank::start();
    let deployment = bank.service.deploy(&bank.file);

    let mut clients = tools::python();
    clients.args([
        "../apps/soap_clients.py",
        &format!("http://{}/soap", deployment.address.tcp()),
    ]);
    clients.arg(OPERATIONS.to_string());
    clients.args([ARRIVAL_INTERVAL, GIVE_UP_AFTER].map(|time| time.as_secs_f64().to_string()));
    let results: Vec<(i64, usize)> = serde_json::from_str(&tools::stdout(&mut clients)).unwrap();

    let (service, requests) = (&deployment.faults.app, deployment.relay.requests());
    let rows = service.rows("transfers", "owner = 'alice'").len();
    let attempts: usize = results.iter().map(|(_, attempts)| attempts).sum();
    println!("spyne: {OPERATIONS} operations, {attempts} requests, {rows} rows");
    println!(
        "spyne: {:?}",
        deployment.faults.assert_all_injected(0..OPERATIONS)
    );
    assert_eq!((results.len(), rows), (OPERATIONS, OPERATIONS));
    for (number, (row, _)) in results.iter().enumerate() {
        assert_eq!(
            service.rows(
                "transfers",
                &format!("request_id = '{SOAP_KEY_PREFIX}{number:012}'")
            ),
            [*row]
        );
    }
    // Some operations reached the service again, and then with another time.
    let bodies: Vec<_> = requests
        .iter()
        .filter(|request| Service::operation(request).is_some())
        .map(|sent| &sent.body.bytes)
        .collect();
    assert!(bodies.len() > OPERATIONS && BTreeSet::from_iter(&bodies).len() == bodies.len());
    deployment.expect_no_problem();
}

/// Returns the body of a call of the mutation `name`. The spaces would not survive if it were
/// serialized again.
fn mutation(name: &str, recipient: &str) -> String {
    let field = name[..1].to_lowercase() + &name[1..];
    let query = format!("mutation {name}($input: Details!) {{ {field}(input: $input) {{ id }} }}");
    let variables = json!({ "input": { "to": recipient, "amount": 1050 } });
    format!(r#"{{ "operationName": "{name}", "query": "{query}", "variables": {variables} }}"#)
}

fn call(user: &str, name: &str, recipient: &str) -> Req {
    Req::post("/graphql")
        .auth(user)
        .body(mutation(name, recipient))
}

#[test]
fn every_identical_graphql_mutation_is_made_exactly_once() {
    /// The calls of the two mutations without a stamp. Their numbers go through one cycle of the
    /// faults.
    const UNSTAMPED: usize = 50;
    let unstamped = |index: usize| {
        let (name, table) = [("CreateRefund", "refunds"), ("SendVoucher", "vouchers")][index % 2];
        (
            OPERATIONS + index,
            name,
            table,
            format!("recipient {index}"),
        )
    };
    // These calls have no planned fault, and get an error inside a 200 after their commit.
    let with_failure = |request: Req, number: usize| {
        if number % 10 == 3 {
            request.header("X-Mail-Server", "down")
        } else {
            request
        }
    };

    let other_mutations = "[[route]]\nname = 'others'\npath = '/graphql'\nmode = 'enforce'\n";
    let file = read_repo_file("docs/examples/graphql.toml") + other_mutations;
    let deployment = Service::start("graphql_bank").deploy(&file);
    let (transfers, others) = thread::scope(|scope| {
        let others = scope.spawn(|| {
            parallel(UNSTAMPED, |index| {
                let (number, name, _, recipient) = unstamped(index);
                thread::sleep(
                    ARRIVAL_INTERVAL * u32::try_from(index * OPERATIONS / UNSTAMPED + 2).unwrap(),
                );
                let request =
                    with_failure(call("alice", name, &recipient), number).key(&number.to_string());
                // The second round repeats a call that has succeeded, too.
                [(); 2].map(|()| {
                    send_with_retries::<Service>(
                        &deployment.address,
                        &request,
                        Duration::from_secs(10),
                    )
                    .0
                })
            })
        });
        let transfer = |number| with_failure(call("alice", "CreateTransfer", "carol"), number);
        let transfers = deployment.run("Ariadne", GIVE_UP_AFTER, transfer, |_| {
            call("bob", "CreateTransfer", "carol")
        });
        (transfers, others.join().unwrap())
    });

    let (service, requests) = (&deployment.faults.app, deployment.relay.requests());
    let bodies = |number| {
        let attempts = requests
            .iter()
            .filter(move |request| Service::operation(request) == Some(number));
        attempts.map(|request| &request.body.bytes[..])
    };
    let rows = service.rows("transfers", "owner = 'alice'").len();
    println!("Ariadne: {rows} rows");
    assert_eq!(rows, OPERATIONS);
    for (number, result) in transfers.iter().enumerate() {
        let sent: Value = serde_json::from_slice(bodies(number).next().unwrap()).unwrap();
        let stamp = sent["variables"]["input"]["reference"].as_str().unwrap();
        let id = result.as_ref().unwrap()["data"]["createTransfer"]["id"]
            .as_i64()
            .unwrap();
        assert_eq!(
            service.rows("transfers", &format!("request_id = '{stamp}'")),
            [id],
            "operation {number}"
        );
    }

    let (mut finished, mut held_after_commit) = (0, 0);
    for (index, responses) in others.iter().enumerate() {
        let (number, name, table, recipient) = unstamped(index);
        assert!(
            bodies(number).all(|body| body == mutation(name, &recipient).as_bytes()),
            "operation {number}"
        );
        let rows = service.rows(table, &format!("recipient = '{recipient}'"));
        assert!(
            rows.len() <= 1 && bodies(number).count() <= 1,
            "operation {number} has the rows {rows:?}"
        );
        for response in responses.iter().flatten() {
            let data = response.json()["data"].take();
            assert_eq!(
                rows,
                [data.as_object().unwrap().values().next().unwrap()["id"]
                    .as_i64()
                    .unwrap()]
            );
        }
        if responses[1].is_some() {
            finished += 1
        } else {
            held_after_commit += rows.len()
        }
    }
    println!(
        "Ariadne: {UNSTAMPED} unstamped calls, {finished} finished, {held_after_commit} held after \
         their commit"
    );
    assert!(finished > 0 && held_after_commit > 0);

    // oncegate may have been killed after the last call without a stamp had succeeded.
    let last_voucher = call("bob", "SendVoucher", "dave").key("last");
    last_voucher.send(&deployment.address).assert_executed(200);
    deployment.expect_no_problem();
}
