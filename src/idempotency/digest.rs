//! Unambiguous SHA-256 hashing of structured data.
//!
//! Every part is prefixed with its length and every list with its count, so different sequences of parts never produce
//! the same input. Each kind of hash starts with its own versioned prefix, the domain string. Change that version when
//! changing the data hashed under it.

use sha2::{Digest as _, Sha256};

/// An incremental hash over length-prefixed parts.
#[derive(Clone)]
pub(crate) struct Digest(Sha256);

impl Digest {
    /// Starts a hash with a domain separation string, such as `oncegate/fingerprint/v1`.
    pub(crate) fn new(domain: &str) -> Self {
        let mut digest = Self(Sha256::new());
        digest.part(domain.as_bytes());
        digest
    }

    /// Adds a length-prefixed byte string.
    pub(crate) fn part(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len());
        self.0.update(bytes);
        self
    }

    /// Adds a count or a variant tag, in LEB128. With eight bytes each, the numbers would be half of a request's input.
    pub(crate) fn number(&mut self, mut number: usize) -> &mut Self {
        while number >= 0x80 {
            self.0.update([number as u8 | 0x80]);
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

    pub(crate) fn finish(self) -> [u8; 32] {
        self.0.finalize().into()
    }
}

#[cfg(test)]
mod tests;
