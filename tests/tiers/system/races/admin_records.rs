//! Resolving and releasing records on a shared store: races with another instance's late response,
//! unreadable records and outages.

use serde_json::{Value, json};

use crate::support::{
    admin::{
        expect_problem, expect_transition, get, id_of, list_all, release, resolve, single_record,
    },
    backend::{Backend, each_store},
    client::{Client, Req, Response, parallel},
    proxy::{Proxy, log_field},
    scripts::{execute_and_disconnect, execute_and_wait},
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    late_response_does_not_overwrite_a_resolution => consistent_resolution;
    late_response_that_differs_from_resolution_is_logged => differing_resolution;
    late_response_corrects_wrong_release_if_not_yet_retried => wrong_release;
    completion_after_forced_release_is_not_data_loss => forced_release;
    key_released_on_another_instance_can_be_retried_on_either => retry_after_release;
    double_execution_after_wrong_release_is_logged => double_execution;
    wrong_executed_resolution_is_logged_when_upstream_rejects => wrong_executed_resolution;
    resolutions_and_late_responses_never_overwrite_each_other => racing_resolutions;
    unreadable_record_is_listed_and_needs_force_to_release => unreadable_record;
}

/// Two instances sharing one store. The owner of an executing request has been suspended until its
/// lease expired.
struct SuspendedOwner {
    upstream: Upstream,
    latch: Latch,
    owner: Proxy,
    other: Proxy,
    client: Client,
    id: String,
}

fn suspend_owner(backend: &Backend, status: u16) -> SuspendedOwner {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, status, "from upstream"));
    let proxy = || {
        let builder = backend.proxy(&upstream).set("store", "timeout = \"1s\"");
        builder.defaults("lease = \"4s\"").start()
    };
    let (owner, other) = (proxy(), proxy());
    let client = Req::pay("k1").begin(owner.address());
    upstream.wait_executions(1);
    owner.sigstop();
    other.wait_until("the lease has expired", || {
        list_all(&other, "state=unknown").len() == 1
    });
    let id = id_of(&single_record(&other, "state=unknown"));
    SuspendedOwner {
        upstream,
        latch,
        owner,
        other,
        client,
        id,
    }
}

impl SuspendedOwner {
    /// Resumes the owner, lets the upstream respond, and returns the client's response.
    fn resume(&mut self) -> Response {
        self.owner.sigcont();
        self.latch.open();
        self.client.response()
    }

    #[track_caller]
    fn expect_logged(&self, level: &str, part: &str) {
        let event = self.owner.wait_log(part, |event| {
            log_field(event, "message")
                .and_then(Value::as_str)
                .is_some_and(|text| text.contains(part))
        });
        assert_eq!(
            (&event["level"], log_field(&event, "record_id")),
            (&json!(level), Some(&json!(self.id))),
            "{event}"
        );
    }
}

fn consistent_resolution(backend: &Backend) {
    let mut setup = suspend_owner(backend, 201);
    let payload = json!({ "executed": true, "reason": "it is in the ledger" });
    expect_transition(
        resolve(&setup.other, &setup.id, payload),
        "unknown",
        "completed",
    );
    setup.resume().assert_marked(201, "unrecorded");
    setup.expect_logged("INFO", "consistent with the stored record");
    setup
        .other
        .send(&Req::pay("k1"))
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(setup.owner.log_count("run twice"), 0);
    assert_eq!(setup.upstream.executions("k1"), 1);
}

fn differing_resolution(backend: &Backend) {
    let mut setup = suspend_owner(backend, 402);
    let payload = json!({ "executed": true, "status": 201, "body": "paid", "reason": "a guess" });
    expect_transition(
        resolve(&setup.other, &setup.id, payload),
        "unknown",
        "completed",
    );
    setup.resume().assert_marked(402, "unrecorded");
    setup.expect_logged(
        "ERROR",
        "an operator resolved this operation with a response that differs",
    );
    setup.other.send(&Req::pay("k1")).assert_replayed(201);
}

fn wrong_release(backend: &Backend) {
    let mut setup = suspend_owner(backend, 201);
    let payload = json!({ "executed": false, "reason": "no trace of it" });
    expect_transition(resolve(&setup.other, &setup.id, payload), "unknown", "free");
    setup.resume().assert_executed(201);
    setup.expect_logged("ERROR", "recreated a missing");
    let replay = setup.other.send(&Req::pay("k1"));
    replay.assert_replayed(201);
    assert_eq!(replay.text(), "from upstream");
    assert_eq!(setup.upstream.executions("k1"), 1);
    // The missing record is not treated as data loss, so new keys are accepted.
    for (proxy, key) in [
        (&setup.owner, "k2"),
        (&setup.other, "k3"),
        (&setup.owner, "k4"),
    ] {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }
}

