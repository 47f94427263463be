//! Tests for cursor formatting and parsing.

use super::*;

#[test]
fn cursor_round_trips() {
    let cursors = [
        Cursor::Start,
        Cursor::After(RecordId([0xAB; 32])),
        Cursor::Scan { node: 0, position: 0, pending: Vec::new() },
        Cursor::Scan { node: u16::MAX, position: u64::MAX, pending: vec![RecordId([1; 32]); MAX_PENDING_IDS] },
    ];
    for cursor in cursors {
        assert_eq!(cursor.to_string().parse(), Ok(cursor.clone()), "{cursor}");
        assert!(cursor.to_string().bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'), "{cursor}");
    }
}

#[test]
fn malformed_cursors_are_rejected() {
    let upper = format!("b{}", "AB".repeat(32));
    let long = format!("b{}", "ab".repeat(33));
    let many = format!("s0-0{}", format!("-{}", "ab".repeat(32)).repeat(MAX_PENDING_IDS + 1));
    for text in [
        "x", "b", "b00", "s", "s0", "s-1", "s0-", "s0-xyz", "s00-1", "s0-01", "s+1-1", "s70000-1", "é", "s0-1-",
        "s0-1-ab", &upper, &long, &many,
    ] {
        assert_eq!(text.parse::<Cursor>(), Err(InvalidCursor), "{text}");
    }
}
