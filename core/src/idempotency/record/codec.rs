//! The binary record format.
//!
//! A record starts with a *header* of 123 bytes, so that a backend can evaluate a swap's predicate
//! without decoding the rest. The headers of the stored response are called *HTTP headers* here.
//!
//! ```text
//! 0..1      format version: the oldest one that can read the record
//! 1..2      state: I (claimed, "in progress"), C (completed) or U (unknown)
//! 2..18     claim token
//! 18..26    lease in ms
//! 26..34    retention in ms
//! 34..50    record ID prefix
//! 50..82    fingerprint
//! 82..114   caller tag (a hash of the caller's credentials)
//! 114..122  start time in ms since the Unix epoch
//! 122..123  encoding of the response: plain, encrypted, compressed or both
//! 123..     route name (length, UTF-8)
//!           request details (length, fields), described at `encode_details`
//! if C      response
//! if U      why the outcome is unknown (one byte, followed by a status for `UpstreamStatus`)
//!           a flag: 1 if a response follows, otherwise 0
//!           that response
//! ```
//!
//! Everything before the response and its flag is the record's *metadata*.
//!
//! This module reads and writes only [plain](Encoding::Plain) responses. Such a response consists
//! of the status (`u16`, 0 for none), the HTTP headers, the body kind and, for a full body, its
//! bytes and trailers. The store may compress and encrypt it afterwards.
//!
//! Fixed-size integers are big-endian; lengths and counts are LEB128. Each plain record has exactly
//! one representation. The time of the last write is not encoded: each backend tracks it
//! separately.
//!
//! The format is frozen. A later release may append fields to the request details, which this one
//! keeps without reading them. Any other change needs a higher first byte. See `docs/upgrading.md`.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use http::{HeaderName, HeaderValue, Method, StatusCode};

use super::{
    ClaimToken, Record, RecordSummary, RouteName, State, StateKind, UnknownReason, WallMillis,
    details::{
        AttemptHeaders, AttemptSender, MAX_REFERENCES, Predecessors, Reference, References,
        RequestDetails,
    },
    response::{HeaderList, NotStored, StoredBody, StoredResponse},
};
use crate::idempotency::{
    identity::{
        caller::{CallerTag, RecordId},
        fingerprint::Fingerprint,
        keyring::KeyId,
        other_headers::{HeaderFilter, HeaderHash, OtherHeaders},
        stamp::Stamp,
    },
    protocol::swap::{Header, RecordPhase},
};

/// The format version that this build writes, and the highest that it reads. The Redis backend's
/// script `write.lua` has a copy of this number.
pub(crate) const VERSION: u8 = 1;

/// Length in bytes of the header, which a store may read without decoding the rest.
pub const HEADER_LEN: usize = 123;

/// How many bytes at the start of a record are sure to contain its metadata, even with the longest
/// encrypted references. [`decode_summary`] needs no more.
pub const SUMMARY_LEN: usize = 4096;

/// How many bytes may follow the references in the request details: the other headers, the sender
/// hash and [`RequestDetails::later_fields`] together. [`SUMMARY_LEN`] leaves room for them.
pub const MAX_LATER_FIELDS_LEN: usize = 256;

const FINGERPRINT_OFFSET: usize = 50;
const ENCODING_OFFSET: usize = 122;

/// Number of record ID bytes embedded in a record, to detect a record stored under the wrong ID.
pub const ID_PREFIX_LEN: usize = 16;

/// The maximum lease or retention, about 8,900 years. Longer durations are clamped.
///
/// The Lua scripts in Redis compute with `f64`, which represents this value exactly. Adding it to a
/// timestamp cannot overflow.
pub const MAX_MILLIS: u64 = 1 << 48;

/// The retention that a record with an invalid header gets when it is copied to another store. Its
/// expiry is not known, so it stays until an operator deletes it.
pub const UNREADABLE_RETENTION: Duration = Duration::from_millis(MAX_MILLIS);

/// The maximum number of HTTP headers, or of trailers, in a record. No upstream response has more:
/// oncegate accepts 500 over HTTP/1.1, and 256 KiB over HTTP/2, where each counts as at least 32
/// bytes.
const MAX_HEADERS: usize = 8192;

/// The state byte of a claimed record.
pub const STATE_CLAIMED: u8 = b'I';
const STATE_COMPLETED: u8 = b'C';
const STATE_UNKNOWN: u8 = b'U';

