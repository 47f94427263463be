//! Tests for redirect parsing.

use super::*;

fn recorded(line: &str) -> Option<Redirect> {
    let value = redis::parse_redis_value(line.as_bytes()).unwrap();
    let redirects = RedirectTracker::default();
    redirects.observe(&value);
    redirects.take()
}

#[test]
fn redirect_replies_are_recorded() {
    for (line, redirect) in [
        ("-MOVED 3999 127.0.0.1:6381\r\n", Some(Redirect::Moved(3999, "127.0.0.1:6381".to_owned()))),
        ("-MOVED 3999 :6381\r\n", Some(Redirect::Moved(3999, ":6381".to_owned()))),
        ("-ASK 1 redis-3.example:6381\r\n", Some(Redirect::Ask("redis-3.example:6381".to_owned()))),
        ("-TRYAGAIN Multiple keys\r\n", Some(Redirect::TryAgain)),
        ("-CLUSTERDOWN The cluster is down\r\n", Some(Redirect::TryAgain)),
        ("-READONLY You can't write\r\n", Some(Redirect::Demoted)),
        ("-MASTERDOWN Link\r\n", Some(Redirect::Demoted)),
        ("-MOVED\r\n", None),
        ("-MOVED x y\r\n", None),
        ("-ERR else\r\n", None),
        ("+OK\r\n", None),
        ("$5\r\nMOVED\r\n", None),
    ] {
        assert_eq!(recorded(line), redirect, "{line:?}");
    }
}
