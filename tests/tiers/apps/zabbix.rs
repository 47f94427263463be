//! The API of Debian's Zabbix, behind its example file and without any other service.

use std::{collections::BTreeSet, process::Stdio, sync::Mutex};

use serde_json::{Value, json};

use crate::{
    ARRIVAL_INTERVAL, Deployment, GIVE_UP_AFTER, OPERATIONS,
    faults::{App, Lock, wait_until_up},
    process_group::ProcessGroup,
    support::{
        admin,
        client::{Req, Response},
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
/// `user-1` and so on.
struct Zabbix {
    process: Mutex<Option<ProcessGroup>>,
    database: PostgresServer,
    port: ReservedPort,
}

impl Zabbix {
    fn start() -> Self {
        let database = PostgresServer::start();
        let mut zcat = tools::command("zcat");
        zcat.current_dir("/usr/share/zabbix-server-pgsql");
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
        // These are the IDs of "Admin role" and "Zabbix administrators" in a new database.
        let (role, group) = (2, json!({ "usrgrpid": 7 }));
        let names = (0..USERS).map(|user| format!("user-{user}"));
        let users = names.chain(["other".to_owned()]).map(|name| {
            json!({ "username": name, "passwd": PASSWORD, "roleid": role, "usrgrps": [group] })
        });

        let login = json!({ "username": "Admin", "password": "zabbix" });
        let session = self.call("user.login", &Value::Null, login);
        self.call("user.create", &session, users.collect());
    }

    /// Calls `method` without oncegate, and returns its result.
    fn call(&self, method: &str, auth: &Value, params: Value) -> Value {
        let mut response = rpc(1, method, auth, params).send(&self.address()).json();
        assert_eq!(response["error"], Value::Null, "{method}");
        response["result"].take()
    }

    fn log_in(&self, user: &str) -> Value {
        let login = json!({ "username": user, "password": PASSWORD });
        self.call("user.login", &Value::Null, login)
    }

    fn create_token(&self, session: &Value) -> Value {
        let mut created = self.call("token.create", session, json!({ "name": "test" }));
        self.call("token.generate", session, created["tokenids"].take())[0]["token"].take()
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
            .env("ZABBIX_DATABASE_PORT", self.database.port().to_string())
            .args(["-q", "-S", &self.port.address.to_string()])
            .arg("../apps/zabbix/router.php")
            .stderr(Stdio::null());
        *process = Some(ProcessGroup::start(&mut php));
        wait_until_up(&self.address(), || "Zabbix did not start".to_owned());
    }

    /// Never blocks reads, because Zabbix reports a failed query as an empty result. The example
    /// warns of that, and [`service_that_the_probe_misses_is_not_created_again`] tests it.
    fn lock(&self, _lock: Lock) -> impl Sized {
        self.database.begin("LOCK services IN EXCLUSIVE MODE")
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

fn rpc(id: u32, method: &str, auth: &Value, params: Value) -> Req {
    let call = json!({
        "jsonrpc": "2.0", "id": id, "method": method, "auth": auth, "params": params
    });
    Req::post("/api_jsonrpc.php").body(call.to_string())
}

fn service(name: &str) -> Value {
    json!({ "name": name, "algorithm": 1, "sortorder": 0 })
}

/// Returns a call that creates a service, with its `name` as the key.
fn create(id: u32, auth: &Value, name: &str) -> Req {
    rpc(id, "service.create", auth, service(name)).key(name)
}

#[test]
fn example_has_at_most_35_lines_of_settings() {
    let file = read_repo_file(EXAMPLE).replace("# probe.settle", "probe.settle");
    let is_setting = |line: &&str| !line.is_empty() && !line.starts_with('#');

    assert!(file.lines().filter(is_setting).count() <= 35);
}

#[test]
fn every_service_is_created_exactly_once_and_shown_only_to_its_user() {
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
        "Zabbix: {} rows, {retried} finished after a new login, {faults:?}",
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

/// Returns Zabbix, a relay before it, and oncegate with `file` before that.
fn start_with_relay(file: &str) -> (Zabbix, FaultRelay, Proxy) {
    let zabbix = Zabbix::start();
    let relay = FaultRelay::start(zabbix.address());
    let proxy = Proxy::with_printed_file(&format!("http://{}", relay.address()), file);
    (zabbix, relay, proxy)
}

#[test]
fn replay_needs_the_same_user_and_the_same_kind_of_credential() {
    let (zabbix, relay, proxy) = start_with_relay(&read_repo_file(EXAMPLE));
    let (first, second) = (zabbix.log_in("user-0"), zabbix.log_in("user-0"));

    relay.lose_reply_to(b"service.create");
    let lost = proxy.send(&create(1, &first, "shop"));
    lost.assert_problem(502, "outcome-unknown", "unknown");

    let other_user = proxy.send(&create(2, &zabbix.log_in("user-1"), "shop"));
    let other_result = other_user.assert_executed(200).json()["result"].take();
    assert_eq!(other_result, json!({ "serviceids": ["2"] }));

    zabbix.call("user.logout", &first, json!([]));
    let logged_out = proxy.send(&create(3, &first, "shop"));
    let refusal = logged_out.assert_marked(200, "not-executed").json();
    assert_eq!(refusal["id"], 3);
    assert_eq!(refusal["error"]["code"], -32602);

    let recovered = proxy.send(&create(4, &second, "shop"));
    assert_eq!(
        recovered.assert_replayed(200).json(),
        json!({ "jsonrpc": "2.0", "id": 4, "result": { "serviceids": ["1"] } })
    );

    let with_token = proxy.send(&create(5, &zabbix.create_token(&second), "shop"));
    with_token.assert_problem(409, "caller-changed", "mismatch");

    let in_capitals = rpc(6, "SERVICE.Create", &second, service("mail")).key("mail");
    proxy.send(&in_capitals).assert_executed(200);
    proxy.send(&in_capitals).assert_replayed(200);

    assert_eq!(
        zabbix.services(),
        ["1|user-0|shop", "2|user-1|shop", "3|user-0|mail"]
    );
}

#[test]
fn service_that_the_probe_misses_is_not_created_again() {
    // If the file ever sets `settle`, the retries must arrive after that time.
    let file = read_repo_file(EXAMPLE).replace(r#""2m""#, "'0s'");
    let (zabbix, relay, proxy) = start_with_relay(&file);
    let session = zabbix.log_in("user-0");

    // oncegate trusts a probe only after it has found a service.
    let first = proxy.send(&create(1, &session, "mail"));
    first.assert_executed(200);
    let checks = r#"oncegate_probe_checks_total{route="session",verdict="executed"}"#;
    proxy.wait_until("a check has passed", || {
        Scrape::fetch(&proxy).get(checks) > 0.0
    });

    let shop = create(2, &session, "shop");
    relay.lose_reply_to(b"service.create");
    proxy
        .send(&shop)
        .assert_problem(502, "outcome-unknown", "unknown");

    let lock = zabbix.database.begin("LOCK services");
    assert_eq!(zabbix.call("service.get", &session, json!({})), json!([]));
    proxy
        .send(&shop)
        .assert_problem(409, "outcome-unknown", "unknown");
    drop(lock);

    let rename = json!({ "serviceid": 2, "name": "store" });
    zabbix.call("service.update", &session, rename);
    proxy
        .send(&shop)
        .assert_problem(409, "outcome-unknown", "unknown");

    let record = admin::single_record(&proxy, "state=unknown");
    let stamps = "SELECT description FROM services WHERE name <> 'mail'";
    assert_eq!(zabbix.database.sql(stamps), record["stamp"]);
}