// The values of the byte that says whether a body follows, or why none does.
const BODY_FULL: u8 = 0;
const BODY_TOO_LARGE: u8 = 1;
const BODY_STREAMED: u8 = 2;
const BODY_BROKEN: u8 = 3;
const BODY_RESOLVED: u8 = 4;

const REASON_RESPONSE_LOST: u8 = 1;
const REASON_UPSTREAM_TIMEOUT: u8 = 2;
const REASON_UPSTREAM_STATUS: u8 = 3;
const REASON_LEASE_EXPIRED: u8 = 4;
const REASON_SHUTDOWN: u8 = 5;
const REASON_INTERNAL_ERROR: u8 = 6;

const REFERENCES_PLAIN: u8 = 0;
const REFERENCES_ENCRYPTED: u8 = 1;

/// The start of the field with the other headers: its type, and the length of the rest. Most
/// records omit the field, so this tells it from one that a later release has added.
const OTHER_HEADERS_START: [u8; 2] = [b'H', 124];

/// The same for the field with the sender hash.
const SENDER_START: [u8; 2] = [b'S', 32];

/// The status of a response that has none, because its record was resolved without a response.
const NO_STATUS: u16 = 0;

// Each byte of a LEB128 number holds seven of its bits, starting with the lowest. The highest bit
// of the byte says whether another byte follows.
const LEB128_BITS: usize = 7;
const LEB128_VALUE: u8 = 0x7F;
const LEB128_MORE: u8 = 0x80;

const TRUNCATED: DecodeError = DecodeError::Corrupt("unexpected end of data");
const TRAILING_BYTES: DecodeError = DecodeError::Corrupt("trailing bytes");
const INVALID_ENCODING: DecodeError = DecodeError::Corrupt("invalid encoding");
const INVALID_DETAILS: DecodeError = DecodeError::Corrupt("invalid request details");

/// An error from decoding a record. The last three variants arise only in the store, which decrypts
/// responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The record needs a reader of this later format version.
    #[error("the record has format version {0}, which only a newer release of oncegate can read")]
    Version(u8),
    /// The record is truncated, has trailing bytes, or contains an invalid value.
    #[error("the record is corrupt: {0}")]
    Corrupt(&'static str),
    /// The embedded ID prefix does not match the record ID.
    #[error("the record was written for a different record ID")]
    WrongId,
    /// The response is encrypted with a key that is not configured.
    #[error(
        "the stored response is encrypted with key {0}, which is not listed in store.encryption_key"
    )]
    MissingKey(KeyId),
    /// The encrypted response failed authentication.
    #[error(
        "cannot decrypt the stored response with key {0}: the record was modified or written for a \
         different record ID"
    )]
    DecryptionFailed(KeyId),
    /// The response is not encrypted, but the configuration requires encryption.
    #[error(
        "the stored response is not encrypted, but store.encryption_key is set (add an empty \
         string to the end of that list to accept unencrypted records)"
    )]
    NotEncrypted,
}

impl DecodeError {
    /// Returns whether the record's writer had another `store.encryption_key` than its reader.
    pub fn is_key_mismatch(self) -> bool {
        match self {
            Self::MissingKey(_) | Self::NotEncrypted => true,
            Self::Version(_) | Self::Corrupt(_) | Self::WrongId | Self::DecryptionFailed(_) => {
                false
            }
        }
    }
}

/// How the response of a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub enum Encoding {
    /// The format that this module describes. A record without a response has it too.
    Plain = 0,
    /// The response is encrypted, by `store::rows::encoder`.
    Encrypted = 1,
    /// The response is compressed, by `store::rows::compress`.
    Compressed = 2,
    /// The response is compressed, and then encrypted.
    CompressedEncrypted = 3,
}

impl Encoding {
    /// Reads the encoding from a record's header. Returns `None` if that is truncated or invalid.
    pub fn of(record: &[u8]) -> Option<Self> {
        let byte = *record.get(ENCODING_OFFSET)?;
        Self::from_repr(byte)
    }

    /// Writes the encoding to a record's header.
    pub fn set(self, record: &mut [u8]) {
        if let Some(byte) = record.get_mut(ENCODING_OFFSET) {
            *byte = self as u8;
        }
    }

    /// Returns whether reading the response needs a key.
    pub fn is_encrypted(self) -> bool {
        match self {
            Self::Encrypted | Self::CompressedEncrypted => true,
            Self::Plain | Self::Compressed => false,
        }
    }

