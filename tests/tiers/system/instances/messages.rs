//! What an operator reads about the other instances, apart from their differences.

use serde_json::{Value, json};

use super::{
    assert_contains, finding,
    lifetime::wait_long_until,
    like_starter, reload,
    shared_store::{SharedStore, on_redis_and_postgres},
    start, start_all, with_route, write_status,
};
use crate::support::{
    admin::single_record,
    client::Req,
    doctor::{check_status, doctor, row},
    encryption::OTHER,
    instances::{listed_by, name_of},
    keys::{apply_verdicts, keys},
    proxy::{Proxy, stop},
    report::{self, kinds, wait_for_findings},
    upstream::{Script, Upstream},
};

on_redis_and_postgres! {
    other_keys_are_to_be_copied_from_a_live_instance => other_keys;
    stale_host_names_the_others_and_neither_side_is_right => stale_host;
    status_of_an_earlier_start_is_ignored_but_kept => earlier_start;
    error_of_another_instance_has_its_party_and_ends => api_outage;
    shared_errors_are_one_finding_for_each_kind => shared_errors;
    verdict_warns_while_another_instance_does_not_enforce => verdict;
    return_to_shadow_mode_names_no_other_route => return_to_shadow;
}

const PAY: &str = "path = '/pay'";

/// Asserts that `text` has each of `parts`, in this order.
#[track_caller]
fn assert_in_order(text: &str, parts: &[&str]) {
    let positions = Vec::from_iter(parts.iter().map(|part| text.find(part)));
    let is_in_order = positions[0].is_some() && positions.is_sorted();
    assert!(is_in_order, "{parts:?} in {text}");
}

