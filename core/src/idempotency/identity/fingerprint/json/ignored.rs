//! Follows the JSON Pointers of `fingerprint.ignore` into a document.
//!
//! The pointers are sorted, so those with a common prefix are adjacent, and a binary search finds
//! them. A client's long array is therefore not compared with each pointer.

use core::fmt::NumBuffer;

use crate::idempotency::message::JsonPointer;

/// The pointers that lead to or through one value of a document. There is at least one.
pub(super) struct Ignored<'p> {
    /// The pointers of one group start with the same `depth` segments. A value is in several groups
    /// if both an index and a `*` lead to it. No group is empty.
    groups: Vec<&'p [JsonPointer]>,
    /// The number of arrays and objects around the value.
    depth: usize,
}

impl<'p> Ignored<'p> {
    pub(super) fn at_root(pointers: &'p mut [JsonPointer]) -> Option<Self> {
        pointers.sort_unstable_by(|one, other| one.segments().cmp(other.segments()));

        let pointers = &*pointers;
        (!pointers.is_empty()).then(|| Self {
            groups: vec![pointers],
            depth: 0,
        })
    }

    pub(super) fn member(&self, name: &[u8]) -> Option<Self> {
        self.child(&[name])
    }

    /// An index has no sign or leading zero (RFC 6901 §4), so `007` can only be a member name.
    pub(super) fn element(&self, index: usize) -> Option<Self> {
        self.child(&[index.format_into(&mut NumBuffer::new()).as_bytes(), b"*"])
    }

    /// Returns whether a pointer ends at this value.
    pub(super) fn has_value(&self) -> bool {
        // A pointer is sorted before those that it is a prefix of.
        let mut shortest = self.groups.iter().filter_map(|group| group.first());
        shortest.any(|pointer| pointer.segments().len() == self.depth)
    }

    /// Returns whether a pointer ends with a `*` for the elements of this array.
    pub(super) fn has_each_element(&self) -> bool {
        self.child(&[b"*"]).is_some_and(|each| each.has_value())
    }

    /// Returns the pointers whose next segment is one of `names`.
    fn child(&self, names: &[&[u8]]) -> Option<Self> {
        let mut groups = Vec::new();
        for &group in &self.groups {
            for &name in names {
                let order = |pointer: &JsonPointer| {
                    let next = pointer.segments().get(self.depth);
                    next.map(String::as_bytes).cmp(&Some(name))
                };
                let start = group.partition_point(|pointer| order(pointer).is_lt());
                let end = group.partition_point(|pointer| order(pointer).is_le());
                if start < end {
                    groups.push(&group[start..end]);
                }
            }
        }

        (!groups.is_empty()).then_some(Self {
            groups,
            depth: self.depth + 1,
        })
    }
}
