//! Counting and listing unknown records through the index, with several instances and a damaged
//! index.

use serde_json::json;

use crate::support::{
    admin::{get, id_of, list_all, resolve, single_record},
    client::Req,
    doctor::{doctor, row},
    fault_relay::FaultRelay,
    keys::expect_success,
    metrics::Scrape,
    proxy::{ADMIN_TOKEN, Proxy, run_cli},
    redis::{RedisServer, key_beside, partition_keys},
    report::{fetch, kinds, report},
    scripts::execute_and_disconnect,
    sync::Latch,
    upstream::{Script, Upstream},
};

fn gauge(proxy: &Proxy, name: &str) -> f64 {
    Scrape::fetch(proxy).get(&format!("oncegate_unknown_{name}{{route=\"_defaults\"}}"))
}

fn wait_index_complete(proxy: &Proxy, value: f64) {
    proxy.wait_until("the index status changes", || {
        Scrape::fetch(proxy).get("oncegate_unknown_index_complete") == value
    });
}

#[test]
fn index_adds_no_round_trip() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let relay = FaultRelay::start(redis.address());
    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis://{}/0", relay.address()))
        .start();

    // Periodic checks also pass through the relay, and can only increase a count.
    let round_trips = |prefix: &str, status: &str| {
        let count = |number| {
            let before = relay.requests();
            proxy
                .send(&Req::pay(&format!("{prefix}{number}")))
                .assert_marked(201, status);
            relay.requests() - before
        };
        (0..30).map(count).min().unwrap()
    };

    assert_eq!(
        (round_trips("a", "executed"), round_trips("a", "replayed")),
        (2, 1)
    );

    redis.command(&["ACL", "SETUSER", "default", "-@sortedset"]);
    assert_eq!(
        (round_trips("b", "executed"), round_trips("b", "replayed")),
        (2, 1)
    );
    assert_eq!(upstream.executions_total(), 60);
}

