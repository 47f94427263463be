//! Normalizes `application/x-www-form-urlencoded` bodies (WHATWG URL §5.1, without the lossy conversion to text).

use std::borrow::Cow;

use hex::FromHex;

/// A decoded form field.
pub(super) struct Pair<'a> {
    pub(super) name: Cow<'a, [u8]>,
    /// `None` if the field has no `=`. Some frameworks distinguish that from an empty value.
    pub(super) value: Option<Cow<'a, [u8]>>,
}

/// Returns the fields of `body`, stably sorted by name. Skips names in `ignore` and empty fields (`a=1&&b=2`).
///
/// Returns `None` on a malformed escape, because decoders interpret those differently.
pub(super) fn pairs<'a>(body: &'a [u8], ignore: &[String]) -> Option<Vec<Pair<'a>>> {
    let mut pairs = Vec::new();
    for field in body.split(|&byte| byte == b'&').filter(|field| !field.is_empty()) {
        let mut halves = field.splitn(2, |&byte| byte == b'=');
        let name = decode(halves.next()?)?;
        let value = halves.next().map(|value| decode(value).ok_or(())).transpose().ok()?;
        if !ignore.iter().any(|ignored| ignored.as_bytes() == &*name) {
            pairs.push(Pair { name, value });
        }
    }
    pairs.sort_by(|one, other| one.name.cmp(&other.name));
    Some(pairs)
}

/// Decodes `+` and `%XX`. Returns `None` on a malformed escape.
fn decode(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    let Some(plain) = text.iter().position(|byte| matches!(byte, b'+' | b'%')) else {
        return Some(Cow::Borrowed(text));
    };
    let (plain, encoded) = text.split_at(plain);
    let mut decoded = Vec::with_capacity(text.len());
    decoded.extend_from_slice(plain);
    let mut bytes = encoded.iter();
    while let Some(&byte) = bytes.next() {
        decoded.push(match byte {
            b'+' => b' ',
            b'%' => <[u8; 1]>::from_hex([*bytes.next()?, *bytes.next()?]).ok()?[0],
            byte => byte,
        });
    }
    Some(Cow::Owned(decoded))
}

#[cfg(test)]
mod tests;
