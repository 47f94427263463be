//! Tests for reply parsing and for constants shared with the Lua scripts.

use super::*;

fn bulk(bulk: &str) -> Value {
    Value::BulkString(bulk.as_bytes().to_vec())
}

#[test]
fn valid_replies_are_parsed() {
    let prefix = |pttl| RecordPrefix { bytes: Bytes::from_static(b"record"), pttl, length: 6 };
    for (items, expected) in [
        (vec![], ScriptReply::Absent),
        (vec![bulk("done")], ScriptReply::Done),
        (vec![bulk("recreated")], ScriptReply::Recreated),
        (vec![bulk("refused")], ScriptReply::Absent),
        (vec![bulk("record"), Value::Int(5), Value::Int(6)], ScriptReply::Present(prefix(5))),
        (vec![bulk("refused"), bulk("record"), Value::Int(5), Value::Int(6)], ScriptReply::Present(prefix(5))),
        (vec![bulk("unreadable"), bulk("record"), Value::Int(-1), Value::Int(6)], ScriptReply::Unreadable(prefix(-1))),
    ] {
        assert_eq!(parse(Value::Array(items)).unwrap(), expected);
    }
}

#[test]
fn unexpected_replies_are_indeterminate() {
    for reply in [
        Value::Nil,
        Value::Okay,
        Value::Int(1),
        bulk("done"),
        Value::Array(vec![bulk("maybe")]),
        Value::Array(vec![Value::Nil]),
        Value::Array(vec![bulk("record"), bulk("5"), Value::Int(6)]),
        Value::Array(vec![bulk("record"), Value::Int(5)]),
        Value::Array(vec![bulk("done"), bulk("record"), Value::Int(5), Value::Int(6)]),
        Value::Array(vec![bulk("refused"), Value::Nil, Value::Int(5), Value::Int(6)]),
        Value::Array(vec![bulk("refused"), bulk("record"), Value::Int(5)]),
        Value::Array(vec![bulk("refused"), bulk("record"), Value::Int(5), Value::Int(6), Value::Int(7)]),
    ] {
        let text = format!("{reply:?}");
        assert!(matches!(parse(reply), Err(StoreError::Indeterminate(_))), "{text}");
    }
}

#[test]
fn swap_script_header_length_matches_codec() {
    use crate::idempotency::codec::HEADER_LEN;
    // The end offset of `GETRANGE` is inclusive.
    assert!(SWAP.text.contains(&format!("GETRANGE', key, 0, {}", HEADER_LEN - 1)));
    assert!(SWAP.text.contains(&format!("#header < {HEADER_LEN}")));
}

#[test]
fn scripts_return_at_most_max_inline_len() {
    for script in [&SWAP, &READ] {
        assert!(script.text.contains(&format!(", 0, {})", MAX_INLINE_LEN - 1)), "{}", script.text);
        // Only the tombstone, which is small, may be read with `GET`.
        let text = script.text.replace("'GET', ARGV[8])", "");
        assert!(!text.contains("'GET',"), "{}", script.text);
    }
}
