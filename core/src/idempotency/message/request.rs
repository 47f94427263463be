//! The head of an HTTP request, and helpers for its headers: filtering, comparing names,
//! whitespace, parameters and quoted strings (RFC 9110 §5.6).
//!
//! Values are handled as bytes. Converting them to text and skipping failures would let an attacker
//! hide a header by adding a non-ASCII byte.

use std::borrow::Cow;

use http::{
    HeaderMap, HeaderName, HeaderValue, Method,
    header::{self, AsHeaderName},
};

/// A borrowed view of a request's method, target and headers.
#[derive(Clone, Copy, Debug)]
pub struct RequestHead<'a> {
    /// The request method, as sent.
    pub method: &'a Method,
    /// The effective authority (RFC 9110 §7.1): from the absolute target, `:authority` or `Host`.
    /// Empty for an HTTP/1.0 request without `Host`.
    pub authority: &'a str,
    /// Path and query, byte for byte as forwarded.
    pub target: &'a str,
    /// The request headers.
    pub headers: &'a HeaderMap,
}

impl<'a> RequestHead<'a> {
    /// Returns the query without the `?`, or an empty string.
    pub fn query(&self) -> &'a str {
        self.target.split_once('?').map_or("", |(_, query)| query)
    }

    /// Returns the path and the query, as they are compared. The root path keeps its only slash.
    pub(crate) fn compared_target(&self) -> (&'a [u8], Option<&'a [u8]>) {
        match split_target(self.target.as_bytes()) {
            (b"", query) if self.target.starts_with('/') => (b"/", query),
            parts => parts,
        }
    }
}

/// Returns the path of `target` without one trailing slash, and its query.
pub(crate) fn split_target(target: &[u8]) -> (&[u8], Option<&[u8]>) {
    let (path, query) = target.split_at(memchr::memchr(b'?', target).unwrap_or(target.len()));
    (path.trim_suffix(b"/"), query.get(1..))
}

/// The error for a value that occurs more than once. That is ambiguous, because applications may
/// use the first, the last or all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repeated;

pub(crate) fn at_most_one<T>(mut items: impl Iterator<Item = T>) -> Result<Option<T>, Repeated> {
    let first = items.next();
    match items.next() {
        Some(_) => Err(Repeated),
        None => Ok(first),
    }
}

/// Returns the value of the header `name`, or `None` if it is absent.
///
/// # Errors
/// Fails if the header has several lines, even equal ones.
pub fn single_header(
    headers: &HeaderMap,
    name: impl AsHeaderName,
) -> Result<Option<&HeaderValue>, Repeated> {
    // Most messages repeat no header at all, and `get` costs less than `get_all`.
    if headers.len() == headers.keys_len() {
        return Ok(headers.get(name));
    }

    at_most_one(headers.get_all(name).iter())
}

/// Returns the trimmed, non-empty members of a comma-separated header value (RFC 9110 §5.6.1).
pub fn list_members(value: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    // A token can have thousands of bytes, which `split` would test one by one.
    let value = value.as_bytes();
    let ends = memchr::memchr_iter(b',', value).chain([value.len()]);

    let mut start = 0;
    ends.filter_map(move |end| {
        let member = trim_ows(&value[start..end]);
        start = end + 1;
        (!member.is_empty()).then_some(member)
    })
}

/// Returns the members of all lines of the header `name`.
pub fn list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    headers.get_all(name).into_iter().flat_map(list_members)
}

/// Returns the values of `parameter` in `Forwarded` (RFC 7239). Quotes do not protect a separator,
/// so that a client cannot hide what a proxy appends.
pub fn forwarded_values<'a>(
    headers: &'a HeaderMap,
    parameter: &str,
) -> impl Iterator<Item = &'a [u8]> {
    let elements = list(headers, header::FORWARDED);
    let pairs = elements.flat_map(|element| element.split(|&byte| byte == b';'));

    pairs.filter_map(move |pair| {
        let (name, rest) = trim_ows(pair).split_at_checked(parameter.len())?;
        let ([b'"', value @ .., b'"'] | value) = rest.strip_prefix(b"=")?;
        name.eq_ignore_ascii_case(parameter.as_bytes())
            .then_some(value)
    })
}

pub(crate) struct Cookie<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) value: &'a [u8],
}

