//! Debian's WordPress on MariaDB, called by Python's XML-RPC client, with the example file as
//! printed.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Stdio},
    sync::Mutex,
};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    scenarios::{outage_differences, run_directly, run_proxied},
    server::Server,
    support::{
        admin,
        client::Req,
        comparison::{Difference, assert_same_except},
        fault_relay::FaultRelay,
        http1::Address,
        port::ReservedPort,
        proxy::Proxy,
        repo::{read_repo_file, repo_root},
    },
    tools,
};

const EXAMPLE: &str = "docs/examples/xml-rpc.toml";
const KEY: &str = "8e03978e-40d5-43dd-bc93-6894a57f9324";

/// WordPress on its own MariaDB server, stopped on drop.
struct Blog {
    server: Mutex<Option<Server>>,
    port: ReservedPort,
    _database: Server,
    _database_port: ReservedPort,
    dir: TempDir,
}

impl Blog {
    fn start() -> Self {
        let (dir, database_port) = (TempDir::new().unwrap(), ReservedPort::new());
        create_site(&dir.path().join("site"));

        let blog = Self {
            server: Mutex::default(),
            port: ReservedPort::new(),
            _database: start_database(dir.path(), &database_port),
            _database_port: database_port,
            dir,
        };
        tools::stdout(blog.php().arg("../apps/wordpress/install.php"));
        blog.restart(|| ());
        blog
    }

    fn url(&self) -> String {
        format!("http://{}", self.port.address)
    }

    fn php(&self) -> Command {
        let mut php = tools::command("php");
        php.env("WORDPRESS_DIR", self.dir.path())
            .env("WORDPRESS_URL", self.url());
        php
    }

    fn restart(&self, while_down: impl FnOnce()) {
        let mut server = self.server.lock().unwrap();
        *server = None;
        while_down();

        let mut php = self.php();
        php.args(["-S", &self.port.address.to_string(), "-t"]);
        php.arg(self.dir.path().join("site")).stderr(Stdio::null());
        *server = Some(Server::start(&mut php, self.port.address));
    }

    fn start_proxy(&self) -> Proxy {
        Proxy::with_printed_file(&self.url(), &read_repo_file(EXAMPLE))
    }

    /// Returns `column` of each post by Alice or Bob, directly from the database.
    fn posts(&self, column: &str) -> Vec<String> {
        let query = format!(
            "SELECT {column} FROM wp_posts \
             WHERE post_author > 1 AND post_type <> 'revision' ORDER BY ID"
        );
        let mut mariadb = tools::command("mariadb");
        mariadb.args(["--no-defaults", "--skip-column-names", "--socket"]);
        mariadb.arg(self.dir.path().join("mariadb.sock"));

        let rows = tools::stdout(mariadb.args(["wordpress", "--execute", &query]));
        rows.lines().map(str::to_owned).collect()
    }
}

/// Calls `method` as Alice with [`KEY`], and returns the line that `client.py` prints.
fn call(address: &Address, method: &str, post: &Value) -> String {
    let url = format!("http://{}/xmlrpc.php", address.tcp());
    let mut client = tools::python();
    client.arg("../apps/wordpress/client.py");
    client.args([
        &url,
        method,
        "alice",
        "alice-secret",
        KEY,
        &post.to_string(),
    ]);
    tools::stdout(&mut client).trim_end().to_owned()
}

/// Starts MariaDB without accounts, so that it needs no installation.
fn start_database(dir: &Path, port: &ReservedPort) -> Server {
    let data = dir.join("data");
    fs::create_dir(&data).unwrap();

    let mut mariadbd = Command::new("mariadbd");
    mariadbd
        .args(["--no-defaults", "--skip-grant-tables", "--user=root"])
        .arg("--bind-address=127.0.0.1")
        .arg(format!("--port={}", port.address.port()))
        .arg(format!("--socket={}", dir.join("mariadb.sock").display()))
        .arg(format!("--datadir={}", data.display()))
        .stderr(Stdio::null());
    Server::start(&mut mariadbd, port.address)
}

/// Links Debian's files into `site`, with another `wp-config.php`.
fn create_site(site: &Path) {
    fs::create_dir(site).unwrap();

    for entry in fs::read_dir("/usr/share/wordpress").unwrap() {
        let source = entry.unwrap().path();
        let target = site.join(source.file_name().unwrap());

        // A script finds the configuration beside its real path, so it cannot be a link.
        if source
            .extension()
            .is_some_and(|extension| extension == "php")
        {
            fs::copy(source, target).unwrap();
        } else {
            symlink(source, target).unwrap();
        }
    }

    let config = repo_root().join("tests/tiers/apps/wordpress/wp-config.php");
    fs::copy(config, site.join("wp-config.php")).unwrap();
}

