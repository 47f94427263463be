//! Tests that `oncegate keys list` pages correctly through thousands of records.

use std::collections::BTreeSet;

use crate::support::{
    client::{Req, parallel},
    keys::records,
    proxy::Proxy,
    upstream::Upstream,
};

#[test]
fn listing_returns_each_record_once_during_concurrent_inserts() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let fill = |from: usize, to: usize| {
        parallel(8, |client| {
            let mut connection = proxy.connect();
            for number in (from..to).skip(client).step_by(8) {
                connection.send(&Req::pay(&format!("k{number}")).bytes());
                connection.response().assert_executed(201);
            }
        });
    };

    fill(0, 3000);
    let before: BTreeSet<String> = completed_ids(&proxy).into_iter().collect();
    assert_eq!(before.len(), 3000);

    let listed = std::thread::scope(|scope| {
        let adding = scope.spawn(|| fill(3000, 3400));
        let mut lists = Vec::new();
        while !adding.is_finished() {
            lists.push(completed_ids(&proxy));
        }
        adding.join().unwrap();
        lists
    });
    for record_ids in listed {
        let distinct: BTreeSet<String> = record_ids.iter().cloned().collect();
        assert_eq!(distinct.len(), record_ids.len(), "a record is listed twice");
        assert!(distinct.is_superset(&before), "a record is missing");
    }
    assert_eq!(completed_ids(&proxy).len(), 3400);
}

fn completed_ids(proxy: &Proxy) -> Vec<String> {
    records(proxy, &["--state", "completed"])
        .iter()
        .map(|record| record["id"].as_str().unwrap().to_owned())
        .collect()
}