fn other_keys(store: &SharedStore) {
    let upstream = Upstream::payments();
    let config = |mode| like_starter(store.proxy(&upstream), mode, PAY);
    let own_keys = |mode| {
        config(mode)
            .set("store", &format!("hash_key = {OTHER:?}"))
            .set("store", &format!("encryption_key = {OTHER:?}"))
    };
    let [first, second] = start_all([config("enforce"), own_keys("shadow")]);
    first.send(&Req::pay("k1")).assert_executed(201);

    let (code, log) = own_keys("enforce").start_expecting_exit();
    let reloaded = second.reload_command(&own_keys("enforce").toml(), &[]);
    let (_, rows) = doctor(&second.config.file());
    assert_eq!((code, reloaded.code), (78, 78));

    let name = name_of(&first);
    let advice = ["back up", "copy both", &name, "--accept-config-change"];
    for text in [log, reloaded.stderr, row(&rows, "store configuration")] {
        assert_in_order(&text, &advice);
        assert!(!text.contains(&name_of(&second)), "{text}");
    }

    // The operator copies the keys, and tries a reload before the restart.
    let reloaded = second.reload_command(&config("enforce").toml(), &[]);
    assert_contains(reloaded.stderr, "run `oncegate doctor` first");
    assert_eq!(doctor(&second.config.file()).0, 0);

    stop(second);
    let second = config("enforce").start();
    second.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

fn stale_host(store: &SharedStore) {
    let upstream = Upstream::payments();
    let old = || like_starter(store.proxy(&upstream), "enforce", PAY);
    let new = || old().defaults("scope = ['header:Authorization']");
    stop(old().start());
    let [first, second] = start_all([new().flag("--accept-config-change"), new()]);
    let names = [&first, &second].map(name_of);

    let stale = old();
    stale.write();
    let before_start = row(&doctor(&stale.file()).1, "store configuration");

    let stale = stale.start();
    stale.wait_log_text("returning to the previous settings");
    let lines = stale.log_lines();
    let warning = lines.iter().find(|line| line.contains("returning to the"));
    for name in &names {
        assert_contains(warning.unwrap(), name);
        assert_contains(&before_start, name);
    }

    write_status(&stale);
    for proxy in [&first, &stale] {
        let (code, rows) = doctor(&proxy.config.file());
        assert_eq!(code, 0, "{rows:?}");
        assert_eq!(check_status(&rows, "store configuration"), "warn");

        let text = json!(rows).to_string();
        assert_contains(&text, "cannot tell which are intended");
        assert_contains(&text, "`[defaults]` has other ID settings");
        assert!(!text.contains("other routes than this file's"), "{text}");
    }

    // The stale host keeps no correct one from starting.
    stop(second);
    new().start().send(&Req::pay("k1")).assert_executed(201);
}

fn earlier_start(store: &SharedStore) {
    let (upstream, dir) = (Upstream::payments(), tempfile::tempdir().unwrap());
    // A port could be taken between the two starts.
    let listen = format!("listen = 'unix:{}/socket'", dir.path().display());
    let config = |mode| with_route(store.proxy(&upstream), mode).set("server", &listen);

    let mut killed = config("shadow").start();
    write_status(&killed);
    let own_id = |proxy: &Proxy| report::fetch(proxy)["instances"][0]["id"].clone();
    let id = own_id(&killed).as_str().unwrap().to_owned();
    killed.kill_9();

    let restarted = config("enforce").start();
    assert_eq!(listed_by(&restarted).len(), 1);
    assert_eq!(kinds(&report::fetch(&restarted)), [""; 0]);
    let output = reload(&restarted, &restarted.config);
    assert!(!output.stdout.contains("still runs"), "{output:?}");

    // A live instance with the same name writes its status again.
    let status = store.read_status(&id);
    assert_contains(&status, &id);
    let mut twin: Value = serde_json::from_str(&status).unwrap();
    twin["id"] = format!("{:032x}", 1).into();
    store.put_status(twin["id"].as_str().unwrap(), &twin.to_string());

    assert_eq!(listed_by(&restarted).len(), 2);
    assert!(finding(&restarted, "instances-differ").is_some());
}

fn api_outage(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [busy, idle] = start(store, &upstream, ["enforce", "enforce"]);

    upstream.stop();
    for number in 0..5 {
        assert_eq!(busy.send(&Req::pay(&format!("k{number}"))).status, 502);
    }
    write_status(&busy);
    let findings = wait_for_findings(&idle, &["error api other-instance"]);
    assert_contains(&findings[0]["title"], &name_of(&busy));
    assert_contains(&findings[0]["title"], "api-unreachable");

    // A new protected success would end the route's failure too.
    upstream.restart();
    assert_eq!(busy.send(&Req::get("/")).status, 201);
    wait_long_until("the other instance's error has ended", || {
        write_status(&busy);
        finding(&idle, "other-instance").unwrap()["has_ended"] == true
    });

    let findings = wait_for_findings(&idle, &["ended api other-instance"]);
    assert_contains(&findings[0]["title"], "has ended");
    assert_eq!(findings[0]["remedy"], Value::Null);
    assert_eq!(idle.report(&["--check"]).code, 1);
}

fn shared_errors(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [proxy] = start(store, &upstream, ["enforce"]);
    write_status(&proxy);

    let status = store.status_of(&proxy);
    let errors = json!({ "errors": ["loop", "reload-failed"] });
    store.put_copies(1..=300, &status, &errors);

    let findings = wait_for_findings(&proxy, &["error oncegate other-instance"; 2]);
    for (index, kind) in ["`loop`", "`reload-failed`"].into_iter().enumerate() {
        assert_contains(&findings[index]["title"], kind);
        assert_contains(&findings[index]["title"], "and 295 more");
    }
}

fn verdict(store: &SharedStore) {
    const WARNING: &str = "a retry can reach your API";
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let config = |mode| with_route(store.proxy(&upstream), mode);
    let [own, other] = start_all([config("enforce"), config("shadow")]);

    let unknown_record = |key| {
        assert_eq!(own.send(&Req::pay(key)).status, 502);
        single_record(&own, "state=unknown")
    };
    let resolve = |proxy: &Proxy, key| {
        let record = unknown_record(key);
        let id = record["id"].as_str().unwrap();
        let output = keys(proxy, &["resolve", id, "--executed", "--reason", "paid"]);
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr
    };

    assert_in_order(&resolve(&own, "k1"), &["`pay`", &name_of(&other), WARNING]);
    assert_in_order(&resolve(&other, "k2"), &["`pay`", "shadow mode", WARNING]);
    other.send(&Req::pay("k1"));
    assert_eq!(upstream.executions("k1"), 2);

    let mut row = unknown_record("k3");
    (row["verdict"], row["status"]) = ("executed".into(), 201.into());
    for flags in [&["--dry-run"][..], &["--force"]] {
        let output = apply_verdicts(&own, &[row.clone()], flags);
        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(output.stderr.matches(WARNING).count(), 1, "{output:?}");
    }

    // A difference in another route does not concern this verdict.
    let refund = "name = 'refund'\npath = '/refund'\nmode = 'shadow'";
    reload(&other, &config("enforce").route(refund));
    assert!(finding(&own, "instances-differ").is_some());
    assert_eq!(resolve(&own, "k4"), "");
}

fn return_to_shadow(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [proxy] = start(store, &upstream, ["enforce"]);

    let output = reload(&proxy, &with_route(store.proxy(&upstream), "shadow"));

    let warning = "requests of route `pay` lose their protection, because it is now in shadow mode";
    assert_contains(output.stderr, warning);
}