fn forced_release(backend: &Backend) {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 201, "from upstream"));
    let proxy = || {
        let builder = backend.proxy(&upstream).set("store", "timeout = \"1s\"");
        builder.defaults("lease = \"4s\"").start()
    };
    let (owner, other) = (proxy(), proxy());
    let mut first = Req::pay("k1").begin(owner.address());
    upstream.wait_executions(1);
    let id = id_of(&single_record(&other, "state=claimed"));
    expect_transition(release(&other, &id, true), "claimed", "free");
    latch.open();
    first.response().assert_executed(201);
    other.send(&Req::pay("k1")).assert_replayed(201);
    for (proxy, key) in [(&owner, "k2"), (&other, "k3"), (&owner, "k4")] {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }
    assert_eq!(upstream.executions("k1"), 1);
}

fn retry_after_release(backend: &Backend) {
    for retry_on in ["owner", "other"] {
        let latch = Latch::new();
        let upstream = Upstream::start(execute_and_wait(&latch, 201, "the first"));
        let proxy = || {
            let builder = backend.proxy(&upstream).set("store", "timeout = \"1s\"");
            builder.defaults("lease = \"4s\"").start()
        };
        let (owner, other) = (proxy(), proxy());
        let request = Req::pay(retry_on);
        let mut first = request.begin(owner.address());
        upstream.wait_executions(1);
        let id = id_of(&single_record(&other, "state=claimed"));
        expect_transition(release(&other, &id, true), "claimed", "free");
        upstream.set_script(Script::pay());
        if retry_on == "other" {
            // Wait until the owner has tried to renew its lease.
            owner.wait_log_text("the lease is no longer renewed");
            other.send(&request).assert_executed(201);
        } else {
            owner.send(&request).assert_executed(201);
        }
        latch.open();
        first.response().assert_marked(201, "unrecorded");
        for proxy in [&owner, &other] {
            proxy.send(&request).assert_replayed(201);
            // The release is not treated as data loss, so new keys are accepted.
            proxy
                .send(&Req::pay(&format!("{retry_on}-{}", proxy.port())))
                .assert_executed(201);
        }
        assert_eq!(upstream.executions(retry_on), 2, "{retry_on}");
    }
}

fn double_execution(backend: &Backend) {
    let mut setup = suspend_owner(backend, 201);
    let payload = json!({ "executed": false, "reason": "no trace of it" });
    expect_transition(resolve(&setup.other, &setup.id, payload), "unknown", "free");
    setup.upstream.set_script(Script::pay());
    setup.other.send(&Req::pay("k1")).assert_executed(201);
    setup.resume().assert_marked(201, "unrecorded");
    setup.expect_logged("ERROR", "the operation may have run twice");
    assert_eq!(
        setup.upstream.executions("k1"),
        2,
        "the wrong resolution allows a second execution"
    );
}

fn wrong_executed_resolution(backend: &Backend) {
    let mut setup = suspend_owner(backend, 429);
    let payload = json!({ "executed": true, "reason": "surely" });
    expect_transition(
        resolve(&setup.other, &setup.id, payload),
        "unknown",
        "completed",
    );
    setup.resume().assert_marked(429, "unrecorded");
    setup.expect_logged(
        "ERROR",
        "an operator resolved this operation as executed, but it was not",
    );
    expect_transition(release(&setup.other, &setup.id, false), "completed", "free");
}

