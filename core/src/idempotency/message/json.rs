//! Follows several JSON Pointers (RFC 6901) at once.
//!
//! Each object or array on the way is parsed once, however many pointers lead through it.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::RangeInclusive,
};

use serde::de::{Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{Body, ByName, ExtractError};

/// Where a pointer leads.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    Value(&'a RawValue),
    Absent,
    /// The pointer names a member of a value that is an array, such as a batch of operations.
    MemberOfArray,
}

impl<'a> Target<'a> {
    pub(super) fn value(self) -> Option<&'a RawValue> {
        match self {
            Self::Value(value) => Some(value),
            Self::Absent | Self::MemberOfArray => None,
        }
    }
}

impl<'a> From<Option<&'a RawValue>> for Target<'a> {
    fn from(value: Option<&'a RawValue>) -> Self {
        value.map_or(Self::Absent, Self::Value)
    }
}

type Selected<'a> = Result<Target<'a>, ExtractError>;

/// Returns the target of each of `pointers`, which are lists of unescaped segments. A result does
/// not depend on the other pointers.
pub(super) fn select_all<'a>(
    document: &'a RawValue,
    pointers: &[&[String]],
) -> Result<Vec<Selected<'a>>, ExtractError> {
    let mut results = vec![Ok(Target::Absent); pointers.len()];
    descend(document, Cursor::all(pointers), &mut results)?;
    Ok(results)
}

/// Like [`select_all`], for a body that has not been validated. Fails like [`Body::json`].
pub(super) fn select_in_body<'a>(
    body: &Body<'a>,
    pointers: &[&[String]],
) -> Result<Vec<Selected<'a>>, ExtractError> {
    // The search of an object or array validates all of it, so that needs no pass of its own.
    if pointers.iter().all(|segments| !segments.is_empty())
        && let Some(container) = body.json_container()
    {
        let mut results = vec![Ok(Target::Absent); pointers.len()];
        enter(container, Cursor::all(pointers), &mut results)?;
        return Ok(results);
    }

    select_all(body.json()?, pointers)
}

/// The part of a pointer that has not been followed yet.
struct Cursor<'p> {
    result_index: usize,
    segments: &'p [String],
}

impl<'p> Cursor<'p> {
    fn all(pointers: &[&'p [String]]) -> Vec<Self> {
        let numbered = pointers.iter().enumerate();
        numbered
            .map(|(result_index, &segments)| Self {
                result_index,
                segments,
            })
            .collect()
    }
}

/// Follows `cursors` from `value`, and writes their targets to `results`. A cursor that leads
/// nowhere keeps the initial result, `Absent`. The recursion is only as deep as the longest
/// pointer.
fn descend<'a>(
    value: &'a RawValue,
    mut cursors: Vec<Cursor<'_>>,
    results: &mut [Selected<'a>],
) -> Result<(), ExtractError> {
    for ended in cursors.extract_if(.., |cursor| cursor.segments.is_empty()) {
        results[ended.result_index] = Ok(Target::Value(value));
    }

    let has_children = value.get().starts_with(['{', '[']);
    if cursors.is_empty() || !has_children {
        return Ok(());
    }
    enter(value.get(), cursors, results)
}

/// Follows `cursors` into the children of the object or array `container`.
fn enter<'a>(
    container: &'a str,
    cursors: Vec<Cursor<'_>>,
    results: &mut [Selected<'a>],
) -> Result<(), ExtractError> {
    let mut by_next_segment: BTreeMap<&str, Vec<Cursor<'_>>> = BTreeMap::new();
    for mut cursor in cursors {
        if let Some(next) = cursor.segments.split_off_first() {
            by_next_segment.entry(next).or_default().push(cursor);
        }
    }

    let next_segments: Vec<&str> = by_next_segment.keys().copied().collect();
    let children =
        select_children(container, &next_segments).map_err(|_| ExtractError::Malformed)?;

    for (cursors, child) in by_next_segment.into_values().zip(children) {
        match child {
            Ok(Target::Value(child_value)) => descend(child_value, cursors, results)?,
            Ok(Target::Absent | Target::MemberOfArray) | Err(_) => {
                for cursor in cursors {
                    results[cursor.result_index] = child;
                }
            }
        }
    }
    Ok(())
}

/// Returns the member or element of `container` that each of `segments` names, in their order.
fn select_children<'a>(
    container: &'a str,
    segments: &[&str],
) -> serde_json::Result<Vec<Selected<'a>>> {
    let mut parser = serde_json::Deserializer::from_str(container);
    let children = parser.deserialize_any(ChildSelector { segments })?;
    parser.end()?;
    Ok(children)
}

