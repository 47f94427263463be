//! Unambiguous SHA-256 hashing of structured data.
//!
//! Every part is prefixed with its length and every list with its count, so different sequences of
//! parts never produce the same input. Each kind of hash starts with its own versioned prefix, the
//! domain string.

use sha2::{Digest as _, Sha256};

/// An incremental hash over length-prefixed parts.
#[derive(Clone)]
pub struct Digest(Sha256);

impl Digest {
    /// Starts a hash with a domain separation string, such as `oncegate/fingerprint/v1`.
    pub fn new(domain: &str) -> Self {
        let mut digest = Self(Sha256::new());
        digest.part(domain.as_bytes());
        digest
    }

    /// Adds a length-prefixed byte string.
    pub fn part(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len());
        self.0.update(bytes);
        self
    }

    /// Adds a count or a variant tag in LEB128: seven bits per byte, the lowest first, with the
    /// high bit set in all bytes but the last. Fixed 8-byte numbers would double the hashed data.
    pub(crate) fn number(&mut self, mut number: usize) -> &mut Self {
        const HIGH_BIT: u8 = 0x80;

        while number >= usize::from(HIGH_BIT) {
            // The cast keeps the lowest eight bits, of which `HIGH_BIT` overwrites the highest.
            self.0.update([number as u8 | HIGH_BIT]);
            number >>= 7;
        }
        self.0.update([number as u8]);
        self
    }

    /// Adds an optional part. `None` hashes differently from an empty part.
    pub(crate) fn optional(&mut self, bytes: Option<&[u8]>) -> &mut Self {
        match bytes {
            Some(bytes) => self.number(1).part(bytes),
            None => self.number(0),
        }
    }

    /// Adds the number of parts, then each part.
    pub(crate) fn list<'a>(&mut self, parts: impl ExactSizeIterator<Item = &'a [u8]>) -> &mut Self {
        self.number(parts.len());
        for part in parts {
            self.part(part);
        }
        self
    }

    /// Returns the SHA-256 hash of everything that was added.
    pub fn finish(self) -> [u8; 32] {
        self.0.finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sha2::{Digest as _, Sha256};

    use super::Digest;

    fn digest(parts: &[Vec<u8>]) -> [u8; 32] {
        let mut digest = Digest::new("test/v1");
        for part in parts {
            digest.part(part);
        }
        digest.finish()
    }

    #[test]
    fn parts_are_length_prefixed() {
        let parts = [b"ab".to_vec(), Vec::new(), vec![7; 300]];

        let mut expected = Sha256::new();
        expected.update(b"\x07test/v1");
        expected.update(b"\x02ab");
        expected.update(b"\0");
        // This is the length 300 in LEB128: 0x2C + 2 × 128, with the high bit set in the first
        // byte.
        expected.update(b"\xAC\x02");
        expected.update([7; 300]);
        let expected: [u8; 32] = expected.finalize().into();

        assert_eq!(digest(&parts), expected);
    }

    #[test]
    fn numbers_are_leb128() {
        // The first byte is the length of the empty domain string.
        for (number, hashed_bytes) in [
            (127, &b"\0\x7F"[..]),
            (128, b"\0\x80\x01"),
            (16_384, b"\0\x80\x80\x01"),
        ] {
            let mut digest = Digest::new("");
            digest.number(number);

            let expected: [u8; 32] = Sha256::digest(hashed_bytes).into();
            assert_eq!(digest.finish(), expected, "{number}");
        }
    }

    #[test]
    fn absent_part_differs_from_empty_part() {
        let with = |part: Option<&[u8]>| {
            let mut digest = Digest::new("test/v1");
            digest.optional(part);
            digest.finish()
        };

        assert_ne!(with(None), with(Some(b"")));
    }

    #[test]
    fn domain_changes_hash() {
        assert_ne!(Digest::new("a/v1").finish(), Digest::new("a/v2").finish());
    }

    proptest! {
        #[test]
        fn different_parts_have_different_hashes(
            one in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..4), 0..4),
            two in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..4), 0..4),
        ) {
            prop_assert_eq!(one == two, digest(&one) == digest(&two));
        }

        #[test]
        fn moving_byte_between_parts_changes_hash(
            left in prop::collection::vec(any::<u8>(), 1..8),
            right: Vec<u8>,
        ) {
            let mut shorter_left = left.clone();
            let mut longer_right = right.clone();
            let moved = shorter_left.pop().unwrap();
            longer_right.insert(0, moved);

            prop_assert_ne!(digest(&[left, right]), digest(&[shorter_left, longer_right]));
        }
    }
}