    /// Returns whether reading the response needs decompression.
    pub fn is_compressed(self) -> bool {
        match self {
            Self::Compressed | Self::CompressedEncrypted => true,
            Self::Plain | Self::Encrypted => false,
        }
    }
}

/// Returns the part of `id` that is embedded in the record.
pub fn id_prefix(id: &RecordId) -> &[u8] {
    &id.0[..ID_PREFIX_LEN]
}

/// Converts a duration to milliseconds, rounded up and clamped between 1 and [`MAX_MILLIS`].
pub fn millis(duration: Duration) -> u64 {
    const NANOS_PER_MILLI: u128 = 1_000_000;

    let rounded_up = duration.as_nanos().div_ceil(NANOS_PER_MILLI);
    let millis = u64::try_from(rounded_up).unwrap_or(MAX_MILLIS);
    millis.clamp(1, MAX_MILLIS)
}

/// Encodes `record` for storage under `id`.
pub fn encode(id: &RecordId, record: &Record) -> Vec<u8> {
    let details = match &record.details {
        Some(details) => encode_details(details),
        None => Vec::new(),
    };
    let response = record.state.response();
    let mut out = Vec::with_capacity(estimate_len(&details, response));

    put_header(&mut out, id, record);
    put_bytes(&mut out, record.route.0.as_bytes());
    put_bytes(&mut out, &details);

    match record.state {
        State::Unknown { reason, .. } => {
            put_unknown_reason(&mut out, reason);
            out.push(u8::from(response.is_some()));
        }
        State::Claimed | State::Completed(_) => {}
    }
    if let Some(response) = response {
        put_response(&mut out, response);
    }

    out
}

fn estimate_len(details: &[u8], response: Option<&StoredResponse>) -> usize {
    const ROUTE_NAME_ROOM: usize = 64;
    // An HTTP header has a length before its name, and another before its value.
    const ROOM_PER_HEADER: usize = 4;
    // A response also has a status, a body kind and a few lengths and counts.
    const RESPONSE_ROOM: usize = 32;

    let response_len = match response {
        Some(response) => {
            response.size() + ROOM_PER_HEADER * response.headers.len() + RESPONSE_ROOM
        }
        None => 0,
    };
    HEADER_LEN + ROUTE_NAME_ROOM + details.len() + response_len
}

fn put_header(out: &mut Vec<u8>, id: &RecordId, record: &Record) {
    let state = match record.state {
        State::Claimed => STATE_CLAIMED,
        State::Completed(_) => STATE_COMPLETED,
        State::Unknown { .. } => STATE_UNKNOWN,
    };

    out.push(VERSION);
    out.push(state);
    out.extend_from_slice(&record.token.0);
    out.extend_from_slice(&millis(record.lease).to_be_bytes());
    out.extend_from_slice(&millis(record.retention).to_be_bytes());
    out.extend_from_slice(id_prefix(id));
    out.extend_from_slice(&record.fingerprint.0);
    out.extend_from_slice(&record.caller.0);
    out.extend_from_slice(&record.started_at.0.to_be_bytes());
    out.push(Encoding::Plain as u8);
}

fn put_unknown_reason(out: &mut Vec<u8>, reason: UnknownReason) {
    match reason {
        UnknownReason::ResponseLost => out.push(REASON_RESPONSE_LOST),
        UnknownReason::UpstreamTimeout => out.push(REASON_UPSTREAM_TIMEOUT),
        UnknownReason::UpstreamStatus(status) => {
            out.push(REASON_UPSTREAM_STATUS);
            out.extend_from_slice(&status.as_u16().to_be_bytes());
        }
        UnknownReason::LeaseExpired => out.push(REASON_LEASE_EXPIRED),
        UnknownReason::Shutdown => out.push(REASON_SHUTDOWN),
        UnknownReason::InternalError => out.push(REASON_INTERNAL_ERROR),
    }
}

fn put_response(out: &mut Vec<u8>, response: &StoredResponse) {
    let status = response.status.map_or(NO_STATUS, |status| status.as_u16());
    out.extend_from_slice(&status.to_be_bytes());
    put_http_headers(out, &response.headers);

    match &response.body {
        StoredBody::Full { bytes, trailers } => {
            out.push(BODY_FULL);
            put_bytes(out, bytes);
            put_http_headers(out, trailers);
        }
        StoredBody::NotStored(NotStored::TooLarge) => out.push(BODY_TOO_LARGE),
        StoredBody::NotStored(NotStored::Streamed) => out.push(BODY_STREAMED),
        // `NotLoaded` comes from `decode_without_response`, and should never be written back. If it
        // is, it must not decode as a replayable response.
        StoredBody::NotStored(NotStored::Broken) | StoredBody::NotLoaded => out.push(BODY_BROKEN),
        StoredBody::NotStored(NotStored::Resolved) => out.push(BODY_RESOLVED),
    }
}

