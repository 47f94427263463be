//! Carries out printed remedies on stores that hold records, which must still be replayed.

use crate::support::{
    client::Req,
    doctor::{check_status, doctor, row},
    postgres::PostgresServer,
    proxy::{Proxy, ProxyBuilder, run_cli},
    redis::RedisServer,
    repo::{inline_code, read_repo_file},
    upstream::Upstream,
};

const PAYMENTS: usize = 10;
const DURABLE: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// Sends the same payments each time, through a new instance. Returns how many were replayed.
fn pay(config: &ProxyBuilder) -> usize {
    let proxy = config.start();

    let mut replayed = 0;
    for number in 0..PAYMENTS {
        let response = proxy.send(&Req::pay(&format!("k{number}")));
        assert_eq!(response.status, 201);
        replayed += usize::from(response.is_replay());
    }
    replayed
}

fn advice(config: &ProxyBuilder, check: &str) -> String {
    row(&doctor(&config.file()).1, check)
}

#[test]
fn redis_restarts_empty_if_only_its_command_gets_appendonly() {
    let (mut redis, upstream) = (RedisServer::start_with(&[]), Upstream::payments());
    let config = Proxy::builder(&upstream).store(&redis.url());
    pay(&config);

    redis.command(&["SAVE"]);
    redis.restart_with(&DURABLE);

    assert_eq!(pay(&config), 0);
    assert_eq!(upstream.executions_total(), 2 * PAYMENTS);
}

#[test]
fn printed_steps_turn_on_appendonly_and_keep_the_records() {
    let (mut redis, upstream) = (RedisServer::start_with(&[]), Upstream::payments());
    let config = Proxy::builder(&upstream).store(&redis.url());
    pay(&config);

    let advice = advice(&config, "store persistence");
    let steps: Vec<_> = inline_code(&advice).collect();
    let page = read_repo_file("docs/reference/redis.md");
    assert!(steps.iter().all(|step| page.contains(step)), "{steps:?}");
    let [turn_on, show_progress, finished @ ..] = &steps[..] else {
        panic!("{advice}");
    };

    let run = |command: &str| redis.command(&command.split(' ').collect::<Vec<_>>());
    // The rewrite is slowed down, so that skipping the wait would lose the records.
    run("CONFIG SET rdb-key-save-delay 10000");
    let running = config.start();
    assert_eq!(run(turn_on), "+OK\r\n");
    running.wait_until("the rewrite has ended", || {
        let progress = run(show_progress);
        finished.iter().all(|line| progress.contains(line))
    });
    drop(running);
    redis.restart_with(&DURABLE);

    assert_eq!(pay(&config), PAYMENTS);
    assert_eq!(upstream.executions_total(), PAYMENTS);
    let (_, rows) = doctor(&config.file());
    assert_eq!(check_status(&rows, "store persistence"), "ok");
}

#[test]
fn advice_for_a_full_redis_also_names_its_configuration() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream).store(&redis.url());
    let proxy = config.start();

    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);

    proxy.wait_log_text("raise maxmemory with CONFIG SET and in its configuration");
    let advice = advice(&config, "store memory");
    assert!(
        advice.contains("CONFIG SET and in Redis's configuration"),
        "{advice}"
    );
}

#[test]
fn records_move_from_an_evicting_redis_to_a_dedicated_one() {
    let (shared, dedicated) = (RedisServer::start_with(&[]), RedisServer::start());
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).store(&shared.url());
    pay(&config);
    shared.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    assert!(advice(&config, "store server").contains("`oncegate migrate`"));

    let config = config.store(&dedicated.url());
    config.write();
    let file = config.file().display().to_string();
    let output = run_cli(&["migrate", "--config", &file, "--from", &shared.url()]);

    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(pay(&config), PAYMENTS);
    assert_eq!(upstream.executions_total(), PAYMENTS);
}

#[test]
fn table_that_was_restored_without_its_comment_is_kept() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream).store(&postgres.url());
    pay(&config);
    postgres.sql("COMMENT ON TABLE oncegate.records IS NULL");

    let advice = advice(&config, "store schema");
    postgres.sql(inline_code(&advice).next().unwrap());

    assert_eq!(pay(&config), PAYMENTS);
    assert_eq!(upstream.executions_total(), PAYMENTS);
}
