//! Which differences between instances are the finding `instances-differ`, and which are not.

use serde_json::json;

use super::{
    assert_contains, diagnose, finding, like_starter, reload,
    shared_store::{SharedStore, on_redis_and_postgres},
    start, start_all, with_route, write_status,
};
use crate::support::{
    client::Req,
    encryption::{KEY, OTHER, with_keys},
    instances::{entry_for, name_of},
    keys::expect_failure,
    proxy::{Proxy, ProxyBuilder, stop},
    report::{self, kinds},
    upstream::Upstream,
};

on_redis_and_postgres! {
    other_hash_key_differs_in_either_mode => hash_key;
    other_scope_differs_in_either_mode => scope;
    other_matcher_of_an_enforcing_route_differs => matcher;
    other_value_of_a_variable_differs => variable;
    missing_encryption_key_differs => encryption_key;
    other_name_or_needless_route_is_a_note => harmless;
    check_fails_for_an_instance_with_another_store => other_store;
}

const PAY: &str = "path = '/pay'";

/// Asserts that both instances and `doctor` warn of a difference, which they describe with `detail`.
#[track_caller]
fn expect_difference(instances: &[Proxy; 2], detail: &str) {
    for proxy in instances {
        let differ = finding(proxy, "instances-differ").unwrap();
        assert_eq!(differ["severity"], "warning", "{differ}");

        let (code, row) = diagnose(proxy);
        assert_eq!((code, &row["verdict"]), (0, &json!("warn")), "{row}");

        for text in [&differ["details"][0], &row["message"]] {
            assert_contains(text, detail);
            assert_contains(text, &name_of(&instances[0]));
            assert_contains(text, &name_of(&instances[1]));
        }
        assert_eq!(proxy.admin_get("/readyz").status, 200);
    }
}

/// Starts both in a namespace of their own, although the store would refuse the second.
fn start_anyway(namespace: &str, configs: [ProxyBuilder; 2]) -> [Proxy; 2] {
    start_all(configs.map(|config| {
        config
            .set("store", &format!("namespace = '{namespace}'"))
            .flag("--accept-config-change")
    }))
}

/// Lets the restricted user of Redis use any namespace.
fn allow_all_namespaces(store: &SharedStore) {
    for server in store.redis_servers() {
        server.command(&["ACL", "SETUSER", "oncegate", "~*"]);
    }
}

fn hash_key(store: &SharedStore) {
    allow_all_namespaces(store);

    for mode in ["shadow", "enforce"] {
        let upstream = Upstream::payments();
        let config = || like_starter(store.proxy(&upstream), mode, PAY);
        let other = config().set("store", &format!("hash_key = {OTHER:?}"));

        let instances = start_anyway(mode, [config(), other]);

        expect_difference(&instances, "`store.hash_key` has another value on");
        for proxy in &instances {
            assert_eq!(proxy.send(&Req::pay("k1")).status, 201);
        }
        assert_eq!(upstream.executions("k1"), 2);
    }
}

fn scope(store: &SharedStore) {
    const SCOPE: &str = "scope = ['header:Authorization']";
    allow_all_namespaces(store);
    let upstream = Upstream::payments();

    for mode in ["shadow", "enforce"] {
        let config = |pay| like_starter(store.proxy(&upstream), mode, pay);

        let configs = [config(PAY), config(PAY).defaults(SCOPE)];
        let instances = start_anyway(&format!("defaults-{mode}"), configs);
        expect_difference(&instances, "`[defaults]` has other ID settings on");

        let own_scope = format!("{PAY}\n{SCOPE}");
        let instances = start_anyway(mode, [config(PAY), config(&own_scope)]);
        expect_difference(&instances, "`pay` has other ID settings on");
    }
}

fn matcher(store: &SharedStore) {
    let upstream = Upstream::payments();
    let config = |pay: &str| like_starter(store.proxy(&upstream), "enforce", pay);
    let instances = start_all([config(PAY), config(PAY)]);
    let [first, second] = &instances;

    let others = [
        config("path = '/pai'"),
        config("path = '/pay'\nmethods = ['PATCH']"),
        config("path = '/pay'\nhost = 'other.example'"),
        config("path = '/pay'\nwhen = ['query:live']"),
        config(PAY).route("name = 'new'\npath = '/pay'\nwhen = ['header:Host']\nmode = 'shadow'"),
    ];
    for (number, other) in others.iter().enumerate() {
        reload(second, other);
        expect_difference(&instances, "`pay` protects other requests on");

        let key = format!("k{number}");
        first.send(&Req::pay(&key)).assert_executed(201);
        second.send(&Req::pay(&key)).assert_unmarked(201);
        assert_eq!(upstream.executions(&key), 2);
    }

    reload(second, &config(PAY));
    assert_eq!(finding(first, "instances-differ"), None);
}