fn put_http_headers(out: &mut Vec<u8>, headers: &HeaderList) {
    put_length(out, headers.len());
    for (name, value) in headers {
        put_bytes(out, name.as_str().as_bytes());
        put_bytes(out, value.as_bytes());
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_length(out: &mut Vec<u8>, mut length: usize) {
    while length > usize::from(LEB128_VALUE) {
        let lowest_bits = length as u8 & LEB128_VALUE;
        out.push(lowest_bits | LEB128_MORE);
        length >>= LEB128_BITS;
    }
    out.push(length as u8);
}

/// Encodes the request details: what a record keeps about its request for operators and probes.
/// Each of the first five parts starts with its length, and is empty if its value is absent.
///
/// ```text
/// method
/// request ID
/// trace ID
/// stamp (UUID, then the hash of its field)
/// time of the first attempt, if this record took over an earlier one
/// flag that says whether the references are encrypted
/// references (length, bytes)
/// other headers, if any (type, length, claim token, four hashes, filter, predecessors)
/// sender hash, if any (type, length, claim token, hash)
/// the field of a duplicate, and fields of later releases, up to the end
/// ```
fn encode_details(details: &RequestDetails) -> Vec<u8> {
    const USUAL_LEN: usize = 256;

    let method = details.method.as_ref().map(Method::as_str);
    let stamp = details.stamp.map(encode_stamp);
    let first_started_at = details.first_started_at.map(u64::to_be_bytes);

    let mut out = Vec::with_capacity(USUAL_LEN);
    put_optional(&mut out, method);
    put_optional(&mut out, details.request_id.as_deref());
    put_optional(&mut out, details.trace_id);
    put_optional(&mut out, stamp);
    put_optional(&mut out, first_started_at);

    match &details.references {
        References::Plain(references) => {
            out.push(REFERENCES_PLAIN);
            put_bytes(&mut out, &encode_references(references));
        }
        References::Encrypted(bytes) => {
            out.push(REFERENCES_ENCRYPTED);
            put_bytes(&mut out, bytes);
        }
    }

    if let Some(other_headers) = &details.other_headers {
        put_other_headers(&mut out, other_headers);
    }
    if let Some(AttemptSender { token, hash }) = &details.sender {
        out.extend_from_slice(&SENDER_START);
        out.extend_from_slice(&token.0);
        put_header_hash(&mut out, hash);
    }

    out.extend_from_slice(&details.later_fields);
    out
}

fn put_other_headers(out: &mut Vec<u8>, stored: &AttemptHeaders) {
    let OtherHeaders {
        operation,
        user,
        session,
        credentials,
        filter,
    } = &stored.hashes;

    out.extend_from_slice(&OTHER_HEADERS_START);
    out.extend_from_slice(&stored.token.0);
    for hash in [operation, user, session, credentials] {
        put_header_hash(out, hash);
    }
    out.extend_from_slice(&filter.0);
    for id in stored.predecessors {
        out.extend_from_slice(&id.to_be_bytes());
    }
}

fn put_header_hash(out: &mut Vec<u8>, hash: &HeaderHash) {
    out.extend_from_slice(&hash.rules);
    out.extend_from_slice(&hash.values);
}

/// Like [`put_bytes`], where an empty value stands for `None`.
fn put_optional(out: &mut Vec<u8>, value: Option<impl AsRef<[u8]>>) {
    match value {
        Some(bytes) => put_bytes(out, bytes.as_ref()),
        None => put_length(out, 0),
    }
}

/// Encodes the source and the value of each reference, each with a length prefix.
pub fn encode_references(references: &[Reference]) -> Vec<u8> {
    const USUAL_LEN: usize = 64;

    let mut out = Vec::with_capacity(USUAL_LEN * references.len());
    for Reference { source, value } in references {
        put_bytes(&mut out, source.as_bytes());
        put_bytes(&mut out, value.as_bytes());
    }
    out
}

fn encode_stamp(stamp: Stamp) -> Vec<u8> {
    [stamp.uuid.as_slice(), &stamp.field_hash].concat()
}

/// Decodes the fields that a backend needs from the first [`HEADER_LEN`] bytes of a record.
///
/// A claim always gets the phase [`RecordPhase::Running`]. Whether its lease has expired depends on
/// the record's age, which is not encoded.
///
/// # Errors
/// Fails if those bytes are invalid, or belong to another record ID.
pub fn decode_header(id: &RecordId, bytes: &[u8]) -> Result<Header, DecodeError> {
    match bytes.first() {
        None => return Err(DecodeError::Corrupt("empty value")),
        Some(0) => return Err(DecodeError::Corrupt("invalid version")),
        Some(&VERSION) => {}
        Some(&later) => return Err(DecodeError::Version(later)),
    }

    // The length is checked here, so the reads below cannot panic.
    let mut fields = bytes.get(1..HEADER_LEN).ok_or(TRUNCATED)?;
    let phase = match fields.get_u8() {
        STATE_CLAIMED => RecordPhase::Running,
        STATE_COMPLETED => RecordPhase::Completed,
        STATE_UNKNOWN => RecordPhase::Unknown,
        _ => return Err(DecodeError::Corrupt("invalid state")),
    };
    // Reading a `u128` and converting it back copies the 16 bytes unchanged.
    let token = ClaimToken(fields.get_u128().to_be_bytes());
    let lease = decode_duration(fields.get_u64())?;
    let retention = decode_duration(fields.get_u64())?;

    if !fields.starts_with(id_prefix(id)) {
        return Err(DecodeError::WrongId);
    }

    Ok(Header {
        phase,
        token,
        lease,
        retention,
    })
}

fn decode_duration(millis: u64) -> Result<Duration, DecodeError> {
    match millis {
        1..=MAX_MILLIS => Ok(Duration::from_millis(millis)),
        _ => Err(DecodeError::Corrupt("duration out of range")),
    }
}

/// A bounds-checked cursor over the remaining bytes.
struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn byte(&mut self) -> Result<u8, DecodeError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let array = *self.rest.first_chunk::<N>().ok_or(TRUNCATED)?;
        self.rest.advance(N);
        Ok(array)
    }

    /// Reads a LEB128 length or count. Only the shortest encoding is accepted.
    fn length(&mut self) -> Result<usize, DecodeError> {
        const INVALID_LENGTH: DecodeError = DecodeError::Corrupt("invalid length");

        let mut length: u64 = 0;
        for shift in (0..u64::BITS).step_by(LEB128_BITS) {
            let byte = self.byte()?;
            let bits = u64::from(byte & LEB128_VALUE);

            // A shift loses the bits that do not fit into a `u64`. A last byte of zero adds
            // nothing, so a shorter encoding exists.
            let overflows = (bits << shift) >> shift != bits;
            let is_redundant = byte == 0 && shift > 0;
            if overflows || is_redundant {
                return Err(INVALID_LENGTH);
            }

            length |= bits << shift;
            if byte & LEB128_MORE == 0 {
                return usize::try_from(length).map_err(|_| INVALID_LENGTH);
            }
        }

        Err(INVALID_LENGTH)
    }

    fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.length()?;
        self.rest.split_off(..length).ok_or(TRUNCATED)
    }

    /// Reads [`bytes`](Self::bytes) and decodes them. An empty value stands for `None`.
    fn optional<T>(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        let bytes = self.bytes()?;
        if bytes.is_empty() {
            return Ok(None);
        }
        decode(bytes).map(Some)
    }

    fn route_name(&mut self) -> Result<RouteName, DecodeError> {
        match str::from_utf8(self.bytes()?) {
            Ok(name) => Ok(RouteName::from(name)),
            Err(_) => Err(DecodeError::Corrupt("route name is not UTF-8")),
        }
    }

    /// Reads the other headers, if they are the next field.
    fn other_headers(&mut self) -> Result<Option<AttemptHeaders>, DecodeError> {
        if !self.rest.starts_with(&OTHER_HEADERS_START) {
            return Ok(None);
        }
        self.rest.advance(OTHER_HEADERS_START.len());

        let token = ClaimToken(self.array()?);
        let hashes = OtherHeaders {
            operation: self.header_hash()?,
            user: self.header_hash()?,
            session: self.header_hash()?,
            credentials: self.header_hash()?,
            filter: HeaderFilter(self.array()?),
        };

        let mut predecessors = Predecessors::default();
        for id in &mut predecessors {
            *id = u32::from_be_bytes(self.array()?);
        }

        Ok(Some(AttemptHeaders {
            token,
            hashes,
            predecessors,
        }))
    }

    /// Reads the sender hash, if it is the next field.
    fn sender(&mut self) -> Result<Option<AttemptSender>, DecodeError> {
        if !self.rest.starts_with(&SENDER_START) {
            return Ok(None);
        }
        self.rest.advance(SENDER_START.len());

        Ok(Some(AttemptSender {
            token: ClaimToken(self.array()?),
            hash: self.header_hash()?,
        }))
    }

    fn header_hash(&mut self) -> Result<HeaderHash, DecodeError> {
        Ok(HeaderHash {
            rules: self.array()?,
            values: self.array()?,
        })
    }

    fn status(&mut self) -> Result<Option<StatusCode>, DecodeError> {
        let code = u16::from_be_bytes(self.array()?);
        if code == NO_STATUS {
            return Ok(None);
        }
        if code < 200 {
            return Err(DecodeError::Corrupt("status below 200"));
        }

        match StatusCode::from_u16(code) {
            Ok(status) => Ok(Some(status)),
            Err(_) => Err(DecodeError::Corrupt("status out of range")),
        }
    }

    fn unknown_reason(&mut self) -> Result<UnknownReason, DecodeError> {
        match self.byte()? {
            REASON_RESPONSE_LOST => Ok(UnknownReason::ResponseLost),
            REASON_UPSTREAM_TIMEOUT => Ok(UnknownReason::UpstreamTimeout),
            REASON_UPSTREAM_STATUS => match self.status()? {
                Some(status) => Ok(UnknownReason::UpstreamStatus(status)),
                None => Err(DecodeError::Corrupt("missing upstream status")),
            },
            REASON_LEASE_EXPIRED => Ok(UnknownReason::LeaseExpired),
            REASON_SHUTDOWN => Ok(UnknownReason::Shutdown),
            REASON_INTERNAL_ERROR => Ok(UnknownReason::InternalError),
            _ => Err(DecodeError::Corrupt(
                "invalid reason for an unknown outcome",
            )),
        }
    }

    /// Reads what the header's `phase` lacks of the state: the reason for an unknown outcome.
    fn state(&mut self, phase: RecordPhase) -> Result<StateKind, DecodeError> {
        match phase {
            RecordPhase::Completed => Ok(StateKind::Completed),
            RecordPhase::Unknown => self.unknown_reason().map(StateKind::Unknown),
            // `decode_header` returns `Running` for a claim, and never the other three phases.
            RecordPhase::Absent
            | RecordPhase::Released
            | RecordPhase::Running
            | RecordPhase::LeaseExpired => Ok(StateKind::Claimed),
        }
    }

    /// Reads whether a response follows. Only an unknown outcome has a flag byte for this, so
    /// nothing is consumed in the other states.
    fn response_follows(&mut self, kind: StateKind) -> Result<bool, DecodeError> {
        match kind {
            StateKind::Claimed => Ok(false),
            StateKind::Completed => Ok(true),
            StateKind::Unknown(_) => match self.byte()? {
                0 => Ok(false),
                1 => Ok(true),
                _ => Err(DecodeError::Corrupt("invalid response flag")),
            },
        }
    }

    /// The response shares memory with `record`, of which this reader must read a part.
    fn response(&mut self, record: &Bytes) -> Result<StoredResponse, DecodeError> {
        let status = self.status()?;
        let headers = self.http_headers(record)?;
        let body = match self.byte()? {
            BODY_FULL => StoredBody::Full {
                bytes: record.slice_ref(self.bytes()?),
                trailers: self.http_headers(record)?,
            },
            BODY_TOO_LARGE => StoredBody::NotStored(NotStored::TooLarge),
            BODY_STREAMED => StoredBody::NotStored(NotStored::Streamed),
            BODY_BROKEN => StoredBody::NotStored(NotStored::Broken),
            BODY_RESOLVED => StoredBody::NotStored(NotStored::Resolved),
            _ => return Err(DecodeError::Corrupt("invalid body kind")),
        };

        Ok(StoredResponse {
            status,
            headers,
            body,
        })
    }

    fn http_headers(&mut self, record: &Bytes) -> Result<HeaderList, DecodeError> {
        /// The size of two length prefixes and a name of one byte.
        const MIN_HEADER_LEN: usize = 3;

        // The count is checked before memory is allocated for it.
        let count = self.length()?;
        if count > self.rest.len() / MIN_HEADER_LEN {
            return Err(TRUNCATED);
        }
        if count > MAX_HEADERS {
            return Err(DecodeError::Corrupt("too many headers"));
        }

        let mut headers = Vec::with_capacity(count);
        for _ in 0..count {
            headers.push(self.http_header(record)?);
        }
        Ok(headers)
    }

    /// Reads one HTTP header or trailer. It is validated like network input, so that an attacker
    /// with write access to the store cannot inject a line break into a replay.
    fn http_header(&mut self, record: &Bytes) -> Result<(HeaderName, HeaderValue), DecodeError> {
        const INVALID_NAME: DecodeError = DecodeError::Corrupt("invalid header name");
        const INVALID_VALUE: DecodeError = DecodeError::Corrupt("invalid header value");

        let name = HeaderName::from_lowercase(self.bytes()?).map_err(|_| INVALID_NAME)?;

        let value = record.slice_ref(self.bytes()?);
        let value = HeaderValue::from_maybe_shared(value).map_err(|_| INVALID_VALUE)?;
        Ok((name, value))
    }
}

