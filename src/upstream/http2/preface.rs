//! Observes the data that an HTTP/2 upstream sends, before hyper reads it.
//!
//! [`ReadObserver`] records the time of each read. It also parses the server's *preface*, its first
//! SETTINGS frame, which proves that the server speaks HTTP/2 and holds its stream limit.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::runtime::atomic_instant::AtomicInstant;

/// Length (3 bytes), type, flags and stream ID (RFC 9113 §4.1).
const FRAME_HEADER_LEN: usize = 9;

/// The SETTINGS frame type, which a server must send first (RFC 9113 §3.4).
const SETTINGS_FRAME: u8 = 4;

/// Each setting is a 2-byte identifier and a 4-byte value (RFC 9113 §6.5.1).
const SETTING_LEN: usize = 6;

/// The identifier of `SETTINGS_MAX_CONCURRENT_STREAMS`.
const MAX_CONCURRENT_STREAMS: u16 = 3;

/// Maximum bytes buffered for the preface, far more than a real SETTINGS frame needs.
const MAX_PREFACE_LEN: usize = 4096;

pub(super) struct ReadObserver {
    last_read: Arc<AtomicInstant>,
    pending_preface: Option<PendingPreface>,
}

struct PendingPreface {
    received: Vec<u8>,
    /// Gets the complete preface, or is dropped if the server does not speak HTTP/2.
    sender: oneshot::Sender<ServerPreface>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerPreface {
    pub(super) max_streams: Option<u32>,
}

impl ReadObserver {
    pub(super) fn new(last_read: Arc<AtomicInstant>) -> (Self, oneshot::Receiver<ServerPreface>) {
        let (sender, receiver) = oneshot::channel();
        let pending = PendingPreface {
            received: Vec::new(),
            sender,
        };
        let observer = Self {
            last_read,
            pending_preface: Some(pending),
        };
        (observer, receiver)
    }

    pub(super) fn record_read(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.last_read.touch();

        let Some(mut pending) = self.pending_preface.take() else {
            return;
        };
        let room = MAX_PREFACE_LEN.saturating_sub(pending.received.len());
        pending.received.extend(bytes.iter().take(room));

        match parse_preface(&pending.received) {
            ParsedPreface::Incomplete => self.pending_preface = Some(pending),
            ParsedPreface::Complete(preface) => {
                // The receiver is gone if the connect timeout has expired.
                let _ = pending.sender.send(preface);
            }
            ParsedPreface::NotHttp2 => drop(pending),
        }
    }
}

enum ParsedPreface {
    Incomplete,
    Complete(ServerPreface),
    NotHttp2,
}

fn parse_preface(buffer: &[u8]) -> ParsedPreface {
    let Some((header, payload)) = buffer.split_first_chunk::<FRAME_HEADER_LEN>() else {
        return ParsedPreface::Incomplete;
    };
    let [length_high, length_middle, length_low, frame_type, ..] = *header;
    if frame_type != SETTINGS_FRAME {
        return ParsedPreface::NotHttp2;
    }

    let length = u32::from_be_bytes([0, length_high, length_middle, length_low]);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    match payload.get(..length) {
        Some(settings) => ParsedPreface::Complete(parse_settings(settings)),
        None if buffer.len() < MAX_PREFACE_LEN => ParsedPreface::Incomplete,
        None => ParsedPreface::NotHttp2,
    }
}

/// Parses the payload of a SETTINGS frame. If a setting is repeated, its last value applies.
fn parse_settings(payload: &[u8]) -> ServerPreface {
    let (settings, _remainder) = payload.as_chunks::<SETTING_LEN>();

    let mut max_streams = None;
    for &[id_high, id_low, ref value @ ..] in settings {
        if u16::from_be_bytes([id_high, id_low]) == MAX_CONCURRENT_STREAMS {
            max_streams = Some(u32::from_be_bytes(*value));
        }
    }
    ServerPreface { max_streams }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOAWAY_FRAME: u8 = 7;
    const INITIAL_WINDOW_SIZE: u16 = 4;
    const MAX_FRAME_SIZE: u16 = 5;

    /// Encodes a frame without flags on stream 0.
    fn frame(frame_type: u8, payload: &[u8]) -> Vec<u8> {
        let [_, length @ ..] = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let flags = 0;
        let stream_id = [0; 4];
        [&length[..], &[frame_type, flags], &stream_id, payload].concat()
    }

    /// Encodes a SETTINGS frame from identifiers and values.
    fn settings_frame(settings: &[(u16, u32)]) -> Vec<u8> {
        let mut payload = Vec::new();
        for (id, value) in settings {
            payload.extend(id.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }
        frame(SETTINGS_FRAME, &payload)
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
        let without_settings = parse_incrementally(&settings_frame(&[])).unwrap();
        assert_eq!(without_settings.max_streams, None);

        let repeated_limit = settings_frame(&[
            (INITIAL_WINDOW_SIZE, 9),
            (MAX_CONCURRENT_STREAMS, 256),
            (MAX_CONCURRENT_STREAMS, 7),
            (MAX_FRAME_SIZE, 16_384),
        ]);
        let preface = parse_incrementally(&repeated_limit).unwrap();
        assert_eq!(preface.max_streams, Some(7));

        let go_away = frame(GOAWAY_FRAME, &[0; 8]);
        let http1_response = b"HTTP/1.1 400 Bad Request\r\n\r\n";
        let oversized = frame(SETTINGS_FRAME, &vec![0; MAX_PREFACE_LEN]);
        assert_eq!(parse_incrementally(&go_away), None);
        assert_eq!(parse_incrementally(http1_response), None);
        assert_eq!(parse_incrementally(&oversized), None);
    }

    #[test]
    fn preface_is_reported_when_its_last_byte_is_read() {
        let (mut observer, mut receiver) = ReadObserver::new(Arc::default());
        // This is `SETTINGS_MAX_CONCURRENT_STREAMS` with the value 7.
        let setting = [0, 3, 0, 0, 0, 7];

        for byte in frame(SETTINGS_FRAME, &setting) {
            assert_eq!(
                receiver.try_recv(),
                Err(oneshot::error::TryRecvError::Empty)
            );
            observer.record_read(&[byte]);
        }

        assert_eq!(receiver.try_recv().unwrap().max_streams, Some(7));
    }
}
