//! Tests for selecting the primary from Sentinel replies.

use super::*;

fn sentinel(port: u16) -> RedisEndpoint {
    RedisEndpoint::Tcp("s".to_owned(), port)
}

fn error(line: &str) -> RedisError {
    let Ok(Value::ServerError(error)) = redis::parse_redis_value(format!("{line}\r\n").as_bytes()) else {
        panic!("{line}")
    };
    error.into()
}

fn reports(port: &str, epoch: &str) -> PeerReply {
    let texts =
        |texts: &[&str]| Value::Array(texts.iter().map(|text| Value::BulkString(text.as_bytes().to_vec())).collect());
    Ok(vec![Ok(texts(&["10.0.0.1", port])), Ok(texts(&["name", "mymaster", "config-epoch", epoch, "quorum", "2"]))])
}

fn unknown_name() -> PeerReply {
    Ok(vec![Ok(Value::Nil), Err(error("-ERR No such master with that name"))])
}

fn selected_port(replies: Vec<PeerReply>) -> Result<u16, NodeError> {
    let replies = replies.into_iter().enumerate().map(|(index, reply)| (sentinel(index as u16), reply)).collect();
    select_primary("mymaster", replies).map(|endpoint| {
        let RedisEndpoint::Tcp(host, port) = endpoint else { panic!("{endpoint:?}") };
        assert_eq!(host, "10.0.0.1");
        port
    })
}

#[test]
fn highest_epoch_wins_in_any_order() {
    let dead = || Err(std::io::Error::other("gone").into());
    assert_eq!(selected_port(vec![reports("1", "3"), reports("2", "4"), reports("1", "3")]), Ok(2));
    assert_eq!(selected_port(vec![reports("2", "10"), reports("1", "9"), dead()]), Ok(2));
    assert_eq!(selected_port(vec![dead(), unknown_name(), reports("1", "0")]), Ok(1));
}

#[test]
fn misconfiguration_errors_name_the_fix() {
    let assert_unusable = |replies, expected: &str| match selected_port(replies) {
        Err(NodeError::Unusable(text)) => assert!(text.contains(expected), "{text}"),
        other => panic!("{other:?}"),
    };
    assert_unusable(vec![unknown_name(), unknown_name()], "no primary called `mymaster`");
    assert_unusable(
        vec![Ok(vec![Err(error("-NOAUTH Authentication required.")), Ok(Value::Nil)])],
        "store.sentinel_auth",
    );
    assert_unusable(vec![Err(error("-WRONGPASS invalid"))], "store.sentinel_auth");
    assert_unusable(vec![Ok(vec![Err(error("-NOPERM no")), Ok(Value::Nil)])], "+sentinel|master");
    assert_unusable(vec![Ok(vec![Err(error("-ERR unknown command 'SENTINEL'")), Ok(Value::Nil)])], "not a Sentinel");
    assert_unusable(vec![Ok(vec![Ok(Value::Int(1)), Ok(Value::Nil)])], "unexpected reply to SENTINEL command");
    let unreachable: PeerReply = Err(std::io::Error::other("gone").into());
    assert!(matches!(selected_port(vec![unreachable]), Err(NodeError::Unreachable(text)) if text.contains("gone")));
}