struct Metadata {
    header: Header,
    fingerprint: Fingerprint,
    caller: CallerTag,
    started_at: WallMillis,
    route: RouteName,
    details: Option<Arc<RequestDetails>>,
    state: StateKind,
}

impl Metadata {
    fn into_record(self, response: Option<StoredResponse>) -> Result<Record, DecodeError> {
        let state = match self.state {
            StateKind::Claimed => State::Claimed,
            StateKind::Completed => State::Completed(response.ok_or(TRUNCATED)?),
            StateKind::Unknown(reason) => State::Unknown { reason, response },
        };

        Ok(Record {
            token: self.header.token,
            fingerprint: self.fingerprint,
            caller: self.caller,
            lease: self.header.lease,
            retention: self.header.retention,
            started_at: self.started_at,
            route: self.route,
            details: self.details,
            state,
        })
    }
}

/// Decodes the metadata, and returns a reader for the bytes after it.
fn decode_metadata<'a>(
    id: &RecordId,
    bytes: &'a [u8],
) -> Result<(Metadata, Reader<'a>), DecodeError> {
    let header = decode_header(id, bytes)?;

    // `Header` holds only the fields that a backend needs, which precede the fingerprint. The rest
    // of the 123 bytes is read here. `decode_header` has checked the length, so this cannot panic.
    let mut reader = Reader {
        rest: &bytes[FINGERPRINT_OFFSET..],
    };
    let fingerprint = Fingerprint(reader.array()?);
    let caller = CallerTag(reader.array()?);
    let started_at = WallMillis(u64::from_be_bytes(reader.array()?));
    let encoding = reader.byte()?;
    if Encoding::from_repr(encoding).is_none() {
        return Err(INVALID_ENCODING);
    }

    let route = reader.route_name()?;
    let details = reader.optional(decode_details)?.map(Arc::new);

    let state = reader.state(header.phase)?;

    let metadata = Metadata {
        header,
        fingerprint,
        caller,
        started_at,
        route,
        details,
        state,
    };
    Ok((metadata, reader))
}

