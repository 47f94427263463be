//! Debian's WordPress on MariaDB, called by Python's XML-RPC client, with the example file as
//! printed.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    server::Server,
    support::{
        admin,
        fault_relay::FaultRelay,
        port::ReservedPort,
        proxy::Proxy,
        repo::{read_repo_file, repo_root},
    },
    tools,
};

const KEY: &str = "8e03978e-40d5-43dd-bc93-6894a57f9324";

/// WordPress behind oncegate, with a relay between the client and oncegate.
struct Blog {
    relay: FaultRelay,
    proxy: Proxy,
    _servers: [Server; 2],
    _ports: [ReservedPort; 2],
    dir: TempDir,
}

impl Blog {
    fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let (port, database_port) = (ReservedPort::new(), ReservedPort::new());
        let url = format!("http://{}", port.address);

        let database = start_database(dir.path(), &database_port);
        create_site(&dir.path().join("site"));

        let php = || {
            let mut php = tools::command("php");
            php.env("WORDPRESS_DIR", dir.path())
                .env("WORDPRESS_URL", &url);
            php
        };
        tools::stdout(php().arg("../apps/wordpress/install.php"));

        let mut server = php();
        server.args(["-S", &port.address.to_string(), "-t"]);
        server.arg(dir.path().join("site")).stderr(Stdio::null());
        let server = Server::start(&mut server, port.address);

        let proxy = Proxy::with_printed_file(&url, &read_repo_file("docs/examples/xml-rpc.toml"));
        Self {
            relay: FaultRelay::start(proxy.address().clone()),
            proxy,
            _servers: [server, database],
            _ports: [port, database_port],
            dir,
        }
    }

    /// Calls `method` with [`KEY`], and returns the line that `client.py` prints.
    fn call(&self, method: &str, user: &str, password: &str, post: &Value) -> String {
        let url = format!("http://{}/xmlrpc.php", self.relay.address());
        let mut client = tools::python();
        client.arg("../apps/wordpress/client.py");
        client.args([&url, method, user, password, KEY, &post.to_string()]);
        tools::stdout(&mut client).trim_end().to_owned()
    }

    /// Returns `post ID` for each post with `title`, directly from the database.
    fn posts(&self, title: &str) -> Vec<String> {
        let query = format!(
            "SELECT concat('post ', ID) FROM wp_posts \
             WHERE post_title = '{title}' AND post_type <> 'revision'"
        );
        let mut mariadb = tools::command("mariadb");
        mariadb.args(["--no-defaults", "--skip-column-names", "--socket"]);
        mariadb.arg(self.dir.path().join("mariadb.sock"));

        let rows = tools::stdout(mariadb.args(["wordpress", "--execute", &query]));
        rows.lines().map(str::to_owned).collect()
    }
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
fn wrong_password_gets_no_replay_and_does_not_use_up_the_key() {
    let blog = Blog::start();
    let news = json!({ "post_title": "News" });
    let post = |user, password| blog.call("wp.newPost", user, password, &news);

    assert_eq!(post("alice", "wrong"), "fault 403");
    assert_eq!(post("alice", ""), "fault 403");
    let created = post("alice", "alice-secret");

    for (user, password) in [
        ("alice", "wrong"),
        ("alice", ""),
        ("bob", "alice-secret"),
        ("bob", "bob-secret"),
    ] {
        assert_eq!(post(user, password), "status 409 mismatch", "{user}");
    }

    assert_eq!(post("alice", "alice-secret"), created);
    assert_eq!(blog.posts("News"), [created]);
}

#[test]
fn clients_own_retry_after_a_lost_response_gets_the_post() {
    for (method, news) in [
        ("wp.newPost", json!({ "post_title": "News" })),
        ("metaWeblog.newPost", json!({ "title": "News" })),
    ] {
        let blog = Blog::start();

        // The client repeats a call once if its connection closes.
        blog.relay.lose_reply_to(b"newPost");
        let created = blog.call(method, "alice", "alice-secret", &news);

        assert_eq!(blog.relay.lost_replies(), 1);
        assert_eq!(blog.posts("News"), [created]);
        blog.proxy.expect_no_problem();
    }
}

#[test]
fn failure_after_a_change_waits_for_an_operator() {
    let failing_plugin = json!({ "post_title": "Plugin fails" });
    let missing_category = json!({ "post_title": "News", "terms": { "category": [99] } });

    for (content, failure, saved_title) in [
        (failing_plugin, "status 500 unknown", "Plugin fails"),
        (missing_category, "fault 403", "Auto Draft"),
    ] {
        let blog = Blog::start();
        let post = || blog.call("wp.newPost", "alice", "alice-secret", &content);

        assert_eq!(post(), failure);
        assert_eq!(post(), "status 409 unknown");

        admin::single_record(&blog.proxy, "state=unknown");
        assert_eq!(blog.posts(saved_title).len(), 1);
    }
}

#[test]
fn other_method_with_a_key_is_refused() {
    let blog = Blog::start();

    let result = blog.call("wp.newPage", "alice", "alice-secret", &json!({}));

    assert_eq!(result, "status 400 not-executed");
}