fn racing_resolutions(backend: &Backend) {
    const KEYS: usize = 24;
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 201, "from upstream"));
    let proxy = || {
        let builder = backend.proxy(&upstream).set("store", "timeout = \"1s\"");
        builder.defaults("lease = \"4s\"").start()
    };
    let (owner, other) = (proxy(), proxy());
    let mut clients: Vec<Client> = (0..KEYS)
        .map(|key| Req::pay(&format!("k{key}")).begin(owner.address()))
        .collect();
    upstream.wait_executions(KEYS);
    owner.sigstop();
    other.wait_until("all leases have expired", || {
        list_all(&other, "state=unknown").len() == KEYS
    });
    let ids: Vec<String> = list_all(&other, "state=unknown")
        .iter()
        .map(id_of)
        .collect();
    latch.open();
    owner.sigcont();
    let resolved = parallel(4, |operator| {
        let assigned = ids.iter().skip(operator).step_by(4);
        let payload =
            json!({ "executed": true, "status": 200, "body": "from operator", "reason": "r" });
        assigned
            .filter(|id| resolve(&other, id, payload.clone()).status == 200)
            .count()
    });
    let resolved: usize = resolved.into_iter().sum();
    let mut unrecorded = 0;
    for (key, client) in clients.iter_mut().enumerate() {
        let first = client.response();
        let retry = other.send(&Req::pay(&format!("k{key}")));
        match first.idempotency_status() {
            "executed" => assert_eq!(
                (retry.status, retry.text().as_str()),
                (201, "from upstream"),
                "k{key}"
            ),
            "unrecorded" => {
                unrecorded += 1;
                assert_eq!(
                    (retry.status, retry.text().as_str()),
                    (200, "from operator"),
                    "k{key}"
                );
            }
            other => panic!("k{key}: {other}"),
        }
        retry.assert_replayed(retry.status);
        assert_eq!(upstream.executions(&format!("k{key}")), 1);
    }
    assert_eq!(
        resolved, unrecorded,
        "each accepted resolution must make the late response `unrecorded`"
    );
    let logged =
        || owner.log_count("an operator resolved this operation with a response that differs");
    owner.wait_until("each differing response is logged", || {
        logged() >= unrecorded
    });
    assert_eq!(logged(), unrecorded);
}

/// Makes a record unreadable in one of three ways.
fn damage_record(backend: &Backend, id: &str, kind: usize) {
    match backend {
        Backend::Postgres(postgres) => {
            let damage = ["'no record'", "NULL", "repeat('long', 9999)::bytea"][kind];
            postgres.sql(&format!(
                "UPDATE oncegate.records SET record = {damage} WHERE namespace = 'oncegate'"
            ));
        }
        Backend::Redis(redis) => {
            let name = &redis
                .record_keys()
                .into_iter()
                .find(|name| name.ends_with(id))
                .unwrap();
            let damage: [&[&str]; 3] = [
                &["SET", name, "no record", "PX", "1000000"],
                &["SET", name, ""],
                &["RPUSH", name, "a list"],
            ];
            redis.command(&["DEL", name]);
            redis.command(damage[kind]);
        }
        Backend::Memory | Backend::Embedded => panic!("not a shared store"),
    }
}

fn unreadable_record(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1");
    proxy.send(&request).assert_executed(201);
    let id = id_of(&single_record(&proxy, ""));
    for kind in 0..3 {
        damage_record(backend, &id, kind);
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        let record = single_record(&proxy, "state=unreadable");
        assert_eq!(
            (&record["id"], &record["route"]),
            (&json!(id), &Value::Null)
        );
        assert!(record["problem"].is_string());
        assert!(list_all(&proxy, "state=unknown").is_empty());
        let searched = get(&proxy, "/records?search=order-1&state=completed").json();
        assert_eq!(searched["unreadable_references"], 1, "{searched}");
        assert_eq!(
            get(&proxy, &format!("/records/{id}")).json()["state"],
            json!("unreadable")
        );
        for executed in [true, false] {
            expect_problem(
                resolve(&proxy, &id, json!({ "executed": executed, "reason": "r" })),
                409,
                "cannot be read",
            );
        }
        expect_problem(release(&proxy, &id, false), 409, "force");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        expect_transition(release(&proxy, &id, true), "unreadable", "free");
        proxy.send(&request).assert_executed(201);
    }
    assert_eq!(upstream.executions("k1"), 4);
}

#[test]
fn postgres_outage_returns_503_and_changes_nothing() {
    outage(Backend::postgres());
}

#[test]
fn redis_outage_returns_503_and_changes_nothing() {
    outage(Backend::redis());
}

fn outage(mut backend: Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend.proxy(&upstream).start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let id = id_of(&single_record(&proxy, "state=unknown"));
    backend.kill();
    expect_problem(get(&proxy, "/records"), 503, "store");
    expect_problem(get(&proxy, &format!("/records/{id}")), 503, "store");
    expect_problem(
        resolve(&proxy, &id, json!({ "executed": true, "reason": "r" })),
        503,
        "store",
    );
    let audit = proxy.wait_log("the audit line", |event| {
        event["message"] == "operator action failed"
    });
    assert_eq!(
        [&audit["record_id"], &audit["before"], &audit["error"]],
        [id.as_str(), "unavailable", "store error"]
    );
    backend.restart();
    proxy.wait_until("the store is back", || {
        get(&proxy, "/records").status == 200
    });
    assert_eq!(single_record(&proxy, "state=unknown")["id"], json!(id));
}
