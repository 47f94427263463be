//! The source text that diagnostics quote, with conversion from byte offsets to lines and columns.

use std::{fmt, ops::Range};

use super::redact::redact;

/// A configuration file or command line, with secrets redacted.
pub(in crate::config) struct Source {
    /// The file name shown in diagnostics.
    pub(in crate::config) name: String,
    /// The text with secrets masked. Its byte offsets are the same as in the original.
    redacted: String,
}

/// A 1-based line and column. Columns count characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) struct Position {
    pub(in crate::config) line: usize,
    pub(in crate::config) column: usize,
}

impl Source {
    pub(in crate::config) fn new(name: impl Into<String>, text: &str) -> Self {
        Self { name: name.into(), redacted: redact(text) }
    }

    /// Returns the position of a byte offset. An offset inside a character or line ending is rounded down to its start.
    pub(in crate::config) fn position(&self, offset: usize) -> Position {
        let before = &self.redacted[..floor_boundary(&self.redacted, offset)];
        let (line, span_in_line) = self.line(&(offset..offset));
        Position {
            line: before.bytes().filter(|&byte| byte == b'\n').count() + 1,
            column: line[..span_in_line.start].chars().count() + 1,
        }
    }

    /// Returns the line on which `span` starts, without its line ending, and the span's range within that line.
    pub(in crate::config) fn line(&self, span: &Range<usize>) -> (&str, Range<usize>) {
        let start = floor_boundary(&self.redacted, span.start);
        let line_start = self.redacted[..start].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = self.redacted[start..].find('\n').map_or(self.redacted.len(), |newline| start + newline);
        let line = &self.redacted[line_start..line_end];
        let line = line.strip_suffix('\r').unwrap_or(line);
        let offset_in_line =
            |offset: usize| floor_boundary(line, floor_boundary(&self.redacted, offset).saturating_sub(line_start));
        let start = offset_in_line(span.start);
        (line, start..offset_in_line(span.end).max(start))
    }

    /// Returns the redacted text of `span`.
    pub(in crate::config) fn slice(&self, span: &Range<usize>) -> &str {
        self.redacted.get(span.clone()).unwrap_or_default()
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Source({})", self.name)
    }
}

/// Returns the last character boundary at or before `offset`.
fn floor_boundary(text: &str, offset: usize) -> usize {
    text.floor_char_boundary(offset.min(text.len()))
}

#[cfg(test)]
mod tests;
