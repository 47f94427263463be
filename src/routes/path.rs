//! Path canonicalization and path templates.
//!
//! Canonicalization makes two spellings compare equal if an upstream may treat them as the same path. A canonical path
//! is ASCII, with all other bytes percent-encoded in uppercase.

use std::{borrow::Cow, fmt};

use hex::FromHex;
use percent_encoding::percent_decode_str;

/// Returns the canonical form of `path`, without its query.
///
/// This decodes unreserved characters and `%2F`, removes `;parameters`, merges slashes, resolves dot segments and
/// removes a trailing slash, in that order. Case, backslashes, suffixes, double encoding and the asterisk form (`*`)
/// are unchanged.
#[must_use]
pub fn canonical(path: &str) -> Cow<'_, str> {
    let path = without_query(path);
    if path == "*" || is_canonical(path) {
        return Cow::Borrowed(path);
    }
    Cow::Owned(normalize_segments(&decode(path, true)))
}

/// Like [`canonical`], but leaves `%2F` inside its segment, as an upstream does if it splits before decoding. Returns
/// `None` if the path has no `%2F`.
pub(super) fn canonical_with_encoded_slashes(path: &str) -> Option<String> {
    let path = without_query(path);
    let has_slash = path.as_bytes().windows(3).any(|window| window.eq_ignore_ascii_case(b"%2f"));
    has_slash.then(|| normalize_segments(&decode(path, false)))
}

/// Returns whether `path` has a dot segment or `%2F` in any spelling. An upstream that does not resolve them may give
/// the request to another handler than that of the canonical path.
pub(super) fn is_ambiguous(path: &str) -> bool {
    let decoded = decode(without_query(path), false);
    decoded.contains("%2F") || decoded.split('/').any(|segment| matches!(segment.split(';').next(), Some("." | "..")))
}

fn without_query(path: &str) -> &str {
    // A fragment is invalid in a request target, but most upstreams would strip it.
    path.find(['?', '#']).map_or(path, |end| &path[..end])
}

/// Removes `;parameters` and empty segments, and resolves dot segments.
fn normalize_segments(decoded: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in decoded.split('/') {
        let segment = segment.split(';').next().unwrap_or_default();
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Returns `true` if `path` is certainly canonical already, which saves most requests an allocation.
fn is_canonical(path: &str) -> bool {
    let bytes = path.as_bytes();
    if path == "/" {
        return true;
    }
    bytes.starts_with(b"/")
        && !bytes.ends_with(b"/")
        && bytes.iter().all(|byte| byte.is_ascii() && !matches!(byte, b'%' | b';'))
        && bytes.windows(2).all(|pair| pair[0] != b'/' || !matches!(pair[1], b'/' | b'.'))
}

/// Decodes unreserved characters (RFC 3986 §2.3) and optionally `%2F`. Uppercases other escapes and encodes non-ASCII
/// bytes.
fn decode(path: &str, decode_slashes: bool) -> String {
    let bytes = path.as_bytes();
    let mut decoded = String::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        at += 1;
        if byte != b'%' {
            push_byte(&mut decoded, byte, byte.is_ascii());
            continue;
        }
        match hex_byte(&bytes[at..]) {
            Some(byte) => {
                push_byte(&mut decoded, byte, (decode_slashes && byte == b'/') || is_unreserved(byte));
                at += 2;
            }
            // Encode a stray `%`, so that it cannot form a new escape with the characters decoded after it.
            None => push_byte(&mut decoded, b'%', false),
        }
    }
    decoded
}

fn push_byte(text: &mut String, byte: u8, plain: bool) {
    if plain {
        text.push(char::from(byte));
    } else {
        text.push('%');
        text.push_str(&hex::encode_upper([byte]));
    }
}

/// Decodes the two hexadecimal digits at the start of `text`.
fn hex_byte(text: &[u8]) -> Option<u8> {
    <[u8; 1]>::from_hex(text.get(..2)?).ok().map(|[byte]| byte)
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Case-folds a canonical path, including non-ASCII letters, which some upstreams also match case-insensitively.
pub(super) fn fold_case(canonical: &str) -> String {
    let lower = canonical.to_ascii_lowercase();
    if !lower.contains('%') {
        return lower;
    }
    // Decode only non-ASCII bytes, so that an encoded slash or percent sign keeps its meaning.
    let mut bytes = Vec::with_capacity(lower.len());
    let mut rest = lower.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        match hex_byte(after).filter(|escaped| byte == b'%' && !escaped.is_ascii()) {
            Some(escaped) => {
                bytes.push(escaped);
                rest = &after[2..];
            }
            None => {
                bytes.push(byte);
                rest = after;
            }
        }
    }
    match String::from_utf8(bytes) {
        Ok(text) => text.chars().flat_map(char::to_uppercase).flat_map(char::to_lowercase).collect(),
        Err(_) => lower,
    }
}

/// A path template, such as `/accounts/{id}/transfers` or `/files/{*rest}`.
///
/// `{name}` matches exactly one segment. `{*name}` matches the rest of the path, which may be empty.
#[derive(Clone, PartialEq, Eq)]
pub struct PathTemplate {
    source: String,
    segments: Vec<Segment>,
    /// Whether the template ends in `{*name}`.
    rest: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    /// A literal segment, in canonical and case-folded form.
    Literal { text: String, folded: String },
    /// A `{name}` parameter.
    Any,
}

/// An error from parsing a [`PathTemplate`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The template does not start with a slash.
    #[error("a path template must start with `/`")]
    NotAbsolute,
    /// The template has a query or fragment.
    #[error("a path template must not contain `{0}`: only the path is matched")]
    Query(char),
    /// The template has `;parameters`.
    #[error("a path template must not contain `;parameters`: they are removed before matching")]
    Parameters,
    /// A parameter is not a whole segment, as in `{id}.json` or `{a}{b}`.
    #[error("`{0}` mixes text and braces: a parameter must be a whole segment, as in `/{{name}}/`")]
    Mixed(String),
    /// A parameter name is empty or has invalid characters.
    #[error("`{0}` has an invalid parameter name: use letters, digits, `_` and `-`, as in `{{id}}`")]
    Name(String),
    /// Two parameters have the same name.
    #[error("the parameter `{0}` appears more than once")]
    DuplicateName(String),
    /// A segment follows `{*name}`.
    #[error("`{0}` matches the rest of the path, so it must be the last segment")]
    RestNotLast(String),
    /// The template has whitespace or control characters.
    #[error("a path template must not contain whitespace or control characters")]
    Whitespace,
}

