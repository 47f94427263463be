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
/// `{name}` matches one segment, or the non-empty part of it between a literal prefix and suffix, as in `{id}.json`.
/// `{*name}` matches the rest of the path, which may be empty.
#[derive(Clone, PartialEq, Eq)]
pub struct PathTemplate {
    source: String,
    segments: Vec<Segment>,
    /// Whether the template ends in `{*name}`.
    rest: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(Text),
    /// A `{name}` parameter, between a prefix and a suffix that may be empty.
    Parameter(Text, Text),
}

/// Literal text, in canonical and case-folded form.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Text {
    exact: String,
    folded: String,
}

impl Text {
    fn new(text: &str) -> Self {
        Self { exact: text.to_owned(), folded: fold_case(text) }
    }

    fn get(&self, ignore_case: bool) -> &str {
        if ignore_case { &self.folded } else { &self.exact }
    }
}

impl Segment {
    /// `found` must be case-folded if `ignore_case` is set.
    fn matches(&self, found: &str, ignore_case: bool) -> bool {
        match self {
            Self::Literal(text) => text.get(ignore_case) == found,
            Self::Parameter(prefix, suffix) => found
                .strip_prefix(prefix.get(ignore_case))
                .and_then(|rest| rest.strip_suffix(suffix.get(ignore_case)))
                .is_some_and(|value| !value.is_empty()),
        }
    }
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
    /// A segment has unbalanced braces, several parameters, or text next to `{*name}`.
    #[error("`{0}` is not a valid segment: use one parameter, as in `{{id}}` or `{{id}}.json`, or only `{{*rest}}`")]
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
            let Some((prefix, name, suffix)) = parameter(segment)? else {
                template.segments.push(Segment::Literal(Text::new(segment)));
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
                template.segments.push(Segment::Parameter(Text::new(prefix), Text::new(suffix)));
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
        let has_name = |text: &str| matches!(parameter(text), Ok(Some((_, found, _))) if found == name);
        segments(&canonical(&self.source)).position(has_name).filter(|_| !name.starts_with('*'))
    }

    /// Returns the decoded value of `{name}` in `path`, a request path as sent. Returns `None` if it is not UTF-8, or if
    /// upstreams could disagree about it because the path matches only after canonicalization changed its segments.
    #[must_use]
    pub fn parameter(&self, name: &str, path: &str) -> Option<String> {
        let decoded = decode(path, false);
        if normalize_segments(&decoded) != decoded.trim_end_matches('/') || !self.matches(&fold_case(&decoded), true) {
            return None;
        }
        let position = self.position(name)?;
        let Segment::Parameter(prefix, suffix) = self.segments.get(position)? else { return None };
        let [found, prefix, suffix] = [segments(path).nth(position)?, &prefix.exact, &suffix.exact]
            .map(|text| percent_decode_str(text).collect::<Vec<_>>());
        let (start, rest) = found.split_at_checked(prefix.len())?;
        let (value, end) = rest.split_at(rest.len().checked_sub(suffix.len())?);
        let has_affixes = start.eq_ignore_ascii_case(&prefix) && end.eq_ignore_ascii_case(&suffix);
        String::from_utf8(value.to_vec()).ok().filter(|_| has_affixes)
    }

    /// Returns whether a canonical path matches. With `ignore_case`, `path` must come from [`fold_case`].
    pub(super) fn matches(&self, path: &str, ignore_case: bool) -> bool {
        if !path.starts_with('/') {
            return false;
        }
        let mut path = segments(path);
        let all =
            self.segments.iter().all(|segment| path.next().is_some_and(|found| segment.matches(found, ignore_case)));
        all && (self.rest || path.next().is_none())
    }

    /// Returns whether `self` takes precedence over `other`. The templates are compared at the first segment that
    /// differs in kind. From highest to lowest precedence, the kinds are: a literal, `{name}` with the longer prefix
    /// and suffix, the end of the template, `{*rest}`.
    pub(super) fn is_more_specific_than(&self, other: &Self) -> bool {
        self.ranks().gt(other.ranks())
    }

    fn ranks(&self) -> impl Iterator<Item = usize> + '_ {
        let segments = self.segments.iter().map(|segment| match segment {
            Segment::Literal(_) => usize::MAX,
            Segment::Parameter(prefix, suffix) => 2 + prefix.exact.len() + suffix.exact.len(),
        });
        segments.chain(std::iter::once(usize::from(!self.rest)))
    }

    /// Returns whether a path could match both templates, ignoring case.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.segments.len(), other.segments.len());
        let lengths_fit = (ours == theirs) || if ours < theirs { self.rest } else { other.rest };
        let compatible = |(ours, theirs): (&Segment, &Segment)| match (ours, theirs) {
            (Segment::Literal(text), other) | (other, Segment::Literal(text)) => other.matches(&text.folded, true),
            (Segment::Parameter(a, y), Segment::Parameter(b, z)) => {
                (a.folded.starts_with(&b.folded) || b.folded.starts_with(&a.folded))
                    && (y.folded.ends_with(&z.folded) || z.folded.ends_with(&y.folded))
            }
        };
        lengths_fit && self.segments.iter().zip(&other.segments).all(compatible)
    }

    /// Returns whether both templates match the same paths.
    pub(super) fn is_equivalent(&self, other: &Self, ignore_case: bool) -> bool {
        let equal = |a: &Text, b: &Text| a.get(ignore_case) == b.get(ignore_case);
        let same = |(ours, theirs): (&Segment, &Segment)| match (ours, theirs) {
            (Segment::Literal(a), Segment::Literal(b)) => equal(a, b),
            (Segment::Parameter(a, y), Segment::Parameter(b, z)) => equal(a, b) && equal(y, z),
            (Segment::Literal(_) | Segment::Parameter(..), _) => false,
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

/// Returns the text before, inside and after a segment's braces, or `None` for a literal segment.
fn parameter(segment: &str) -> Result<Option<(&str, &str, &str)>, TemplateError> {
    let braces = segment.matches(['{', '}']).count();
    let parts = segment.split_once('{').and_then(|(prefix, rest)| Some((prefix, rest.split_once('}')?)));
    let (prefix, name, suffix) = match parts {
        None if braces == 0 => return Ok(None),
        Some((prefix, (name, suffix))) if braces == 2 => (prefix, name, suffix),
        Some(_) | None => return Err(TemplateError::Mixed(segment.to_owned())),
    };
    if name.starts_with('*') && (prefix, suffix) != ("", "") {
        return Err(TemplateError::Mixed(segment.to_owned()));
    }
    let bare = name.strip_prefix('*').unwrap_or(name);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if bare.is_empty() || !bare.bytes().all(is_allowed) {
        return Err(TemplateError::Name(segment.to_owned()));
    }
    Ok(Some((prefix, name, suffix)))
}

#[cfg(test)]
mod tests;
