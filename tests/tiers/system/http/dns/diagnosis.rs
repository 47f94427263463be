//! What `doctor` and the log say while DNS does not answer.

use serde_json::Value;

use super::network::Network;
use crate::support::{
    doctor::{check_status, row},
    proxy::{ProxyBuilder, run_cli_with_env},
};

const UNUSED_API: &str = "http://127.0.0.1:1";
const DNS_NOTE: &str = "including the time for DNS";

fn silent_network() -> Network {
    let network = Network::new("127.0.0.2");
    network.hold_answers();
    network
}

fn doctor(config: &ProxyBuilder) -> Vec<Value> {
    config.write();
    let file = config.file().display().to_string();
    let variables: Vec<_> = config
        .environment
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();

    let args = ["doctor", "--config", &file, "--format", "json"];
    let output = run_cli_with_env(config.dir(), &args, &variables);
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

fn expect_doctor_to_name(limit: &str, config: &ProxyBuilder) {
    let rows = doctor(config);

    assert_eq!(check_status(&rows, "dns"), "warn");
    let text = row(&rows, "dns");
    assert!(text.contains("api.test") && text.contains(limit), "{text}");
}

fn expect_slow_store(url: &str, limit: &str) {
    let network = silent_network();
    let config = network.proxy(UNUSED_API).store(url).skip_ready_wait();

    config.start().wait_log_text(DNS_NOTE);
    expect_doctor_to_name(limit, &config);
}

#[test]
fn slow_name_of_redis_is_reported() {
    expect_slow_store("redis://api.test", "store.timeout (1s)");
}

#[test]
fn slow_name_of_a_sentinel_is_reported() {
    expect_slow_store("redis+sentinel://api.test:1/main/0", "store.timeout (1s)");
}

#[test]
fn slow_name_of_a_cluster_node_is_reported() {
    expect_slow_store("redis+cluster://api.test:1", "store.timeout (1s)");
}

#[test]
fn slow_name_of_postgres_is_reported() {
    let url = "postgres://oncegate@127.0.0.1:1,api.test:1/shop";
    expect_slow_store(url, "connect_timeout in store.url (2s)");
}

#[test]
fn slow_name_of_the_jwks_is_reported() {
    let network = silent_network();
    let config = network
        .proxy(UNUSED_API)
        .defaults("scope = ['jwt:sub']")
        .set("jwt", "jwks = 'https://api.test/jwks.json'")
        .set("jwt", "issuer = 'https://api.test'")
        .set("jwt", "audience = ['shop']")
        .skip_ready_wait();

    config.start().wait_log_text(DNS_NOTE);
    expect_doctor_to_name("jwt.jwks (5s)", &config);
}

#[test]
fn slow_name_of_a_lookup_service_is_reported() {
    let network = silent_network();
    let config = network.proxy(UNUSED_API).route(
        "name = 'pay'
         path = '/payments'
         stamp = 'json:/reference'
         unknown = 'probe'
         probe.upstream = 'http://api.test:1'
         probe.path = '/payments/{stamp}'",
    );

    expect_doctor_to_name("upstream.connect_timeout (2s)", &config);
}

#[test]
fn name_of_the_upstream_is_reported_only_while_it_is_slow() {
    let network = silent_network();
    let config = network.proxy(&network.url("http"));
    expect_doctor_to_name("upstream.connect_timeout (2s)", &config);

    network.release_answers();
    assert_eq!(check_status(&doctor(&config), "dns"), "ok");
}