impl PathTemplate {
    /// Parses a route's `path` setting, canonicalizing it like a request path.
    ///
    /// # Errors
    /// Fails if `source` is not an absolute path or has an invalid parameter.
    pub fn parse(source: &str) -> Result<Self, TemplateError> {
        if !source.starts_with('/') {
            return Err(TemplateError::NotAbsolute);
        }
        for character in source.chars() {
            match character {
                '?' | '#' => return Err(TemplateError::Query(character)),
                ';' => return Err(TemplateError::Parameters),
                character if character.is_whitespace() || character.is_control() => {
                    return Err(TemplateError::Whitespace);
                }
                _ => {}
            }
        }
        let mut template = Self { source: source.to_owned(), segments: Vec::new(), rest: false };
        let mut names: Vec<&str> = Vec::new();
        let path = canonical(source);
        let mut segments = segments(&path);
        while let Some(segment) = segments.next() {
            let Some(name) = parameter(segment)? else {
                template.segments.push(Segment::Literal { text: segment.to_owned(), folded: fold_case(segment) });
                continue;
            };
            let bare = name.strip_prefix('*').unwrap_or(name);
            if names.contains(&bare) {
                return Err(TemplateError::DuplicateName(bare.to_owned()));
            }
            names.push(bare);
            if name.starts_with('*') {
                if segments.next().is_some() {
                    return Err(TemplateError::RestNotLast(segment.to_owned()));
                }
                template.rest = true;
            } else {
                template.segments.push(Segment::Any);
            }
        }
        Ok(template)
    }

    /// Returns `/{*rest}`, which matches every path.
    #[must_use]
    pub fn any() -> Self {
        Self { source: "/{*rest}".to_owned(), segments: Vec::new(), rest: true }
    }

    /// Returns the template as configured.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns whether the template has the one-segment parameter `{name}`.
    #[must_use]
    pub fn has_parameter(&self, name: &str) -> bool {
        self.position(name).is_some()
    }

    fn position(&self, name: &str) -> Option<usize> {
        segments(&canonical(&self.source)).position(|text| parameter(text) == Ok(Some(name)) && !name.starts_with('*'))
    }

