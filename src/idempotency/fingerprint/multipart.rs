//! Splits a multipart body (RFC 2046 §5.1.1) so that it can be hashed without its boundary, which most clients
//! randomize on each attempt.
//!
//! Parsing is strict: delimiter lines must end in CRLF, and the delimiter must not appear anywhere else. A body that
//! different parsers could split differently is compared raw, including its boundary.

use memchr::memmem::find;

pub(super) struct MultipartBody<'a> {
    /// The bytes before the first delimiter, or `None` if the body starts with the delimiter.
    pub(super) preamble: Option<&'a [u8]>,
    /// The raw headers and content of each part.
    pub(super) parts: Vec<&'a [u8]>,
    /// The bytes after the closing delimiter, including its line ending.
    pub(super) epilogue: &'a [u8],
}

/// Splits `body` at `boundary`. Returns `None` if the body is malformed or ambiguous.
pub(super) fn parse<'a>(body: &'a [u8], boundary: &[u8]) -> Option<MultipartBody<'a>> {
    let delimiter = delimiter(boundary);
    let mut preamble = None;
    let mut parts = Vec::new();
    // Offset of the current section: first the preamble, then each part.
    let mut start = 0;
    let mut after_preamble = false;
    loop {
        let at = start + find(body.get(start..)?, &delimiter)?;
        let before = match at {
            0 => None,
            // Each delimiter needs its own leading CRLF, separate from the CRLF that ends the previous delimiter.
            _ => Some(body.get(start..at)?.strip_suffix(b"\r\n")?),
        };
        match before {
            Some(part) if after_preamble => parts.push(part),
            Some(_) | None => preamble = before,
        }
        after_preamble = true;
        let after = body.get(at + delimiter.len()..)?;
        if after.starts_with(b"\r\n") {
            start = at + delimiter.len() + 2;
            continue;
        }
        let epilogue = after.strip_prefix(b"--")?;
        let is_valid = epilogue.is_empty() || epilogue.starts_with(b"\r\n");
        return (is_valid && find(epilogue, &delimiter).is_none()).then_some(MultipartBody {
            preamble,
            parts,
            epilogue,
        });
    }
}

/// Returns whether the delimiter for `boundary` occurs anywhere in `body`.
pub(super) fn contains_delimiter(body: &[u8], boundary: &[u8]) -> bool {
    find(body, &delimiter(boundary)).is_some()
}

fn delimiter(boundary: &[u8]) -> Vec<u8> {
    [b"--", boundary].concat()
}

#[cfg(test)]
mod tests;
