//! Decides from the headers whether a stored response is to be decoded for a retry (RFC 9110
//! §12.5.3).

use http::{HeaderMap, HeaderName, HeaderValue, header};
use oncegate_core::idempotency::{HeaderList, record::response::UNREQUESTED_CODING_HEADER};

use super::coding::{Coding, applied};
use crate::upstream::headers::{list, list_members};

/// Returns the coding in the `stored` headers if it is supported, may be removed, and the request
/// does not accept it.
pub(crate) fn to_remove(stored: &HeaderList, request: &HeaderMap) -> Option<Coding> {
    let mut names = applied(stored_list(stored, header::CONTENT_ENCODING));
    let name = names.next()?;
    let coding = Coding::from_name(name)?;
    let has_more_codings = names.next().is_some();

    if has_more_codings || !may_transform(stored) || accepts(request, coding) {
        return None;
    }
    Some(coding)
}

/// Adds an internal marker to the `headers` to be stored, if the upstream has used a coding that
/// the first `request` did not accept. That client receives the body encoded nevertheless, so an
/// identical retry must too. The marker therefore forbids decoding.
pub(crate) fn mark_unrequested(headers: &mut HeaderList, request: &HeaderMap) {
    if to_remove(headers, request).is_some() {
        let name = HeaderName::from_static(UNREQUESTED_CODING_HEADER);
        headers.push((name, HeaderValue::from_static("1")));
    }
}

/// Returns whether a response with the `stored` headers may be sent without its coding.
fn may_transform(stored: &HeaderList) -> bool {
    // `mark_unrequested` has added this header.
    let is_unrequested = stored
        .iter()
        .any(|(name, _)| name == UNREQUESTED_CODING_HEADER);
    if is_unrequested {
        return false;
    }

    // A range refers to the encoded bytes.
    let is_partial = stored_list(stored, header::CONTENT_RANGE).next().is_some();
    if is_partial {
        return false;
    }

    let mut directives = stored_list(stored, header::CACHE_CONTROL);
    !directives.any(|directive| directive.eq_ignore_ascii_case(b"no-transform"))
}

/// Returns whether `Accept-Encoding` allows `coding`. An absent header allows none: RFC 9110
/// permits any coding in that case, but such clients, including curl, do not decode.
fn accepts(request: &HeaderMap, coding: Coding) -> bool {
    let mut is_accepted_by_wildcard = false;

    for member in list(request, header::ACCEPT_ENCODING) {
        // A member is a name and optional parameters, such as `gzip;q=0.5`.
        let mut parts = member.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let name = parts.next().unwrap_or_default();
        let is_accepted = !parts.any(is_zero_weight);

        if Coding::from_name(name) == Some(coding) {
            return is_accepted;
        }
        if name == b"*" && is_accepted {
            is_accepted_by_wildcard = true;
        }
    }

    is_accepted_by_wildcard
}

/// Returns whether `parameter` is a weight such as `q=0` or `q=0.000`, which refuses a coding.
fn is_zero_weight(parameter: &[u8]) -> bool {
    let [b'q' | b'Q', b'=', weight @ ..] = parameter else {
        return false;
    };
    weight.iter().all(|byte| matches!(byte, b'0' | b'.'))
}

/// Returns the members of a comma-separated header, like [`list`] but for `stored` headers.
pub(super) fn stored_list(stored: &HeaderList, wanted: HeaderName) -> impl Iterator<Item = &[u8]> {
    stored
        .iter()
        .filter(move |(name, _)| *name == wanted)
        .flat_map(|(_, value)| list_members(value))
}
