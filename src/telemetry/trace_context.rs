//! Parses and formats the `traceparent` header (W3C Trace Context, Level 1).

use http::{HeaderMap, HeaderName};
use oncegate_core::idempotency::message::request::single_header;

pub(super) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

const INVALID_VERSION: u8 = 0xFF;
const SAMPLED_FLAG: u8 = 0x01;

/// The contents of a `traceparent` header. `Display` gives its value, `00-TRACE-PARENT-FLAGS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("00-{trace}-{}-{:02x}", hex::encode(parent), u8::from(*sampled))]
pub struct TraceContext {
    /// The trace ID.
    pub trace: TraceId,
    /// The ID of the sender's span.
    pub parent: [u8; 8],
    /// Whether the sender is recording the trace.
    pub sampled: bool,
}

/// A trace ID. Never all zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{:032x}", u128::from_be_bytes(*_0))]
pub struct TraceId(pub [u8; 16]);

impl TraceContext {
    /// Parses the `traceparent` header. Returns `None` if it is missing, repeated or invalid.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let value = single_header(headers, TRACEPARENT).ok().flatten()?;
        Self::parse(value.as_bytes().trim_ascii())
    }

    /// Parses a value such as `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`. Versions
    /// above 00 may append more dash-separated fields, which are ignored.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut fields = text.split(|&byte| byte == b'-');
        let [version] = decode_hex(fields.next()?)?;
        let trace: [u8; 16] = decode_hex(fields.next()?)?;
        let parent: [u8; 8] = decode_hex(fields.next()?)?;
        let [flags] = decode_hex(fields.next()?)?;
        let has_more_fields = fields.next().is_some();

        if version == INVALID_VERSION || (version == 0 && has_more_fields) {
            return None;
        }
        if trace == [0; 16] || parent == [0; 8] {
            return None;
        }

        Some(Self {
            trace: TraceId(trace),
            parent,
            sampled: flags & SAMPLED_FLAG != 0,
        })
    }
}

/// Decodes exactly `N` bytes from lowercase hex. The specification does not allow uppercase.
fn decode_hex<const N: usize>(digits: &[u8]) -> Option<[u8; N]> {
    if digits.iter().any(u8::is_ascii_uppercase) {
        return None;
    }

    let mut bytes = [0; N];
    hex::decode_to_slice(digits, &mut bytes).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    const VALID: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn parse_headers(lines: &[&str]) -> Option<String> {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append("traceparent", HeaderValue::from_str(line).unwrap());
        }
        TraceContext::from_headers(&headers)
            .map(|context| format!("{} {}", context.trace, context.sampled))
    }

    /// The last field holds the flags. Only its lowest bit means "sampled", so `09` does too.
    #[test]
    fn valid_header_yields_trace_id_and_sampled_flag() {
        assert_eq!(
            parse_headers(&[VALID]).as_deref(),
            Some("4bf92f3577b34da6a3ce929d0e0e4736 true")
        );
        assert_eq!(
            parse_headers(&[&VALID.replace("-01", "-00")]).as_deref(),
            Some("4bf92f3577b34da6a3ce929d0e0e4736 false")
        );
        assert_eq!(
            parse_headers(&[&VALID.replace("-01", "-09")]).as_deref(),
            Some("4bf92f3577b34da6a3ce929d0e0e4736 true")
        );
    }

    #[test]
    fn later_versions_may_append_fields() {
        let later = VALID.replace("00-4bf", "01-4bf");
        assert!(parse_headers(&[&later]).is_some());
        assert!(parse_headers(&[&format!("{later}-more")]).is_some());
        assert!(parse_headers(&[&format!("{later}more")]).is_none());
    }

    #[test]
    fn invalid_headers_are_ignored() {
        for line in [
            "",
            "00",
            &VALID.replace("00-4bf", "ff-4bf"),
            &VALID.replace("4bf9", "4BF9"),
            &VALID.replace("4bf9", "4gf9"),
            &VALID.replace("-01", "-1"),
            &VALID.replace("-01", "_01"),
            &format!("{VALID}-more"),
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
        ] {
            assert_eq!(parse_headers(&[line]), None, "{line}");
        }

        assert_eq!(parse_headers(&[]), None);
        assert_eq!(parse_headers(&[VALID, VALID]), None);
    }

    #[test]
    fn context_round_trips() {
        for line in [
            VALID,
            &VALID.replace("-01", "-00"),
            "00-00000000000000000000000000000001-000000000000000a-01",
        ] {
            assert_eq!(
                TraceContext::parse(line.as_bytes()).unwrap().to_string(),
                line
            );
        }
    }
}