    /// Returns the decoded value of `{name}` in `path`, a request path as sent. Returns `None` if it is not UTF-8, or if
    /// upstreams could disagree about it because the path matches only after canonicalization changed its segments.
    #[must_use]
    pub fn parameter(&self, name: &str, path: &str) -> Option<String> {
        let decoded = decode(path, false);
        if normalize_segments(&decoded) != decoded.trim_end_matches('/') || !self.matches_folded(&fold_case(&decoded)) {
            return None;
        }
        percent_decode_str(segments(path).nth(self.position(name)?)?).decode_utf8().ok().map(Cow::into_owned)
    }

    /// Returns whether a canonical path matches.
    pub(super) fn matches(&self, path: &str) -> bool {
        self.matches_by(path, |text, _, segment| text == segment)
    }

    /// Returns whether a path matches case-insensitively. `path` must come from [`fold_case`].
    pub(super) fn matches_folded(&self, path: &str) -> bool {
        self.matches_by(path, |_, folded, segment| folded == segment)
    }

    fn matches_by(&self, path: &str, equal: impl Fn(&str, &str, &str) -> bool) -> bool {
        if !path.starts_with('/') {
            return false;
        }
        let mut path = segments(path);
        let all = self.segments.iter().all(|segment| match (segment, path.next()) {
            (Segment::Literal { text, folded }, Some(found)) => equal(text, folded, found),
            (Segment::Any, Some(_)) => true,
            (Segment::Literal { .. } | Segment::Any, None) => false,
        });
        all && (self.rest || path.next().is_none())
    }

    /// Returns whether `self` takes precedence over `other`. The templates are compared at the first segment that
    /// differs in kind. From highest to lowest precedence, the kinds are: a literal, `{name}`, the end of the template,
    /// `{*rest}`.
    pub(super) fn is_more_specific_than(&self, other: &Self) -> bool {
        self.ranks().gt(other.ranks())
    }

    fn ranks(&self) -> impl Iterator<Item = u8> + '_ {
        let segments = self.segments.iter().map(|segment| match segment {
            Segment::Literal { .. } => 3,
            Segment::Any => 2,
        });
        segments.chain(std::iter::once(u8::from(!self.rest)))
    }

    /// Returns whether a path could match both templates, ignoring case.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.segments.len(), other.segments.len());
        let lengths_fit = (ours == theirs) || if ours < theirs { self.rest } else { other.rest };
        let compatible = |(ours, theirs): (&Segment, &Segment)| match (ours, theirs) {
            (Segment::Literal { folded: ours, .. }, Segment::Literal { folded: theirs, .. }) => ours == theirs,
            (Segment::Any, _) | (_, Segment::Any) => true,
        };
        lengths_fit && self.segments.iter().zip(&other.segments).all(compatible)
    }

    /// Returns whether both templates match the same paths.
    pub(super) fn is_equivalent(&self, other: &Self, ignore_case: bool) -> bool {
        let same = |(ours, theirs): (&Segment, &Segment)| match (ours, theirs) {
            (Segment::Any, Segment::Any) => true,
            (Segment::Literal { text: a, folded: a_folded }, Segment::Literal { text: b, folded: b_folded }) => {
                if ignore_case {
                    a_folded == b_folded
                } else {
                    a == b
                }
            }
            (Segment::Any | Segment::Literal { .. }, _) => false,
        };
        self.rest == other.rest
            && self.segments.len() == other.segments.len()
            && self.segments.iter().zip(&other.segments).all(same)
    }
}

impl fmt::Display for PathTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source)
    }
}

impl fmt::Debug for PathTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PathTemplate({:?})", self.source)
    }
}

/// Returns the segments of a canonical path. The root has none.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').skip(1).filter(|segment| !segment.is_empty())
}

/// Returns the name inside a segment's braces, or `None` for a literal segment.
fn parameter(segment: &str) -> Result<Option<&str>, TemplateError> {
    let Some(name) = segment.strip_prefix('{').and_then(|segment| segment.strip_suffix('}')) else {
        let braces = segment.contains(['{', '}']);
        return if braces { Err(TemplateError::Mixed(segment.to_owned())) } else { Ok(None) };
    };
    if name.contains(['{', '}']) {
        return Err(TemplateError::Mixed(segment.to_owned()));
    }
    let bare = name.strip_prefix('*').unwrap_or(name);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if bare.is_empty() || !bare.bytes().all(is_allowed) {
        return Err(TemplateError::Name(segment.to_owned()));
    }
    Ok(Some(name))
}

#[cfg(test)]
mod tests;
