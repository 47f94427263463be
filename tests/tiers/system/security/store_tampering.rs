//! Attacks that need write access to the store: copying and modifying records.

use crate::support::{
    client::Req,
    encryption::{KEY, assert_unreadable, secret_upstream, with_keys},
    proxy::Proxy,
    redis::RedisServer,
};

fn only_record_key(redis: &RedisServer) -> String {
    let keys = redis.record_keys();
    assert_eq!(keys.len(), 1, "{keys:?}");
    keys[0].clone()
}

/// Replaces the first occurrence of `from` with `to` in a stored record.
fn replace(redis: &RedisServer, record_key: &str, from: &str, to: &str) {
    const PATCH: &str = "local v = redis.call('GET', KEYS[1])
        local at = string.find(v, ARGV[1], 1, true)
        v = string.sub(v, 1, at - 1) .. ARGV[2] .. string.sub(v, at + #ARGV[1])
        redis.call('SET', KEYS[1], v, 'KEEPTTL')
        return at";
    let reply = redis.command(&["EVAL", PATCH, "1", record_key, from, to]);
    assert!(reply.starts_with(':'), "{reply}");
}

/// Increments the record's byte at the zero-based `offset`.
fn corrupt_byte(redis: &RedisServer, record_key: &str, offset: usize) {
    const PATCH: &str = "local v, at = redis.call('GET', KEYS[1]), tonumber(ARGV[1]) + 1
        local byte = string.char((string.byte(v, at) + 1) % 256)
        redis.call('SET', KEYS[1], string.sub(v, 1, at - 1) .. byte .. string.sub(v, at + 1), 'KEEPTTL')
        return at";
    let reply = redis.command(&["EVAL", PATCH, "1", record_key, &offset.to_string()]);
    assert!(reply.starts_with(':'), "{reply}");
}

#[test]
fn record_copied_to_another_id_is_not_replayed() {
    for keys in ["\"\"".to_owned(), format!("{KEY:?}")] {
        let (redis, upstream) = (RedisServer::start(), secret_upstream());
        let proxy = with_keys(Proxy::builder(&upstream).store(&redis.url()), &keys).start();

        proxy
            .send(&Req::pay("k1").auth("victim"))
            .assert_executed(201);

        let victim_key = only_record_key(&redis);
        proxy
            .send(&Req::pay("k1").auth("attacker"))
            .assert_executed(201);
        let attacker_key = redis
            .record_keys()
            .into_iter()
            .find(|record_key| *record_key != victim_key)
            .unwrap();
        let reply = redis.command(&["COPY", &victim_key, &attacker_key, "REPLACE"]);
        assert_eq!(reply, ":1\r\n");
        assert_unreadable(&proxy, &Req::pay("k1").auth("attacker"));
        assert_eq!(upstream.executions("k1"), 2);
        proxy.wait_log_text("written for a different record ID");
    }
}

#[test]
fn modified_encrypted_record_is_rejected() {
    let (redis, upstream) = (RedisServer::start(), secret_upstream());
    let proxy = with_keys(
        Proxy::builder(&upstream).store(&redis.url()),
        &format!("{KEY:?}"),
    )
    .start();

    // Offsets within the token, lease, retention, fingerprint, caller, time, route, key ID, nonce
    // and response.
    for (number, offset) in [3, 25, 31, 60, 90, 119, 124, 135, 150, 180]
        .into_iter()
        .enumerate()
    {
        let request = Req::pay(&format!("k{number}"));
        let before = redis.record_keys();
        proxy.send(&request).assert_executed(201);

        let record_key = redis
            .record_keys()
            .into_iter()
            .find(|record_key| !before.contains(record_key))
            .unwrap();
        proxy.send(&request).assert_replayed(201);

        corrupt_byte(&redis, &record_key, offset);
        assert_unreadable(&proxy, &request);
        assert_eq!(upstream.executions(&format!("k{number}")), 1);
    }
}

#[test]
fn line_break_injected_into_stored_header_is_rejected() {
    for injected in [
        "AA\r\nX-Evil: 1\r\nAAAAAAAA",
        "AAAAAA\r\n\r\nHTTP/1.1 200",
        "AAAAAAAAAAAAAAAAAAAAAAA\0",
        "A\n",
    ] {
        let (redis, upstream) = (RedisServer::start(), secret_upstream());
        let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

        proxy.send(&Req::pay("k1")).assert_executed(201);
        proxy.send(&Req::pay("k1")).assert_replayed(201);

        let filler = &"AAAAAAAAAAAAAAAAAAAAAAAA"[..injected.len()];
        replace(&redis, &only_record_key(&redis), filler, injected);
        let mut client = proxy.send_raw(Req::pay("k1").bytes());
        client
            .response()
            .assert_problem(409, "outcome-unknown", "unknown");
        // No injected response follows on the connection.
        assert_eq!(client.expect_usable(&Req::get("/next")).status, 201);
        assert_eq!(upstream.executions("k1"), 1);
    }

    // Header names are validated too.
    let (redis, upstream) = (RedisServer::start(), secret_upstream());
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    replace(&redis, &only_record_key(&redis), "x-second", "x\r\nevil:");
    assert_unreadable(&proxy, &Req::pay("k1"));
    assert_eq!(upstream.executions("k1"), 1);
}
