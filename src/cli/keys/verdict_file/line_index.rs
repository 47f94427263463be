//! Finds the line numbers for the error messages about a verdict file.

/// Converts byte offsets to line numbers. The csv crate's own numbers are too low after CRLF and
/// blank lines.
pub(super) struct LineIndex {
    /// The offset of the last byte of each CR, LF or CRLF, in ascending order.
    line_ends: Vec<usize>,
}

impl LineIndex {
    pub(super) fn new(bytes: &[u8]) -> Self {
        // The filter skips the CR of a CRLF, so that the pair counts once.
        let line_ends = memchr::memchr2_iter(b'\r', b'\n', bytes)
            .filter(|&offset| !bytes[offset..].starts_with(b"\r\n"))
            .collect();
        Self { line_ends }
    }

    /// Returns the line of the byte at `offset`, counted from 1.
    pub(super) fn line_at(&self, offset: usize) -> usize {
        let lines_before = self.line_ends.partition_point(|&end| end < offset);
        lines_before + 1
    }
}
