//! The API of Zabbix, behind its example file and without any other service.

use std::{collections::BTreeSet, process::Stdio, sync::Mutex};

use serde_json::{Value, json};

use crate::{
    ARRIVAL_INTERVAL, Deployment, GIVE_UP_AFTER, OPERATIONS,
    faults::{App, Lock, wait_until_up},
    process_group::ProcessGroup,
    scenarios::{outage_differences, run_directly, run_proxied},
    support::{
        admin,
        client::{Req, Response},
        comparison::{Difference, assert_same_except},
        fault_relay::FaultRelay,
        http1::Address,
        metrics::Scrape,
        port::ReservedPort,
        postgres::PostgresServer,
        proxy::Proxy,
        repo::read_repo_file,
        upstream::Request,
    },
    tools,
};

const EXAMPLE: &str = "docs/examples/zabbix.toml";
const USERS: usize = 8;
const PASSWORD: &str = "correct horse";

/// Zabbix's frontend on its own PostgreSQL server, killed on drop. Its users are `other`, `user-0`,
/// `user-1` and so on, and `viewer`, who may not create services.
struct Zabbix {
    process: Mutex<Option<ProcessGroup>>,
    database: PostgresServer,
    port: ReservedPort,
}

impl Zabbix {
    fn start() -> Self {
        let database = PostgresServer::start();
        let mut zcat = tools::command("zcat");
        zcat.current_dir(tools::installed("zabbix-server/zabbix-server-pgsql"));
        let tables = tools::stdout(zcat.args(["schema.sql.gz", "images.sql.gz", "data.sql.gz"]));
        database.sql(&format!("SET ROLE app; {tables}"));
        database.sql("ALTER ROLE app SET lock_timeout = '200ms'");

        let zabbix = Self {
            process: Mutex::default(),
            database,
            port: ReservedPort::new(),
        };
        zabbix.restart(|| ());
        zabbix.create_users();
        zabbix
    }

    fn create_users(&self) {
        // These are the IDs of "User role", "Admin role" and "Zabbix administrators" in a new
        // database.
        let (user_role, admin_role, group) = (1, 2, json!({ "usrgrpid": 7 }));
        let user = |name: &str, role: u32| {
            json!({
                "username": name, "passwd": PASSWORD, "roleid": role, "usrgrps": [group]
            })
        };
        let users = (0..USERS)
            .map(|number| user(&format!("user-{number}"), admin_role))
            .chain([user("other", admin_role), user("viewer", user_role)]);

        let session = self.log_in("Admin", "zabbix");
        self.call(rpc(1, "user.create", users.collect()).auth(&session));
    }

    /// Sends `request` without oncegate, and returns its result.
    fn call(&self, request: Req) -> Value {
        let mut response = request.send(&self.address()).json();
        assert_eq!(response["error"], Value::Null);
        response["result"].take()
    }

    fn log_in(&self, user: &str, password: &str) -> String {
        let login = json!({ "username": user, "password": password });
        let session = self.call(rpc(1, "user.login", login));
        session.as_str().unwrap().to_owned()
    }

    /// Deletes all services, and lets their IDs start again. Returns their names.
    fn take_services(&self) -> Vec<String> {
        let names = self
            .database
            .sql("SELECT name FROM services ORDER BY serviceid");
        self.database
            .sql("DELETE FROM services; DELETE FROM ids WHERE table_name = 'services'");
        names.lines().map(str::to_owned).collect()
    }

    /// Returns `ID|CREATOR|NAME` for each service that `other` did not create, from the database.
    fn services(&self) -> Vec<String> {
        let rows = self.database.sql(
            "SELECT serviceid, username, name FROM services \
             LEFT JOIN auditlog ON resourceid = serviceid AND resourcename = name AND action = 0 \
             WHERE username IS DISTINCT FROM 'other' ORDER BY serviceid",
        );
        rows.lines().map(str::to_owned).collect()
    }
}

impl App for Zabbix {
    fn address(&self) -> Address {
        Address::Tcp(self.port.address)
    }

    fn restart(&self, while_down: impl FnOnce()) {
        let mut process = self.process.lock().unwrap();
        *process = None;
        while_down();

        let mut php = tools::command("php");
        php.env("PHP_CLI_SERVER_WORKERS", "4")
            .env("ZABBIX_DIR", tools::installed("zabbix-server/zabbix"))
            .env("ZABBIX_DATABASE_PORT", self.database.port().to_string())
            .args(["-q", "-S", &self.port.address.to_string()])
            .arg("../apps/zabbix/router.php")
            .stderr(Stdio::null());
        *process = Some(ProcessGroup::start(&mut php));
        wait_until_up(&self.address(), || "Zabbix did not start".to_owned());
    }

    fn lock(&self, lock: Lock) -> impl Sized {
        self.database.begin(match lock {
            Lock::Writes => "LOCK services IN EXCLUSIVE MODE",
            Lock::ReadsAndWrites => "LOCK services",
        })
    }

    fn operation(request: &Request) -> Option<usize> {
        let call: Value = serde_json::from_slice(&request.body.bytes).ok()?;
        let (_, number) = call["params"]["name"].as_str()?.split_once('#')?;
        number.parse().ok()
    }

    fn is_success(response: &Response) -> bool {
        response.status == 200 && response.json().get("result").is_some()
    }
}

fn rpc(id: u32, method: &str, params: Value) -> Req {
    let call = json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params });
    Req::post("/api_jsonrpc.php").body(call.to_string())
}