fn variable(store: &SharedStore) {
    let upstream = Upstream::payments();

    let instances = start_all(["/secret-1", "/secret-2"].map(|path| {
        like_starter(store.proxy(&upstream), "enforce", "path = '${PAY}'").env("PAY", path)
    }));

    let [first, second] = &instances;
    let differ = finding(first, "instances-differ").unwrap();
    assert_contains(&differ["details"], "`pay` protects other requests on");
    assert_contains(reload(first, &first.config).stdout, &name_of(second));

    let texts = [
        first.report(&[]).stdout,
        first.admin_get("/metrics").text(),
        store.status_of(first).to_string(),
    ];
    assert!(!texts.concat().contains("secret-"));
}

fn encryption_key(store: &SharedStore) {
    let upstream = Upstream::payments();
    let config = |keys: &[&str]| {
        let config = with_route(store.proxy(&upstream), "enforce");
        with_keys(config, &format!("{keys:?}"))
    };

    for (key, first_key) in [("k1", OTHER), ("k2", "")] {
        let instances = start_all([config(&[first_key, KEY]), config(&[KEY])]);
        let [writer, reader] = &instances;

        let (writer_name, reader_name) = (name_of(writer), name_of(reader));
        let detail = format!("encryption_key` of {writer_name} is missing on {reader_name}");
        let differ = finding(reader, "instances-differ").unwrap();
        assert_contains(&differ["title"], "409");
        expect_difference(&instances, &detail);

        writer.send(&Req::pay(key)).assert_executed(201);
        assert_eq!(reader.send(&Req::pay(key)).status, 409);

        // This is the remedy.
        let [writer, reader] = instances;
        stop(reader);
        let reader = config(&[KEY, first_key]).start();
        write_status(&reader);
        assert_eq!(finding(&reader, "instances-differ"), None);
        reader.send(&Req::pay(key)).assert_replayed(201);
        assert_eq!(upstream.executions(key), 1);
        stop(writer);
        stop(reader);
    }
}

fn harmless(store: &SharedStore) {
    let upstream = Upstream::payments();
    let config = || like_starter(store.proxy(&upstream), "enforce", "path = '/{action}'");
    let [first, second] = start_all([config(), config()]);
    first.send(&Req::pay("k1")).assert_executed(201);

    let files = [
        config().toml().replace("'pay'", "'payment'"),
        config().toml().replace("{action}", "{verb}"),
        config().route("name = 'new'\npath = '/pay'").toml(),
        config().toml() + "[[route]]\nname = 'new'\npath = '/a/b'\nmode = 'shadow'",
    ];
    for file in files {
        assert_eq!(second.reload_command(&file, &[]).code, 0);

        for proxy in [&first, &second] {
            assert_eq!(kinds(&report::fetch(proxy)), ["other-routes"], "{file}");
        }
        second.send(&Req::pay("k1")).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 1);
}

fn other_store(store: &SharedStore) {
    let (upstream, other_store) = (Upstream::payments(), SharedStore::redis());
    let config = || with_route(store.proxy(&upstream), "enforce");
    let [first, second] = start_all([config(), config().set("server", "shutdown_delay = '1m'")]);
    let [apart] = start(&other_store, &upstream, ["enforce"]);
    let check = |proxy: &Proxy, count| proxy.report(&["--check", "--instances", count]);

    for count in ["1", "2"] {
        assert_eq!(check(&first, count).code, 0);
    }
    expect_failure(&check(&first, "3"), 1, "found 2 of 3 instances");
    expect_failure(&check(&apart, "3"), 1, "`store.url`");

    second.sigterm();
    first.wait_until("the second instance is draining", || {
        entry_for(&first, &second).unwrap()["draining"] == true
    });
    for proxy in [&first, &second] {
        expect_failure(&check(proxy, "2"), 1, "found 1 of 2 instances");
    }

    expect_failure(&check(&first, "0"), 2, "--instances");
    expect_failure(&first.report(&["--instances", "2"]), 2, "--check");
}
