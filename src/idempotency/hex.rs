//! Fast lowercase hexadecimal formatting.

use std::fmt;

/// The two digits of each byte.
const PAIRS: [[u8; 2]; 256] = {
    let (digits, mut pairs, mut byte) = (b"0123456789abcdef", [[0; 2]; 256], 0);
    while byte < 256 {
        pairs[byte] = [digits[byte >> 4], digits[byte & 15]];
        byte += 1;
    }
    pairs
};

/// Displays bytes as lowercase hexadecimal.
///
/// Every store operation formats its record ID several times, and `{:02x}` is about a hundred times slower.
#[derive(Clone, Copy, Debug)]
pub struct Hex<'a>(pub &'a [u8]);

impl Hex<'_> {
    /// Appends the hexadecimal digits to `out`.
    ///
    /// # Errors
    /// Returns any error from `out`. Writing to a `String` cannot fail.
    pub fn write_to(self, out: &mut impl fmt::Write) -> fmt::Result {
        for bytes in self.0.chunks(32) {
            let mut text = [0; 64];
            for (pair, byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(bytes) {
                *pair = PAIRS[usize::from(*byte)];
            }
            // Hexadecimal digits are ASCII, so the conversion cannot fail.
            out.write_str(std::str::from_utf8(&text[..2 * bytes.len()]).unwrap_or_default())?;
        }
        Ok(())
    }
}

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_to(f)
    }
}

#[cfg(test)]
mod tests;