#[test]
fn application_sees_the_same_through_oncegate() {
    let script = || {
        let mut python = tools::python();
        python.arg("../apps/wordpress/application.py");
        python
    };
    let once = "success capitals decline renewed guest API store duplicate";

    let blog = Blog::start();
    let api = Address::Tcp(blog.port.address);
    let direct = run_directly(script(), &api, &|while_down| blog.restart(while_down));
    assert_eq!(
        blog.posts("post_title").join(" "),
        format!("{once} duplicate duplicate")
    );

    let blog = Blog::start();
    let (api, file) = (Address::Tcp(blog.port.address), read_repo_file(EXAMPLE));
    let proxied = run_proxied(
        script(),
        &api,
        &|while_down| blog.restart(while_down),
        &file,
    );
    assert_eq!(blog.posts("post_title").join(" "), once);

    let ids = blog.posts("ID");
    let [api, store] = outage_differences([json!(ids[5]), json!(ids[6])], &json!(["success"]));
    let duplicate = Difference {
        scenario: "duplicate",
        proxied: json!([vec![ids[7].as_str(); 2], vec!["status 409"; 5]].concat()),
        reason: "a retry gets the replay, but not with another password or as another user",
    };
    assert_same_except(&direct, &proxied, &[api, store, duplicate]);
}

#[test]
fn clients_own_retry_after_a_lost_response_gets_the_post() {
    for (method, news) in [
        ("wp.newPost", json!({ "post_title": "News" })),
        ("metaWeblog.newPost", json!({ "title": "News" })),
    ] {
        let blog = Blog::start();
        let proxy = blog.start_proxy();
        let relay = FaultRelay::start(proxy.address().clone());

        // The client repeats a call once if its connection closes.
        relay.lose_reply_to(b"newPost");
        let created = call(&Address::Tcp(relay.address()), method, &news);

        assert_eq!(relay.lost_replies(), 1);
        assert_eq!(blog.posts("concat('post ', ID)"), [created]);
        proxy.expect_no_problem();
    }
}

#[test]
fn failure_after_a_change_waits_for_an_operator() {
    let failing_plugin = json!({ "post_title": "Plugin fails" });
    let missing_category = json!({ "post_title": "News", "terms": { "category": [99] } });
    let forbidden_category =
        json!({ "post_title": "News", "terms_names": { "category": ["New"] } });

    for (content, failure, saved_title) in [
        (failing_plugin, "status 500 unknown", "Plugin fails"),
        (missing_category, "fault 403", "Auto Draft"),
        (forbidden_category, "fault 401", "Auto Draft"),
    ] {
        let blog = Blog::start();
        let proxy = blog.start_proxy();
        let post = || call(proxy.address(), "wp.newPost", &content);

        assert_eq!(post(), failure);
        assert_eq!(post(), "status 409 unknown");

        admin::single_record(&proxy, "state=unknown");
        assert_eq!(blog.posts("post_title"), [saved_title]);
    }
}

/// XML-RPC takes a value without a type for a string, and some clients send it so.
#[test]
fn password_without_a_type_is_compared_too() {
    let blog = Blog::start();
    let proxy = blog.start_proxy();
    let post = |user: &str, password: &str| {
        let content =
            "<struct><member><name>post_title</name><value>News</value></member></struct>";
        let params = ["1", user, password, content]
            .map(|value| format!("<param><value>{value}</value></param>"))
            .concat();
        let body = format!(
            "<methodCall><methodName>wp.newPost</methodName><params>{params}</params></methodCall>"
        );
        let request = Req::new("POST", "/xmlrpc.php").header("Content-Type", "text/xml");
        proxy.send(&request.key(KEY).body(body))
    };

    post("alice", "wrong").assert_released(200);
    post("alice", "alice-secret").assert_executed(200);
    post("alice", "alice-secret").assert_replayed(200);
    post("alice", "wrong").assert_problem(422, "key-reused", "mismatch");
    post("bob", "bob-secret").assert_problem(422, "key-reused", "mismatch");

    assert_eq!(blog.posts("post_title"), ["News"]);
}