/// Returns a call of `method` that creates the service `name`. Its key ends in `key_digit`.
fn create(id: u32, method: &str, name: &str, key_digit: u8) -> Req {
    let service = json!({ "name": name, "algorithm": 1, "sortorder": 0 });
    rpc(id, method, service).key(&format!("8e03978e-40d5-43dd-bc93-6894a57f932{key_digit}"))
}

#[test]
fn application_sees_the_same_through_oncegate() {
    let zabbix = Zabbix::start();
    let restart = |while_down: &mut dyn FnMut()| zabbix.restart(while_down);
    let script = || {
        let mut python = tools::python_in("zabbix");
        python.arg("../apps/zabbix/application.py");
        python
    };

    let direct = run_directly(script(), &zabbix.address(), &restart);
    let direct_services = zabbix.take_services();
    let file = read_repo_file(EXAMPLE);
    let proxied = run_proxied(script(), &zabbix.address(), &restart, &file);

    let created = |id: u32| json!({ "serviceids": [id.to_string()] });
    let [api, store] = outage_differences([created(6), created(7)], &json!(["session"]));
    let duplicate = Difference {
        scenario: "duplicate",
        proxied: json!([created(8), created(8), "status 409", "status 409"]),
        reason: "a retry gets the replay, but not with a new session or as another user",
    };
    assert_same_except(&direct, &proxied, &[api, store, duplicate]);

    let once = "session token decline renewed guest API store duplicate";
    assert_eq!(zabbix.take_services().join(" "), once);
    assert_eq!(
        direct_services.join(" "),
        format!("{once}{}", " duplicate".repeat(3))
    );
}

#[test]
fn every_service_is_created_exactly_once() {
    let file = read_repo_file(EXAMPLE).replace(r#"# probe.settle = "2m""#, "probe.settle = '20s'");
    let deployment = Deployment::with_file(Zabbix::start(), &file);

    let mut clients = tools::python_in("zabbix");
    clients
        .arg("../apps/zabbix/clients.py")
        .arg(format!("http://{}", deployment.address.tcp()))
        .args([USERS, OPERATIONS].map(|count| count.to_string()))
        .args([ARRIVAL_INTERVAL, GIVE_UP_AFTER].map(|time| time.as_secs_f64().to_string()));
    let receipts: Vec<Value> = serde_json::from_str(&tools::stdout(&mut clients)).unwrap();

    let rows = deployment.faults.app.services();
    let faults = deployment.faults.assert_all_injected(0..OPERATIONS);
    let retried = receipts.iter().filter(|receipt| receipt["attempts"] != 1);
    let retried = retried.count();
    println!(
        "Zabbix: {} rows, {retried} finished after a retry, {faults:?}",
        rows.len()
    );

    let expected = receipts.iter().enumerate().map(|(number, receipt)| {
        let [id, name] = ["id", "name"].map(|field| receipt[field].as_str().unwrap());
        format!("{id}|user-{}|{name}", number % USERS)
    });
    assert_eq!((receipts.len(), rows.len()), (OPERATIONS, OPERATIONS));
    assert_eq!(BTreeSet::from_iter(rows), expected.collect());
    assert!(retried >= faults.values().sum());
    deployment.expect_no_problem();
}

#[test]
fn lost_service_is_replayed_or_held_but_not_created_again() {
    let zabbix = Zabbix::start();
    let relay = FaultRelay::start(zabbix.address());
    // If the file ever sets `settle`, the retries must arrive after that time.
    let file = read_repo_file(EXAMPLE).replace(r#""2m""#, "'0s'");
    let proxy = Proxy::with_printed_file(&format!("http://{}", relay.address()), &file);
    let session = zabbix.log_in("user-0", PASSWORD);

    // oncegate trusts a probe only after it has found a service.
    let in_capitals = create(1, "SERVICE.Create", "web", 1).auth(&session);
    proxy.send(&in_capitals).assert_executed(200);
    let checks = r#"oncegate_probe_checks_total{route="create-service",verdict="executed"}"#;
    proxy.wait_until("a check has passed", || {
        Scrape::fetch(&proxy).get(checks) > 0.0
    });

    let mail = |id| create(id, "service.create", "mail", 2);
    let shop = create(1, "service.create", "shop", 3).auth(&session);
    for request in [&mail(2).auth(&session), &shop] {
        relay.lose_reply_to(b"service.create");
        proxy
            .send(request)
            .assert_problem(502, "outcome-unknown", "unknown");
    }

    for user in ["user-0", "user-1"] {
        proxy
            .send(&mail(3).auth(&zabbix.log_in(user, PASSWORD)))
            .assert_problem(409, "caller-changed", "mismatch");
    }
    let recovered = proxy.send(&mail(4).auth(&session));
    assert_eq!(
        recovered.assert_replayed(200).json(),
        json!({ "jsonrpc": "2.0", "id": 4, "result": { "serviceids": ["2"] } })
    );

    let lock = zabbix.database.begin("LOCK services");
    let search = rpc(1, "service.get", json!({})).auth(&session);
    assert_eq!(proxy.send(&search).json()["error"]["code"], -32500);
    proxy
        .send(&shop)
        .assert_problem(409, "outcome-unknown", "unknown");
    drop(lock);

    let rename = json!({ "serviceid": 3, "name": "store" });
    zabbix.call(rpc(1, "service.update", rename).auth(&session));
    proxy
        .send(&shop)
        .assert_problem(409, "outcome-unknown", "unknown");

    let record = admin::single_record(&proxy, "state=unknown");
    let stamps = "SELECT description FROM services WHERE name = 'store'";
    assert_eq!(zabbix.database.sql(stamps), record["stamp"]);
    assert_eq!(zabbix.take_services(), ["web", "mail", "store"]);
}