/// Decodes the record stored under `id`. The body and HTTP header values share memory with
/// `bytes`.
///
/// Safe for untrusted input: it never panics, and allocates at most a small multiple of the input
/// length.
///
/// # Errors
/// Fails if `bytes` is not a valid [plain](Encoding::Plain) record for `id`.
pub fn decode(id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
    let (metadata, mut reader) = decode_metadata(id, bytes)?;
    if Encoding::of(bytes) != Some(Encoding::Plain) {
        return Err(INVALID_ENCODING);
    }

    let response = if reader.response_follows(metadata.state)? {
        Some(reader.response(bytes)?)
    } else {
        None
    };
    if reader.rest.has_remaining() {
        return Err(TRAILING_BYTES);
    }

    metadata.into_record(response)
}

/// Decodes a record that has a response, of any encoding, without reading that response. The result
/// has [`StoredBody::NotLoaded`] in its place. `prefix` may be only the start of the stored value.
///
/// # Errors
/// Fails if the bytes before the response are invalid, or if the record has no response.
pub fn decode_without_response(id: &RecordId, prefix: &Bytes) -> Result<Record, DecodeError> {
    let (metadata, mut reader) = decode_metadata(id, prefix)?;

    if !reader.response_follows(metadata.state)? {
        // This function is for values that go on after `prefix`. A record without a response ends
        // here, so the rest of such a value would be trailing bytes.
        return Err(TRAILING_BYTES);
    }

    let response = StoredResponse {
        status: None,
        headers: Vec::new(),
        body: StoredBody::NotLoaded,
    };
    metadata.into_record(Some(response))
}

