//! Finds several fields in one pass over a query, or over a URL-encoded or multipart form.

use http::{HeaderName, header};

use super::{
    Body, ExtractError, bounded, by_name::ByName, multipart, parameter, request::split_unquoted,
    text,
};

/// The longest multipart boundary, in bytes. RFC 2046 allows 70, but some clients send more.
const MAX_BOUNDARY: usize = 256;

/// The decoded value of one field, or `None` if it is absent.
type Value = Result<Option<String>, ExtractError>;

/// Returns the value of each of `names` in a form body.
///
/// # Errors
/// Fails if the body is not a form, or is malformed.
pub(super) fn find_all(body: &Body<'_>, names: &[&str]) -> Result<Vec<Value>, ExtractError> {
    if body.media_type == b"application/x-www-form-urlencoded" {
        return Ok(url_encoded(body.content, names));
    }

    if body.media_type.starts_with(b"multipart/") {
        let boundary = parameter(body.parameters, "boundary")?
            .filter(|boundary| (1..=MAX_BOUNDARY).contains(&boundary.len()))
            .ok_or(ExtractError::Malformed)?;
        return find_in_multipart(body.content, &boundary, names);
    }

    // This may be a form with the wrong `Content-Type`. A URL inside another format must not be
    // mistaken for one.
    let is_form_byte = |byte: &u8| byte.is_ascii_graphic() && *byte != b'<';
    if body.resembles_json() || !body.content.iter().all(is_form_byte) {
        return Err(ExtractError::OtherFormat);
    }

    let mut values = url_encoded(body.content, names);
    for value in &mut values {
        // Without the field, nothing shows that the body is a form.
        if *value == Ok(None) {
            *value = Err(ExtractError::OtherFormat);
        }
    }
    Ok(values)
}

/// Returns the value of each of `names` in URL-encoded `input`.
pub(super) fn url_encoded(input: &[u8], names: &[&str]) -> Vec<Value> {
    // Decoding copies, so decode only names that can match. An escape turns one byte into three.
    let lengths = names.iter().map(|name| name.len());
    let min_length = lengths.clone().min().unwrap_or(0);
    let max_length = 3 * lengths.max().unwrap_or(0);

    let mut found = ByName::new(names);
    for field in input.split(|&byte| byte == b'&') {
        let equals_sign = field.iter().position(|&byte| byte == b'=');
        let encoded_name = &field[..equals_sign.unwrap_or(field.len())];
        if (min_length..=max_length).contains(&encoded_name.len())
            && let Some((name, _)) = form_urlencoded::parse(encoded_name).next()
        {
            found.add(&name, field);
        }
    }

    let value_of = |name: &&str| found.get(name)?.map(decode_value).transpose();
    names.iter().map(value_of).collect()
}

/// Returns the value of a URL-encoded `field`, which is `NAME=VALUE` or `NAME`.
fn decode_value(field: &[u8]) -> Result<String, ExtractError> {
    let mut pairs = form_urlencoded::parse(bounded(field)?);
    let (_, value) = pairs.next().unwrap_or_default();

    // The decoder replaces invalid UTF-8, which would make different values equal.
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(ExtractError::NotText);
    }
    Ok(value.into_owned())
}

fn find_in_multipart(
    content: &[u8],
    boundary: &str,
    names: &[&str],
) -> Result<Vec<Value>, ExtractError> {
    let mut found = ByName::new(names);
    let mut has_malformed_part = false;
    let envelope = multipart::split(content, boundary.as_bytes(), |part| {
        if has_malformed_part {
            return;
        }
        match form_field(part) {
            Some((name, value)) => found.add(&name, value),
            None => has_malformed_part = true,
        }
    });
    if envelope.is_none() || has_malformed_part {
        return Err(ExtractError::Malformed);
    }

    let value_of = |name: &&str| found.get(name)?.map(text).transpose();
    Ok(names.iter().map(value_of).collect())
}

/// Returns the name and value of a `multipart/form-data` part (RFC 7578 §4.2). Returns `None` if it
/// has no name, or if another parser could find a different one: in a folded line, after a bare
/// line ending, or in `name*=`.
fn form_field(part: &[u8]) -> Option<(String, &[u8])> {
    const MAX_HEAD_BYTES: usize = 16 << 10;
    let end = part
        .windows(4)
        .take(MAX_HEAD_BYTES)
        .position(|bytes| bytes == b"\r\n\r\n")?;
    let mut disposition = None;
    for line in part[..end + 2].split_inclusive(|&byte| byte == b'\n') {
        let line = line
            .strip_suffix(b"\r\n")
            .filter(|line| !line.contains(&b'\r'))?;
        let colon = line.iter().position(|&byte| byte == b':')?;
        if HeaderName::from_bytes(&line[..colon]).ok()? == header::CONTENT_DISPOSITION
            && disposition.replace(&line[colon + 1..]).is_some()
        {
            return None;
        }
    }
    let parameters = split_unquoted(disposition?, b';')?;
    if parameters.iter().any(|piece| {
        piece
            .get(..5)
            .is_some_and(|start| start.eq_ignore_ascii_case(b"name*"))
    }) {
        return None;
    }
    Some((parameter(&parameters, "name").ok()??, &part[end + 4..]))
}
