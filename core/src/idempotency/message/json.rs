//! Follows several JSON Pointers (RFC 6901) at once.
//!
//! Each object or array on the way is parsed once, however many pointers lead through it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use super::{ByName, ExtractError, Outline, RawJson};

/// Where a pointer leads.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    Value(RawJson<'a>),
    Absent,
    /// The pointer names a member of a value that is an array, such as a batch of operations.
    MemberOfArray,
}

impl<'a> Target<'a> {
    pub(super) fn value(self) -> Option<RawJson<'a>> {
        match self {
            Self::Value(value) => Some(value),
            Self::Absent | Self::MemberOfArray => None,
        }
    }
}

impl<'a> From<Option<RawJson<'a>>> for Target<'a> {
    fn from(value: Option<RawJson<'a>>) -> Self {
        value.map_or(Self::Absent, Self::Value)
    }
}

type Selected<'a> = Result<Target<'a>, ExtractError>;

/// Returns the target of each of `pointers`, which are lists of unescaped segments. A result does
/// not depend on the other pointers. An `outline` must be that of `document`.
pub(super) fn select_all<'a>(
    document: RawJson<'a>,
    outline: Option<&Outline<'a>>,
    pointers: &[&[String]],
) -> Vec<Selected<'a>> {
    let mut results = vec![Ok(Target::Absent); pointers.len()];
    let cursors = pointers
        .iter()
        .enumerate()
        .map(|(result_index, &segments)| Cursor {
            result_index,
            segments,
        })
        .collect();

    descend(document, outline, cursors, &mut results);
    results
}

/// The part of a pointer that has not been followed yet.
struct Cursor<'p> {
    result_index: usize,
    segments: &'p [String],
}

/// Follows `cursors` from `value`, and writes their targets to `results`. A cursor that leads
/// nowhere keeps the initial result, `Absent`. The recursion is only as deep as the longest
/// pointer. An `outline` must be that of `value`.
fn descend<'a>(
    value: RawJson<'a>,
    outline: Option<&Outline<'a>>,
    cursors: Vec<Cursor<'_>>,
    results: &mut [Selected<'a>],
) {
    let mut by_next_segment: BTreeMap<&str, Vec<Cursor<'_>>> = BTreeMap::new();
    for mut cursor in cursors {
        match cursor.segments.split_off_first() {
            Some(next) => by_next_segment.entry(next).or_default().push(cursor),
            None => results[cursor.result_index] = Ok(Target::Value(value)),
        }
    }
    if by_next_segment.is_empty() {
        return;
    }

    let next_segments: Vec<&str> = by_next_segment.keys().copied().collect();
    let children = if let Some(members) = outline.and_then(Outline::members) {
        select_members(members, &next_segments)
    } else if let Some(members) = value.members() {
        select_members(members, &next_segments)
    } else if let Some(elements) = value.elements() {
        select_elements(elements, &next_segments)
    } else {
        return;
    };

    for (cursors, child) in by_next_segment.into_values().zip(children) {
        match child {
            Ok(Target::Value(child_value)) => descend(child_value, None, cursors, results),
            Ok(Target::Absent | Target::MemberOfArray) | Err(_) => {
                for cursor in cursors {
                    results[cursor.result_index] = child;
                }
            }
        }
    }
}

/// Returns the member that each of `segments` names, in their order.
fn select_members<'a>(
    members: impl Iterator<Item = (RawJson<'a>, RawJson<'a>)>,
    segments: &[&str],
) -> Vec<Selected<'a>> {
    let max_lengths = segments.iter().map(|name| *quoted_lengths(name).end());
    let max_length = max_lengths.max().unwrap_or(0);

    let mut found = ByName::new(segments);

    // A name with an unpaired surrogate, such as `"id\ud800"`, cannot be decoded here, but a
    // lenient parser, such as the upstream's, could read it as one of the segments. Only its
    // length is kept.
    let mut undecodable_lengths = BTreeSet::new();

    for (quoted, value) in members {
        // Decoding may copy, so skip the names that are too long to match.
        let length = quoted.text().len();
        if length > max_length {
            continue;
        }
        if let Some(name) = quoted.decode_string() {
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
    segments.iter().map(select).collect()
}

/// Returns the element that each of `segments` names, in their order.
fn select_elements<'a>(
    elements: impl Iterator<Item = RawJson<'a>>,
    segments: &[&str],
) -> Vec<Selected<'a>> {
    let indices: BTreeSet<usize> = segments.iter().copied().filter_map(array_index).collect();
    let found: BTreeMap<_, _> = elements
        .enumerate()
        .filter(|(index, _)| indices.contains(index))
        .take(indices.len())
        .collect();

    let select = |segment: &&str| match array_index(segment) {
        Some(index) => Ok(Target::from(found.get(&index).copied())),
        None => Ok(Target::MemberOfArray),
    };
    segments.iter().map(select).collect()
}

/// Returns the lengths, in bytes, that `name` can have in JSON. Quotes add two bytes, and an escape
/// turns one into six.
fn quoted_lengths(name: &str) -> RangeInclusive<usize> {
    name.len() + 2..=6 * name.len() + 2
}

/// Parses an array index, which has no sign or leading zeros (RFC 6901 §4).
fn array_index(segment: &str) -> Option<usize> {
    let index: usize = segment.parse().ok()?;
    (index.to_string() == segment).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_pointer_selects_the_whole_document() {
        let selected = select_all(RawJson::parse(" [1] ").unwrap(), None, &[&[]]);

        assert_eq!(selected[0].unwrap().value().unwrap().text(), "[1]");
    }
}
