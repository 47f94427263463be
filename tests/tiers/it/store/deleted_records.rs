//! A deleted response cannot be read from the files of an embedded store that was stopped cleanly.

use std::{fs, time::Instant};

use crate::support::{
    backend::Backend,
    client::{Req, parallel},
    http1::DEADLINE,
    keys::purge,
    proxy::{Proxy, ProxyBuilder},
    upstream::{Script, Upstream, incompressible_bytes},
};

const RECORDS: usize = 200;

/// Stores responses for `/gone` among responses for `/kept`. Each is stored uncompressed, and has
/// its path at both ends.
fn fill(configure: impl FnOnce(ProxyBuilder) -> ProxyBuilder) -> Proxy {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let (number, mark) = (
            exchange.execute(),
            format!("body of {}", exchange.request.target),
        );
        let index: usize = exchange.request.operation()[5..].parse().unwrap();
        let filler = incompressible_bytes(
            [0, 40, 700, 3000, 30_000][index % 5],
            (number + index) as u64,
        );
        exchange.respond(
            201,
            &[],
            &[mark.as_bytes(), &filler, mark.as_bytes()].concat(),
        );
    }));
    let proxy = configure(Backend::Embedded.proxy(&upstream)).start();
    // Concurrent requests interleave their rows, and completing a row moves its neighbours.
    parallel(8, |thread| {
        for index in (thread..RECORDS).step_by(8) {
            for path in ["/gone", "/kept"] {
                proxy
                    .send(&Req::post(path).auth("a").key(&format!("{path}{index}")))
                    .assert_executed(201);
            }
        }
    });
    assert_eq!(upstream.executions_total(), 2 * RECORDS);
    proxy
}

/// Stops the proxy, and returns how often the files contain the mark of a `/gone` response.
fn stop_and_search(proxy: &mut Proxy) -> usize {
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    let files = fs::read_dir(proxy.config.dir())
        .unwrap()
        .flat_map(|entry| fs::read(entry.unwrap().path()).unwrap());
    let text = String::from_utf8_lossy(&files.collect::<Vec<_>>()).into_owned();
    assert!(text.matches("body of /kept").count() >= RECORDS);
    text.matches("body of /gone").count()
}

#[test]
fn purged_responses_are_overwritten() {
    let mut proxy = fill(|builder| builder.route("name = 'gone'\npath = '/gone'"));
    assert!(purge(&proxy, "--route gone --all-ages --reason test").contains(&RECORDS.to_string()));
    assert_eq!(stop_and_search(&mut proxy), 0);
}

#[test]
fn expired_responses_are_overwritten() {
    // The window ends a record's life without limiting how long its request may take.
    let route =
        "name = 'gone'\npath = '/gone'\nkey = { sources = ['request-hash'], window = '1s' }";
    let mut proxy = fill(|builder| {
        builder.route(&format!(
            "{route}\nfingerprint.headers = ['Idempotency-Key']"
        ))
    });

    let deadline = Instant::now() + DEADLINE;
    // A stop does not wait for records to expire or to be swept.
    while stop_and_search(&mut proxy) > 0 {
        assert!(
            Instant::now() < deadline,
            "expired responses are still readable"
        );
        proxy.restart();
    }
}