/// Returns the cookies in all `Cookie` headers (RFC 6265 §4.2).
///
/// A name without `=`, or with whitespace before `=`, counts too. Some servers accept those forms,
/// so a repetition must not go undetected.
pub(crate) fn cookies(headers: &HeaderMap) -> impl Iterator<Item = Cookie<'_>> {
    let lines = headers.get_all(header::COOKIE).iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));

    pairs.map(|pair| {
        let mut halves = trim_ows(pair).splitn(2, |&byte| byte == b'=');
        let name = trim_ows(halves.next().unwrap_or_default());
        let value = halves.next().unwrap_or_default();
        Cookie { name, value }
    })
}

/// Returns what precedes a value's parameters, such as `text/xml` in `text/xml; charset=utf-8`.
pub fn without_parameters(value: &[u8]) -> &[u8] {
    let first_piece = value.split(|&byte| byte == b';').next();
    trim_ows(first_piece.unwrap_or_default())
}

/// Returns the headers whose name satisfies `keep`, in their original order, which
/// `HeaderMap::remove` would change.
pub fn filter_headers(headers: &HeaderMap, keep: impl Fn(&HeaderName) -> bool) -> HeaderMap {
    let mut filtered = HeaderMap::with_capacity(headers.keys_len());
    for (name, value) in headers.iter().filter(|(name, _)| keep(name)) {
        // This cannot fail, because the new map is no larger than the original.
        let _ = filtered.try_append(name, value.clone());
    }
    filtered
}

/// Removes the headers whose name satisfies `is_removed`, and keeps the order of the others.
pub fn remove_headers(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    let first_removed = headers
        .keys()
        .enumerate()
        .find(|(_, name)| is_removed(name));
    let Some((index, name)) = first_removed else {
        return;
    };

    // `HeaderMap::remove` avoids a copy, but moves the last header into the gap, which changes the
    // order. It is therefore used only if the first match is the last header in the map. No other
    // header can match in that case.
    let is_last = index + 1 == headers.keys_len();
    if is_last {
        headers.remove(name.clone());
    } else {
        *headers = filter_headers(headers, |name| !is_removed(name));
    }
}

/// Returns whether two lowercase header names are equal when `_` is treated as `-`. CGI, WSGI, Rack
/// and PHP do not distinguish such names (RFC 3875 §4.1.18).
#[inline]
pub fn is_same_name(one: &str, other: &str) -> bool {
    let fold = |byte: u8| if byte == b'_' { b'-' } else { byte };
    one.len() == other.len() && one.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Trims optional whitespace (spaces and tabs). The HTTP/1.1 parser already does this, but the
/// HTTP/2 parser does not.
pub fn trim_ows(mut value: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] = value {
        value = rest;
    }
    while let [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    value
}

/// Splits `value` at each `separator` outside a quoted string, and trims the pieces. Returns `None`
/// if a quoted string is unterminated.
pub(crate) fn split_unquoted(value: &[u8], separator: u8) -> Option<Vec<&[u8]>> {
    let mut pieces = Vec::new();
    let mut start = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (index, &byte) in value.iter().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_quoted => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            _ if byte == separator && !is_quoted => {
                pieces.push(trim_ows(value.get(start..index)?));
                start = index + 1;
            }
            _ => {}
        }
    }
    if is_quoted {
        return None;
    }

    pieces.push(trim_ows(value.get(start..)?));
    Some(pieces)
}

/// Unquotes a parameter value, if it is quoted. Returns `None` if the quoting is malformed.
pub(crate) fn unquote(value: &[u8]) -> Option<Vec<u8>> {
    let Some(after_opening_quote) = value.strip_prefix(b"\"") else {
        if value.contains(&b'"') {
            return None;
        }
        return Some(value.to_vec());
    };

    let mut text = Vec::with_capacity(after_opening_quote.len());
    let mut rest = after_opening_quote;
    loop {
        match rest {
            [b'"'] => return Some(text),
            // The closing quote is missing, or something follows it.
            [] | [b'"', ..] => return None,
            // A backslash is dropped, and the byte after it is copied even if it is a quote.
            [b'\\', byte, after @ ..] | [byte, after @ ..] => {
                text.push(*byte);
                rest = after;
            }
        }
    }
}

