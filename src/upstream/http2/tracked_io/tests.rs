//! Tests for parsing the HTTP/2 server preface.

use super::*;

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
    frame.extend([kind, 0, 0, 0, 0, 0]);
    frame.extend(payload);
    frame
}

/// Parses each prefix of `bytes` in turn. Returns `None` if they are not a server preface.
fn parse_incrementally(bytes: &[u8]) -> Option<ServerPreface> {
    for length in 0..bytes.len() {
        match parse_preface(&bytes[..length]) {
            ParsedPreface::Incomplete => {}
            ParsedPreface::Complete(_) => panic!("preface parsed from only {length} bytes"),
            ParsedPreface::NotHttp2 => return None,
        }
    }
    match parse_preface(bytes) {
        ParsedPreface::Complete(preface) => Some(preface),
        ParsedPreface::Incomplete | ParsedPreface::NotHttp2 => None,
    }
}

#[test]
fn parses_split_preface_and_rejects_other_data() {
    assert_eq!(parse_incrementally(&frame(SETTINGS, &[])), Some(ServerPreface { max_streams: None }));
    let settings = [0, 4, 0, 0, 0, 9, 0, 3, 0, 0, 1, 0, 0, 3, 0, 0, 0, 7, 0, 5, 0, 0, 64, 0];
    assert_eq!(parse_incrementally(&frame(SETTINGS, &settings)), Some(ServerPreface { max_streams: Some(7) }));
    assert_eq!(parse_incrementally(&frame(7, &[0; 8])), None);
    assert_eq!(parse_incrementally(b"HTTP/1.1 400 Bad Request\r\n\r\n"), None);
    assert_eq!(parse_incrementally(&frame(SETTINGS, &vec![0; MAX_PREFACE_LEN])), None);
}
