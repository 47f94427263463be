//! A Bloom filter, with which the report names a header that differs from a record's.

/// A Bloom filter of 128 bits. Its items are the HMACs of single headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeaderFilter(pub [u8; 16]);

impl HeaderFilter {
    /// Each of this many bytes of an item selects a bit.
    const BITS_PER_ITEM: usize = 4;

    pub(crate) fn insert(&mut self, item: &[u8; 32]) {
        for &byte in &item[..Self::BITS_PER_ITEM] {
            let bit = byte % 128;
            self.0[usize::from(bit / 8)] |= 1 << (bit % 8);
        }
    }

    pub(crate) fn may_contain(&self, item: &[u8; 32]) -> bool {
        let mut extended = *self;
        extended.insert(item);
        extended == *self
    }
}