#[test]
fn claim_whose_reply_never_arrived_is_counted_until_resolved() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let relay = FaultRelay::start(redis.address());
    let survivor = Proxy::builder(&upstream).store(&redis.url()).start();
    wait_index_complete(&survivor, 1.0);
    let url = format!("redis://{}/0", relay.address());
    let mut killed = Proxy::builder(&upstream)
        .store(&url)
        .defaults("lease = \"6s\"")
        .start();
    killed.send(&Req::pay("k0")).assert_executed(201);
    redis.command(&["CONFIG", "RESETSTAT"]);
    relay.stall_replies();
    let _client = Req::pay("k1").begin(killed.address());
    killed.wait_until("Redis has the claim", || redis.record_keys().len() == 2);
    killed.kill_9();

    survivor.wait_until("the claim is counted", || {
        gauge(&survivor, "records") == 1.0
    });
    let id = id_of(&single_record(&survivor, "state=unknown"));
    assert!(
        !redis
            .command(&["INFO", "commandstats"])
            .contains("cmdstat_scan")
    );
    // `doctor` needs no running instance.
    relay.restore();
    assert!(row(&doctor(&killed.config.file()).1, "unknown outcomes").contains("1 unresolved"));

    assert_eq!(
        resolve(
            &survivor,
            &id,
            json!({ "executed": false, "reason": "a test" })
        )
        .status,
        200
    );
    survivor.wait_until("the count returns to zero", || {
        gauge(&survivor, "records") == 0.0
    });
    assert_eq!(
        ["oldest_age_seconds", "earliest_expiry_seconds"].map(|name| gauge(&survivor, name)),
        [0.0; 2]
    );
    assert_eq!(survivor.log_count("found an expired claim"), 1);
    survivor.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn outcome_that_waited_for_the_store_is_not_counted_after_the_outage() {
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        held.wait();
        exchange.pay();
    }));
    let redis = RedisServer::start();
    let relays = [(); 2].map(|()| FaultRelay::start(redis.address()));
    let [writer, observer] = relays.each_ref().map(|relay| {
        Proxy::builder(&upstream)
            .store(&format!("redis://{}/0", relay.address()))
            .defaults("lease = \"4s\"")
            .start()
    });
    wait_index_complete(&observer, 1.0);
    let mut client = Req::pay("k1").begin(writer.address());
    latch.wait_for_waiters(1);
    relays.iter().for_each(FaultRelay::cut);
    latch.open();
    assert_eq!(client.response().status, 201);
    let direct = Proxy::builder(&upstream).store(&redis.url()).start();
    direct.wait_until("the lease has expired", || {
        list_all(&direct, "state=unknown").len() == 1
    });
    wait_index_complete(&observer, 0.0);

    // The observer finds the expired claim before its holder can write.
    relays[1].restore();
    observer.wait_log_text("waiting for delayed outcomes");
    relays[0].restore();
    wait_index_complete(&observer, 1.0);
    assert_eq!(
        (
            gauge(&observer, "records"),
            observer.log_count("found an expired claim")
        ),
        (0.0, 0)
    );
    observer
        .send_until_settled(&Req::pay("k1"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn lost_index_hides_no_record_and_clears_no_warning() {
    let (redis, upstream) = (
        RedisServer::start(),
        Upstream::start(execute_and_disconnect()),
    );
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    wait_index_complete(&proxy, 1.0);
    for key in ["k1", "k2", "k3"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
    }
    redis.command(&["EXPIRE", &redis.record_keys()[0], "3600"]);
    proxy.wait_until("one record is expiring", || {
        gauge(&proxy, "expiring_records") == 1.0
    });
    assert!((3000.0..=3600.0).contains(&gauge(&proxy, "earliest_expiry_seconds")));
    let cursor = get(&proxy, "/records?state=unknown&limit=1").json()["cursor"]
        .as_str()
        .unwrap()
        .to_owned();

    // The missing permission prevents a rebuild.
    redis.command(&["ACL", "SETUSER", "default", "-zadd"]);
    partition_keys("oncegate", "unresolved")
        .iter()
        .for_each(|index| drop(redis.command(&["DEL", index])));
    assert_eq!(list_all(&proxy, "state=unknown").len(), 3);
    let continued = get(&proxy, &format!("/records?state=unknown&cursor={cursor}")).json();
    assert_eq!(
        continued["records"].as_array().unwrap().len(),
        3,
        "the listing restarts as a scan"
    );
    wait_index_complete(&proxy, 0.0);
    assert_eq!(
        (gauge(&proxy, "records"), gauge(&proxy, "expiring_records")),
        (3.0, 1.0)
    );
    let text = report(&proxy, &[]);
    assert!(text.contains("least 3 unknown outcomes"), "{text}");
    proxy.wait_log_text("cannot maintain the index");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");

    redis.command(&["ACL", "SETUSER", "default", "+zadd"]);
    wait_index_complete(&proxy, 1.0);
    assert_eq!(gauge(&proxy, "records"), 3.0);
    assert_eq!(proxy.log_count("an unresolved record expires soon"), 1);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn operator_can_request_a_rebuild() {
    let (redis, upstream) = (
        RedisServer::start(),
        Upstream::start(execute_and_disconnect()),
    );
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    wait_index_complete(&proxy, 1.0);
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let id = id_of(&single_record(&proxy, "state=unknown"));
    let index = &key_beside("oncegate", &id, "unresolved");
    redis.command(&[
        "ZREMRANGEBYLEX",
        index,
        &format!("[{id}"),
        &format!("({id}~"),
    ]);
    assert!(list_all(&proxy, "state=unknown").is_empty());

    assert_eq!(
        Req::new("POST", "/records/reindex")
            .send(proxy.admin())
            .status,
        401
    );
    let output = run_cli(&[
        "keys",
        "reindex",
        "--admin",
        &proxy.admin_address(),
        "--token",
        ADMIN_TOKEN,
    ]);
    assert!(expect_success(output).contains("being rebuilt"));
    proxy.wait_log_text("index rebuild requested");
    assert_eq!(id_of(&single_record(&proxy, "state=unknown")), id);
    proxy.wait_until("the entry is restored", || {
        redis.command(&["ZRANGE", index, "0", "-1"]).contains(&id)
    });
}

#[test]
fn unknown_record_that_cannot_be_read_is_not_reported_as_none() {
    let (redis, upstream) = (
        RedisServer::start(),
        Upstream::start(execute_and_disconnect()),
    );
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    wait_index_complete(&proxy, 1.0);
    assert_eq!(proxy.send(&Req::pay("k1")).idempotency_status(), "unknown");

    redis.command(&["SET", &redis.record_keys()[0], "no record", "KEEPTTL"]);

    let found = row(&doctor(&proxy.config.file()).1, "unknown outcomes");
    assert!(found.contains("1 record cannot be read"), "{found}");
    assert!(kinds(&fetch(&proxy)).contains(&"uncounted"));
    proxy.wait_until("the record is counted", || {
        Scrape::fetch(&proxy).get("oncegate_unknown_unreadable_records") == 1.0
    });
}