/// Returns the offset of the response in a record of any encoding, or `None` if the record has no
/// response.
///
/// # Errors
/// Fails if the bytes before the response are invalid, apart from the contents of the route name
/// and the request details, which are skipped.
pub fn response_offset(id: &RecordId, bytes: &Bytes) -> Result<Option<usize>, DecodeError> {
    let header = decode_header(id, bytes)?;
    Encoding::of(bytes).ok_or(INVALID_ENCODING)?;

    let mut reader = Reader {
        rest: &bytes[HEADER_LEN..],
    };
    let _route = reader.bytes()?;
    let _details = reader.bytes()?;

    let state = reader.state(header.phase)?;
    if !reader.response_follows(state)? {
        return Ok(None);
    }

    Ok(Some(bytes.len() - reader.rest.len()))
}

/// Decodes a summary from a whole record or its first [`SUMMARY_LEN`] bytes. Does not decrypt
/// references.
///
/// `idle` is the time since the record's last write.
///
/// # Errors
/// Fails if the metadata is invalid. The response is not validated.
pub fn decode_summary(
    id: &RecordId,
    bytes: &Bytes,
    idle: Duration,
) -> Result<RecordSummary, DecodeError> {
    let (metadata, _) = decode_metadata(id, bytes)?;

    Ok(RecordSummary {
        state: metadata.state,
        lease: metadata.header.lease,
        retention: metadata.header.retention,
        started_at: metadata.started_at,
        route: metadata.route,
        token: metadata.header.token,
        caller: metadata.caller,
        details: metadata.details,
        idle,
    })
}

