//! Tests for key hashing and slot map parsing.

use super::*;

fn value(text: &str) -> Value {
    redis::parse_redis_value(text.replace('\n', "\r\n").as_bytes()).unwrap()
}

fn tcp(host: &str, port: u16) -> RedisEndpoint {
    RedisEndpoint::Tcp(host.to_owned(), port)
}

fn info(epoch: u64, state: &str) -> Value {
    Value::BulkString(format!("cluster_state:{state}\r\ncluster_current_epoch:{epoch}\r\n").into_bytes())
}

#[test]
fn slot_matches_redis() {
    // Expected values are from `CLUSTER KEYSLOT`. 0x31C3 is the CRC-16/XMODEM check value.
    assert_eq!(slot("123456789"), 0x31C3 % SLOTS);
    assert_eq!(slot(""), 0);
    assert_eq!(slot("foo"), 12182);
    assert_eq!(slot("a"), 15495);
    assert_eq!(slot("oncegate:{a}:x"), slot("a"));
    assert_eq!(slot("{a}{b}"), slot("a"));
    for untagged in ["{}a", "a}b{", "{a"] {
        assert_ne!(slot(untagged), slot("a"), "{untagged}");
    }
}

#[test]
fn cluster_view_is_parsed() {
    let rows = "*2\n*4\n:0\n:99\n*3\n$3\n::1\n:7000\n$2\nid\n*3\n$1\nr\n:1\n$1\nx\n*3\n:100\n:16383\n*4\n$0\n\n:7001\n$2\nid\n*0\n";
    let view = ClusterView::parse(&tcp("seed", 7009), value(rows), info(7, "ok")).unwrap();
    let ranges = vec![(0, 99, tcp("::1", 7000)), (100, 16383, tcp("seed", 7001))];
    assert_eq!(view, ClusterView { epoch: 7, healthy: true, ranges });
    assert_eq!(view.served_slots(), 16_384);
    for rows in [
        "*1\n*2\n:0\n:99\n",
        "*1\n*3\n:5\n:4\n*2\n$1\na\n:1\n",
        "*1\n*3\n:0\n:16384\n*2\n$1\na\n:1\n",
        "+OK\n",
        "*1\n:1\n",
    ] {
        assert_eq!(ClusterView::parse(&tcp("seed", 1), value(rows), info(7, "ok")), None, "{rows}");
    }
}

#[test]
fn epoch_outranks_slot_coverage() {
    let view = |epoch, healthy, to| ClusterView { epoch, healthy, ranges: vec![(0, to, tcp("a", 1))] };
    assert_eq!(view(1, true, 16383).better(view(2, false, 9)), view(2, false, 9));
    assert_eq!(view(2, false, 16383).better(view(2, true, 9)), view(2, true, 9));
    assert_eq!(view(2, true, 9).better(view(2, true, 99)), view(2, true, 99));
    assert_eq!(view(2, true, 99).better(view(1, true, 16383)), view(2, true, 99));
}

#[test]
fn redirect_address_defaults_to_source_host() {
    let source = tcp("seed", 1);
    assert_eq!(parse_redirect_address(&source, "10.0.0.1:7000"), Some(tcp("10.0.0.1", 7000)));
    assert_eq!(parse_redirect_address(&source, "::1:7000"), Some(tcp("::1", 7000)));
    assert_eq!(parse_redirect_address(&source, ":7000"), Some(tcp("seed", 7000)));
    assert_eq!(parse_redirect_address(&source, "?:7000"), Some(tcp("seed", 7000)));
    assert_eq!(parse_redirect_address(&source, "7000"), None);
    assert_eq!(parse_redirect_address(&source, "a:b"), None);
}

#[test]
fn every_slot_has_a_tag() {
    for wanted in 0..SLOTS {
        let tag = hash_tag_for(wanted).unwrap();
        assert!(tag.len() <= 5 && slot(&format!("oncegate:{{{tag}}}:record")) == wanted, "{wanted}: {tag}");
    }
}
