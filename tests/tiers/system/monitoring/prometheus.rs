//! Validates the Grafana dashboard and the alert rules in `config/` with promtool and with a real
//! Prometheus that scrapes running instances.

use std::{
    collections::BTreeSet,
    process::{Child, Command, Stdio},
    time::Duration,
};

use regex::Regex;
use serde_json::Value;

use crate::support::{
    client::{Req, in_background},
    encryption::{HASH_KEY, OTHER},
    http1::{Address, DEADLINE},
    proxy::Proxy,
    redis::RedisServer,
    repo::{read_repo_file, repo_root},
    tls::TestCa,
    upstream::{Script, Upstream, refused_port},
};

const DASHBOARD: &str = "config/grafana/dashboard.json";
const ALERTS: &str = "config/prometheus/alerts.yaml";
const ALERTS_TEST: &str = "config/prometheus/alerts_test.yaml";

#[track_caller]
fn promtool(args: &[&str]) -> String {
    let output = Command::new("promtool")
        .args(args)
        .current_dir(repo_root())
        .output()
        .expect(
            "promtool is not installed; tests/run --install installs it from the prometheus \
             package",
        );
    let messages = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{messages}");
    messages
}

fn yaml(file: &str) -> Value {
    serde_saphyr::from_str(&read_repo_file(file)).unwrap()
}

/// Returns the name and expression of each alert.
fn alerts() -> Vec<(String, String)> {
    let rules = yaml(ALERTS);
    let groups = rules["groups"].as_array().unwrap();
    let all = groups
        .iter()
        .flat_map(|group| group["rules"].as_array().unwrap());
    all.map(|rule| {
        (
            rule["alert"].as_str().unwrap().to_owned(),
            rule["expr"].as_str().unwrap().to_owned(),
        )
    })
    .collect()
}

/// Returns the expression of each dashboard query, with Grafana variables substituted.
fn queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read_repo_file(DASHBOARD)).unwrap();
    let mut found = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().unwrap();
            let query = query
                .replace("$__rate_interval", "1m")
                .replace("$__range", "1m")
                .replace("$instance", ".*")
                .replace("$route", ".*");
            assert!(!query.contains('$'), "{query}");
            found.push(query);
        }
    }
    assert!(found.len() > 20, "{}", found.len());
    found
}

fn metric_names(query: &str) -> Vec<String> {
    let name = Regex::new(r"\b(oncegate|process)_[a-z0-9_]+\b").unwrap();
    name.find_iter(query)
        .map(|found| found.as_str().to_owned())
        .collect()
}

const PAY: &str = "name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nin_flight = \"wait\"";

/// Produces executions, a replay, a mismatch, a passthrough, a waiting duplicate and an unknown
/// outcome.
fn send_mixed_traffic(proxy: &Proxy, upstream: &Upstream, round: usize) {
    let key = |name: &str| format!("{name}-{round}");
    upstream.set_script(Script::pay());
    proxy.send(&Req::pay(&key("paid"))).assert_executed(201);
    proxy.send(&Req::pay(&key("paid"))).assert_replayed(201);
    proxy
        .send(&Req::pay(&key("paid")).body("another"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy.send(&Req::get("/status"));
    let (arrived, arrival) = std::sync::mpsc::channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let (arrived, resumed) = (
        std::sync::Mutex::new(arrived),
        std::sync::Mutex::new(resumed),
    );
    upstream.set_script(Script::on_request(move |exchange| {
        arrived.lock().unwrap().send(()).unwrap();
        resumed.lock().unwrap().recv().unwrap();
        exchange.pay();
    }));
    let slow = key("slow");
    let (address, first) = (proxy.address().clone(), slow.clone());
    let first = in_background(move || Req::pay(&first).send(&address));
    arrival.recv().unwrap();
    let address = proxy.address().clone();
    let second = in_background(move || Req::pay(&slow).send(&address));
    let waits = |proxy: &Proxy| {
        proxy
            .admin_get("/metrics")
            .text()
            .contains("oncegate_waiters{route=\"pay\"} 1")
    };
    proxy.wait_until("a duplicate waits", || waits(proxy));
    resume.send(()).unwrap();
    first.join().unwrap().assert_executed(201);
    second.join().unwrap().assert_replayed(201);
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.reset();
    }));
    proxy
        .send(&Req::pay(&key("lost")))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay(&key("lost")))
        .assert_problem(409, "outcome-unknown", "unknown");
}

