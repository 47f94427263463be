//! The commands that an idle instance sends, for which some providers charge.

use crate::support::{
    client::Req, metrics::Scrape, proxy::Proxy, redis::RedisServer, redis_topology::wait_for,
    scripts::execute_and_disconnect, upstream::Upstream,
};

/// Returns the numbers of polls, of counts of the index, and of all commands except those of this
/// function.
fn calls(redis: &RedisServer) -> [u64; 3] {
    let stats = redis.command(&["INFO", "commandstats"]);
    let calls = |name: &str| -> u64 {
        let lines = stats
            .lines()
            .filter(|line| line.starts_with(&format!("cmdstat_{name}")));
        lines
            .map(|line| {
                line.split(['=', ','])
                    .nth(1)
                    .unwrap()
                    .parse::<u64>()
                    .unwrap()
            })
            .sum()
    };
    // Each call of the harness ends with `QUIT`.
    [
        calls("mget:"),
        calls("zunion:"),
        calls("") - 2 * calls("quit:"),
    ]
}

#[test]
fn idle_instance_sends_at_most_15_commands_per_second() {
    let (redis, upstream) = (
        RedisServer::start(),
        Upstream::start(execute_and_disconnect()),
    );
    let url = redis.url().replace("redis://", "valkey://");
    let proxy = Proxy::builder(&upstream)
        .store(&url)
        .env("TOKIO_WORKER_THREADS", "16")
        .start();
    let after_count = |count: u64| {
        wait_for("a count", || {
            Some(calls(&redis)).filter(|calls| calls[1] >= count)
        })
    };

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let before = after_count(calls(&redis)[1] + 1);
    let after = after_count(before[1] + 2);
    // There is at most one poll per second, so this does not depend on the machine's speed.
    let (polls, commands) = (after[0] - before[0], after[2] - before[2]);
    eprintln!("{commands} commands in {polls} polls");
    assert!(
        commands <= 15 * polls,
        "{}",
        redis.command(&["INFO", "commandstats"])
    );

    let metrics = Scrape::fetch(&proxy);
    assert_eq!(
        metrics.get("oncegate_unknown_records{route=\"_defaults\"}"),
        1.0
    );
    assert_eq!(metrics.get("oncegate_unknown_index_complete"), 1.0);
}
