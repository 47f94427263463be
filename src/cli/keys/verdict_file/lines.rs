//! Counts the lines of a verdict file. The csv crate's own numbers are too low after CRLF and blank
//! lines, and serde_json gives a line only with an error.

/// The position after the bytes that have been counted. A line ends with CR, LF or CRLF.
#[derive(Clone, Copy, Default)]
pub(super) struct LineCounter {
    line_ends: usize,
    is_after_cr: bool,
}

impl LineCounter {
    pub(super) fn count(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte == b'\r' || (byte == b'\n' && !self.is_after_cr) {
                self.line_ends += 1;
            }
            self.is_after_cr = byte == b'\r';
        }
    }

    /// Returns the current line, counted from 1.
    pub(super) fn line(self) -> usize {
        self.line_ends + 1
    }
}