/// A Prometheus process with a one-second scrape interval.
struct Prometheus {
    child: Child,
    address: Address,
    dir: tempfile::TempDir,
}

impl Prometheus {
    fn start(proxies: &[&Proxy]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = refused_port();
        let targets: Vec<_> = proxies.iter().map(|proxy| proxy.admin_address()).collect();
        let rules = repo_root().join(ALERTS);
        let config = format!(
            "global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}}\n\
             rule_files: [{rules:?}]\nscrape_configs:\n\
             - job_name: oncegate\n  static_configs:\n  - targets: {targets:?}\n"
        );
        std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        let child = Command::new("prometheus")
            .arg("--config.file=prometheus.yml")
            .arg("--storage.tsdb.path=data")
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(dir.path().join("log")).unwrap())
            .spawn()
            .expect("prometheus is not installed; tests/run --install installs it");
        Self {
            child,
            address: Address::Tcp(([127, 0, 0, 1], port).into()),
            dir,
        }
    }

    /// Returns the matching series, or `None` while Prometheus is starting.
    fn query(&self, query: &str) -> Option<Vec<Value>> {
        std::net::TcpStream::connect(self.address.tcp()).ok()?;
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let response = Req::get(&format!("/api/v1/query?query={query}")).send(&self.address);
        if response.status == 503 {
            return None;
        }
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()["data"]["result"].as_array().cloned()
    }

    #[track_caller]
    fn wait_for(&self, query: &str) {
        let deadline = std::time::Instant::now() + 3 * DEADLINE;
        while self.query(query).is_none_or(|series| series.is_empty()) {
            let log = || std::fs::read_to_string(self.dir.path().join("log")).unwrap();
            assert!(
                std::time::Instant::now() < deadline,
                "timed out waiting for {query}:\n{}",
                log()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn alert_rules_are_valid_and_each_is_tested() {
    let messages = promtool(&["check", "rules", ALERTS]);
    assert!(messages.contains("SUCCESS"), "{messages}");

    promtool(&["test", "rules", ALERTS_TEST]);
    let tests = yaml(ALERTS_TEST);
    let cases: Vec<&Value> = tests["tests"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|test| test["alert_rule_test"].as_array().unwrap())
        .collect();
    for (alert, _) in alerts() {
        let mut fires = false;
        let mut is_silent = false;
        for case in cases
            .iter()
            .filter(|case| case["alertname"] == alert.as_str())
        {
            let expected = case["exp_alerts"].as_array().unwrap();
            fires |= !expected.is_empty();
            is_silent |= expected.is_empty();
        }
        assert!(
            fires && is_silent,
            "{alert} needs both a firing and a non-firing test case"
        );
    }
}

#[test]
fn dashboard_and_alert_queries_match_real_series() {
    let upstream = Upstream::payments();
    let shadow = "name = \"observed\"\npath = \"/observed\"\nmode = \"shadow\"";
    let lookup = "name = 'lookup'\npath = '/lookup'\nscope = ['forward-auth']\n\
                  forward_auth = { request = 'GET /me', identity = 'json:/paid' }";
    let proxy = Proxy::builder(&upstream)
        .route(PAY)
        .route(shadow)
        .route(lookup)
        .start();
    proxy.send(&Req::post("/lookup").auth("alice").key("lookup"));
    proxy.send(&Req::post("/observed").auth("alice").key("observed"));
    proxy.wait_until("the request is counted", || {
        proxy.admin_get("/metrics").text().contains("would_execute")
    });
    send_mixed_traffic(&proxy, &upstream, 0);
    // A second instance with TLS and a store of limited size provides the certificate and usage
    // metrics.
    let authority = TestCa::new();
    authority.issue("tls", "proxy.test");
    let (cert, key) = (authority.path("tls.crt"), authority.path("tls.key"));
    let encrypted = Proxy::builder(&upstream)
        .store("file:records.db")
        .set(
            "server",
            &format!("tls = {{ cert = {cert:?}, key = {key:?} }}"),
        )
        .start();
    let text = [&proxy, &encrypted]
        .map(|proxy| proxy.admin_get("/metrics").text())
        .concat();
    let scraped: BTreeSet<&str> = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split(['{', ' ']).next())
        .collect();
    let all = queries();
    let alert_queries = alerts().into_iter().map(|(_, query)| query);
    let named: BTreeSet<_> = alert_queries
        .chain(all.clone())
        .flat_map(|query| metric_names(&query))
        .collect();
    let missing: Vec<_> = named
        .iter()
        .filter(|name| !scraped.contains(name.as_str()))
        .collect();
    assert!(missing.is_empty(), "not in a scrape: {missing:?}");

    let prometheus = Prometheus::start(&[&proxy, &encrypted]);
    prometheus.wait_for("count(oncegate_build_info) == 2");
    // Rates need counters that increase between two scrapes.
    send_mixed_traffic(&proxy, &upstream, 1);
    prometheus.wait_for("oncegate_blocked_retries_total{route=\"pay\"} >= 2");
    prometheus.wait_for("count_over_time(oncegate_build_info[1m]) >= 3");
    // A scrape that times out hides its series until the next one.
    for query in all {
        prometheus.wait_for(&query);
    }

    // These alerts would fire after 15 minutes.
    for alert in ["OncegateOutcomeUnknown", "OncegateClientBlocked"] {
        let (_, query) = alerts()
            .into_iter()
            .find(|(name, _)| name == alert)
            .unwrap();
        prometheus.wait_for(&query.replace("> 900", "> 0"));
    }
}

fn firing(alert: &str, proxy: &Proxy) -> String {
    format!(
        "ALERTS{{alertname=\"{alert}\",alertstate=\"firing\",instance=\"{}\"}}",
        proxy.admin().tcp()
    )
}

#[test]
fn filling_redis_warns_and_an_empty_restart_pages() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "quarantine = \"1h\"");
    let proxy = config.start();
    let prometheus = Prometheus::start(&[&proxy]);
    // With the server's own memory, this is about 55%, where oncegate does not restrict anything
    // yet.
    redis.command(&["CONFIG", "SET", "maxmemory", "104mb"]);
    for index in 0..7 {
        redis.command(&["SETRANGE", &format!("filler-{index}"), "8380000", "x"]);
    }
    prometheus.wait_for(&firing("OncegateStoreFilling", &proxy));
    proxy.send(&Req::pay("k1")).assert_executed(201);
    prometheus.wait_for("oncegate_store_data_loss_total == 0");
    assert_eq!(
        prometheus.query(&firing("OncegateStoreDataLoss", &proxy)),
        Some(Vec::new())
    );

    redis.restart_empty();
    prometheus.wait_for(&firing("OncegateStoreDataLoss", &proxy));
    // The counter of an instance that starts during the quarantine is never scraped at 0.
    let late = config.skip_ready_wait().start();
    Prometheus::start(&[&late]).wait_for(&firing("OncegateStoreDataLoss", &late));
    for instance in [&proxy, &late] {
        assert_eq!(
            instance.send(&Req::pay("k1")).problem_type(),
            "store-unavailable"
        );
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn reload_of_one_instance_raises_the_alert_until_the_other_follows() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let base = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("mode = 'shadow'")
    };
    // The store gets its ID only with the first reload, so the second instance must learn it later.
    let (first, second) = (base().route(PAY).start(), base().start());
    let other_api = base().set("store", "namespace = 'other'");
    let other_api = other_api.defaults("mode = 'enforce'").start();
    let prometheus = Prometheus::start(&[&first, &second, &other_api]);

    let enforcing = base().route(&format!("{PAY}\nmode = 'enforce'"));
    let alert = "ALERTS{alertname=\"OncegateInstancesDiffer\"}";
    first.reload(&enforcing).unwrap();
    prometheus.wait_for(alert);

    second.reload(&enforcing).unwrap();
    prometheus.wait_for(
        "absent(ALERTS{alertname=\"OncegateInstancesDiffer\"}) \
         and on () count(oncegate_store_info) == 3",
    );
}

#[test]
fn other_hash_key_or_path_raises_the_alert() {
    let upstream = Upstream::payments();

    for (mode, hash_key, path) in [("shadow", OTHER, "/pay"), ("enforce", HASH_KEY, "/pai")] {
        let redis = RedisServer::start();
        let start = |hash_key: &str, path: &str| {
            Proxy::builder(&upstream)
                .store(&redis.url())
                .set("store", &format!("hash_key = {hash_key:?}"))
                .defaults("mode = 'off'")
                .route(&format!("name = 'pay'\npath = '${{PAY}}'\nmode = '{mode}'"))
                .env("PAY", path)
                .start()
        };
        let (first, second) = (start(HASH_KEY, "/pay"), start(hash_key, path));

        let prometheus = Prometheus::start(&[&first, &second]);
        prometheus.wait_for("ALERTS{alertname=\"OncegateInstancesDiffer\"}");
    }
}