fn decode_details(bytes: &[u8]) -> Result<RequestDetails, DecodeError> {
    let mut reader = Reader { rest: bytes };
    let method = reader.optional(decode_method)?;
    let request_id = reader.optional(decode_text)?;
    let trace_id = reader.optional(decode_array)?;
    let stamp = reader.optional(decode_stamp)?;
    let first_started_at = reader.optional(decode_array)?.map(u64::from_be_bytes);

    let references = match reader.byte()? {
        REFERENCES_PLAIN => References::Plain(decode_references(reader.bytes()?)?),
        REFERENCES_ENCRYPTED => References::Encrypted(reader.bytes()?.to_vec()),
        _ => return Err(INVALID_DETAILS),
    };

    if reader.rest.len() > MAX_LATER_FIELDS_LEN {
        return Err(INVALID_DETAILS);
    }
    let other_headers = reader.other_headers()?;
    let sender = reader.sender()?;
    let later_fields = reader.rest.to_vec();

    Ok(RequestDetails {
        method,
        request_id,
        trace_id,
        references,
        stamp,
        first_started_at,
        other_headers,
        sender,
        later_fields,
    })
}

/// Decodes the result of [`encode_references`].
///
/// # Errors
/// Fails if a reference is truncated or not UTF-8, or if there are more than [`MAX_REFERENCES`].
pub fn decode_references(bytes: &[u8]) -> Result<Arc<[Reference]>, DecodeError> {
    // Most records have none, and this needs no allocation.
    if bytes.is_empty() {
        return Ok(Arc::default());
    }

    let mut reader = Reader { rest: bytes };
    let mut references = Vec::new();
    while reader.rest.has_remaining() {
        if references.len() == MAX_REFERENCES {
            return Err(INVALID_DETAILS);
        }

        let source = decode_text(reader.bytes()?)?;
        let value = decode_text(reader.bytes()?)?;
        references.push(Reference { source, value });
    }
    Ok(references.into())
}

fn decode_stamp(bytes: &[u8]) -> Result<Stamp, DecodeError> {
    let (uuid, field_hash) = bytes.split_first_chunk().ok_or(INVALID_DETAILS)?;
    let field_hash = field_hash.try_into().map_err(|_| INVALID_DETAILS)?;
    Ok(Stamp {
        uuid: *uuid,
        field_hash,
    })
}

fn decode_method(bytes: &[u8]) -> Result<Method, DecodeError> {
    Method::from_bytes(bytes).map_err(|_| INVALID_DETAILS)
}

fn decode_text(bytes: &[u8]) -> Result<String, DecodeError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| INVALID_DETAILS)
}

fn decode_array<const N: usize>(bytes: &[u8]) -> Result<[u8; N], DecodeError> {
    bytes.try_into().map_err(|_| INVALID_DETAILS)
}

#[cfg(test)]
mod tests;