pub(crate) fn has_content_encoding(headers: &HeaderMap) -> bool {
    list(headers, header::CONTENT_ENCODING).any(|coding| !coding.eq_ignore_ascii_case(b"identity"))
}

/// Lowercases `authority` and removes an empty port or a default HTTP or HTTPS port.
pub(crate) fn normalize_authority(authority: &str) -> Cow<'_, str> {
    let authority = match authority.rsplit_once(':') {
        Some((host, "80" | "443" | "")) => host,
        Some(_) | None => authority,
    };

    if authority.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(authority.to_ascii_lowercase())
    } else {
        Cow::Borrowed(authority)
    }
}

/// Returns whether the request is a CORS preflight (Fetch §3.2.2).
pub fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    *method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Returns whether the content type is unambiguously gRPC (`application/grpc`,
/// `application/grpc+proto`, `application/grpc-web` and so on).
///
/// Repeated headers are ambiguous, as is a comma-separated list, which an intermediary may produce
/// from them (RFC 9110 §5.3).
pub fn is_grpc(headers: &HeaderMap) -> bool {
    const PREFIX: &[u8] = b"application/grpc";

    let Ok(Some(line)) = single_header(headers, header::CONTENT_TYPE) else {
        return false;
    };

    let content_type = line.as_bytes().trim_ascii_start();
    let Some(start) = content_type.get(..PREFIX.len()) else {
        return false;
    };
    start.eq_ignore_ascii_case(PREFIX) && !content_type.contains(&b',')
}

/// Returns whether `Connection` lists a name that satisfies `predicate`, or is too long to be
/// searched. Names are passed in lowercase.
///
/// The limit bounds the work that a client can cause, because routing repeats the search for every
/// route that could match.
pub(crate) fn connection_may_list(headers: &HeaderMap, predicate: impl Fn(&str) -> bool) -> bool {
    const MAX_BYTES: usize = 256;

    let mut length = 0;
    for line in headers.get_all(header::CONNECTION) {
        length += line.len();
        if length > MAX_BYTES {
            return true;
        }
        // Each line counts one byte more, for the comma that would join it to the next. This also
        // limits the number of empty lines.
        length += 1;
    }

    let is_listed = |member| predicate(&String::from_utf8_lossy(member).to_ascii_lowercase());
    length != 0 && list(headers, header::CONNECTION).any(is_listed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{split_unquoted, trim_ows, unquote};

    #[test]
    fn only_spaces_and_tabs_are_trimmed() {
        assert_eq!(trim_ows(b" \t a b\t "), b"a b");
        assert_eq!(trim_ows(b"\x0Ba\xA0"), b"\x0Ba\xA0");
        assert_eq!(trim_ows(b" \t "), b"");
    }

    #[test]
    fn quoted_separator_is_ignored() {
        let cases: [(&str, &[&str]); 5] = [
            ("a; b=c ;d", &["a", "b=c", "d"]),
            (r#"a;b="x;y";c"#, &["a", r#"b="x;y""#, "c"]),
            (r#"a;b="x\";y";c"#, &["a", r#"b="x\";y""#, "c"]),
            ("", &[""]),
            ("a;", &["a", ""]),
        ];
        for (value, pieces) in cases {
            let expected = pieces.iter().map(|piece| piece.as_bytes()).collect();
            assert_eq!(split_unquoted(value.as_bytes(), b';'), Some(expected));
        }
    }

    #[test]
    fn unterminated_quote_is_rejected() {
        assert_eq!(split_unquoted(br#"a;b="x;y"#, b';'), None);
        assert_eq!(split_unquoted(br#"a;b="x;y\""#, b';'), None);
    }

    #[test]
    fn unquote_handles_tokens_and_quoted_strings() {
        assert_eq!(unquote(b"a/b"), Some(b"a/b".to_vec()));
        assert_eq!(unquote(br#""a b""#), Some(b"a b".to_vec()));
        assert_eq!(unquote(br#""a\"b\\""#), Some(br#"a"b\"#.to_vec()));
        assert_eq!(unquote(br#""a"#), None);
        assert_eq!(unquote(br#""a"b"#), None);
        assert_eq!(unquote(br#"a"b""#), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let _ = trim_ows(&bytes);
            let _ = split_unquoted(&bytes, b';');
            let _ = unquote(&bytes);
        }
    }
}
