//! Request data must never be interpreted as a Redis command.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use crate::support::{
    client::Req, http1::DEADLINE, proxy::Proxy, redis::RedisServer, upstream::Upstream,
};

#[test]
fn requests_cannot_inject_redis_commands() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    redis.command(&["SET", "bystander", "1"]);
    let mut monitor = TcpStream::connect(("127.0.0.1", redis.port())).unwrap();
    monitor.set_read_timeout(Some(DEADLINE)).unwrap();
    monitor.write_all(b"MONITOR\r\n").unwrap();
    let mut lines = BufReader::new(monitor);
    let mut line = String::new();
    lines.read_line(&mut line).unwrap();
    assert_eq!(line, "+OK\r\n");

    let hostile = |key: &str| {
        Req::post("/pay?x=%0D%0AFLUSHALL%0D%0A")
            .header(
                "Authorization",
                "Bearer *1 $8 FLUSHALL '\"] return redis.call('FLUSHALL') --[[",
            )
            .key(key)
            .body("\r\n*1\r\n$8\r\nFLUSHALL\r\n")
    };
    for key in [
        "FLUSHALL;*1$8FLUSHALL'return(1)--",
        "a\\\\r\\\\nFLUSHALL\\\\r\\\\n$5 }{",
    ] {
        proxy.send(&hostile(key)).assert_executed(201);
    }

    proxy
        .send(&hostile("a\\r\\nFLUSHALL"))
        .assert_problem(400, "key-invalid", "not-executed");

    redis.command(&["ECHO", "the end"]);
    let mut commands = Vec::new();
    loop {
        line.clear();
        lines.read_line(&mut line).unwrap();
        if line.contains("the end") {
            break;
        }
        commands.push(line.to_ascii_lowercase());
    }

    // Count only commands on records, excluding those issued by Lua scripts. The periodic checks
    // use other keys.
    let keys = redis.record_keys();
    let is_direct =
        |line: &&String| !line.contains("[0 lua]") && keys.iter().any(|key| line.contains(key));
    let count = |command: &str| {
        commands
            .iter()
            .filter(is_direct)
            .filter(|line| line.contains(&format!("] \"{command}\" ")))
            .count()
    };
    // Two protected requests: a claim and a completion each. The first completion also sends its
    // script.
    assert_eq!(count("set"), 2, "{commands:#?}");
    assert_eq!((count("evalsha"), count("eval")), (2, 1), "{commands:#?}");
    assert!(
        commands.iter().all(|line| !line.contains("flushall")),
        "{commands:#?}"
    );
    assert_eq!(redis.command(&["EXISTS", "bystander"]), ":1\r\n");
}