struct ChildSelector<'s> {
    segments: &'s [&'s str],
}

impl<'de> Visitor<'de> for ChildSelector<'_> {
    type Value = Vec<Selected<'de>>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object or array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let Self { segments } = self;
        let max_lengths = segments.iter().map(|name| *quoted_lengths(name).end());
        let max_length = max_lengths.max().unwrap_or(0);

        let mut found = ByName::new(segments);

        // A name with an unpaired surrogate, such as `"id\ud800"`, cannot be decoded here, but a
        // lenient parser, such as the upstream's, could read it as one of the segments. Only its
        // length is kept.
        let mut undecodable_lengths = BTreeSet::new();

        while let Some((quoted, value)) = members.next_entry::<&'de RawValue, &'de RawValue>()? {
            // Decoding may copy, so skip the names that are too long to match.
            let length = quoted.get().len();
            if length > max_length {
                continue;
            }
            if let Some(name) = decode_name(quoted) {
                found.add(&name, value);
            } else {
                undecodable_lengths.insert(length);
            }
        }

        let select = |segment: &&str| {
            // The segment has many spellings, with and without escapes. An undecodable name with
            // the length of one of them could be read as this segment.
            let mut similar = undecodable_lengths.range(quoted_lengths(segment));
            let may_be_confused = similar.next().is_some();
            if may_be_confused {
                return Err(ExtractError::Malformed);
            }
            found.get(segment).map(Target::from)
        };
        Ok(segments.iter().map(select).collect())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let Self { segments } = self;
        let indices: BTreeSet<usize> = segments.iter().copied().filter_map(array_index).collect();
        let mut upcoming_indices = indices.into_iter().peekable();

        // The set is sorted, so each element is compared with only the next wanted index.
        let mut found = BTreeMap::new();
        let mut index = 0;
        while let Some(value) = elements.next_element::<&'de RawValue>()? {
            if upcoming_indices.peek() == Some(&index) {
                upcoming_indices.next();
                found.insert(index, value);
            }
            index += 1;
        }

        let select = |segment: &&str| match array_index(segment) {
            Some(index) => Ok(Target::from(found.get(&index).copied())),
            None => Ok(Target::MemberOfArray),
        };
        Ok(segments.iter().map(select).collect())
    }
}

/// Returns the lengths, in bytes, that `name` can have in JSON. Quotes add two bytes, and an escape
/// turns one into six.
fn quoted_lengths(name: &str) -> RangeInclusive<usize> {
    name.len() + 2..=6 * name.len() + 2
}

fn decode_name(quoted: &RawValue) -> Option<Cow<'_, str>> {
    let quoted = quoted.get();
    if quoted.contains('\\') {
        return serde_json::from_str(quoted).ok().map(Cow::Owned);
    }

    let name = quoted.strip_prefix('"')?.strip_suffix('"')?;
    Some(Cow::Borrowed(name))
}

/// Parses an array index, which has no sign or leading zeros (RFC 6901 §4).
fn array_index(segment: &str) -> Option<usize> {
    let index: usize = segment.parse().ok()?;
    (index.to_string() == segment).then_some(index)
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;
    use crate::idempotency::Message;

    #[test]
    fn search_rejects_the_same_bodies_as_a_full_parse() {
        let valid = br#" {"a":[1,{"b":"\u00e9"}],"\n":-1e9,"c":{}} "#;
        let headers = HeaderMap::new();

        for position in 0..valid.len() {
            for byte in *b" {}[],:\"\\1x\x0C\xFF" {
                let mut changed = *valid;
                changed[position] = byte;
                let message = Message {
                    headers: &headers,
                    query: "",
                    body: &changed,
                };
                let body = message.typed_body().unwrap();

                let searched = select_in_body(&body, &[&["a".to_owned()]]);
                assert_eq!(searched.err(), body.json().err(), "{position} {byte}");
            }
        }
    }

    #[test]
    fn empty_pointer_selects_the_whole_body() {
        let message = Message {
            headers: &HeaderMap::new(),
            query: "",
            body: b" [1] ",
        };

        let selected = select_in_body(&message.typed_body().unwrap(), &[&[]]).unwrap();

        assert_eq!(selected[0].unwrap().value().unwrap().get(), "[1]");
    }
}
