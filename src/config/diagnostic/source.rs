//! The text that diagnostics quote, and the conversion of byte offsets into lines and columns.
//!
//! The text consists of *parts*: the file, then the variables, then the flags. A span can therefore
//! point to a value wherever it was set.

use std::{ops::Range, sync::OnceLock};

use super::redact::redact;

/// A configuration file, followed by the variables and flags, with secrets masked.
#[derive(Clone, derive_more::Debug)]
pub(in crate::config) struct Source {
    name: String,
    /// The text of all parts. Only [`Self::redacted`] may be shown.
    #[debug(skip)]
    text: String,
    /// The length of the file within `text`.
    file_length: usize,
    /// Masking is slow, and most files get no diagnostic, so it waits for the first one.
    redacted: OnceLock<String>,
    /// The offsets of the line feeds in `text`, in ascending order.
    line_feeds: Vec<usize>,
    /// The parts that follow the file, in order.
    appended: Vec<Part>,
}

/// Consecutive lines that come from the variables, or from the flags.
#[derive(Clone, Debug)]
struct Part {
    /// What diagnostics show in place of a file name.
    name: &'static str,
    /// The byte offset of the first line.
    start: usize,
}

/// A position within a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) struct Position {
    /// The 1-based line number.
    pub(in crate::config) line: usize,
    /// The 1-based column in characters.
    pub(in crate::config) column: usize,
}

/// The line on which a span starts.
pub(super) struct Line<'s> {
    /// The line without its line ending.
    pub(super) text: &'s str,
    /// The bytes of `text` that the span covers.
    pub(super) span: Range<usize>,
}

impl Source {
    /// Prepares `text` to be quoted. `name` is the file name to show.
    pub(in crate::config) fn new(name: impl Into<String>, text: &str) -> Self {
        Self {
            name: name.into(),
            line_feeds: line_feeds(text, 0).collect(),
            file_length: text.len(),
            text: text.to_owned(),
            redacted: OnceLock::new(),
            appended: Vec::new(),
        }
    }

    /// Adds a `line` without secrets to the part called `name`, and returns its span.
    pub(in crate::config) fn append(&mut self, name: &'static str, line: &str) -> Range<usize> {
        let old_length = self.text.len();
        self.text.push('\n');
        let start = self.text.len();
        self.text.push_str(line);
        self.redacted.take();
        self.line_feeds.extend(line_feeds(&self.text, old_length));

        let starts_part = self.appended.last().is_none_or(|last| last.name != name);
        if starts_part {
            self.appended.push(Part { name, start });
        }

        start..self.text.len()
    }

    /// Returns the text with secrets masked. Its byte offsets are the same as in the original.
    fn redacted(&self) -> &str {
        let (file, appended) = self.text.split_at(self.file_length);
        self.redacted.get_or_init(|| redact(file) + appended)
    }

    /// Returns the name of the file or other part that contains `offset`.
    pub(super) fn part_name(&self, offset: usize) -> &str {
        match self.appended_part(offset) {
            Some(part) => part.name,
            None => &self.name,
        }
    }

    /// Returns the part that contains `offset`, or `None` if it is in the file.
    fn appended_part(&self, offset: usize) -> Option<&Part> {
        self.appended.iter().rfind(|part| part.start <= offset)
    }

    /// Returns the position of a byte offset within its part. An offset inside a character or line
    /// ending is rounded down to its start.
    pub(in crate::config) fn position(&self, offset: usize) -> Position {
        let part_start = self.appended_part(offset).map_or(0, |part| part.start);
        let boundary = self.redacted().floor_char_boundary(offset);
        let lines_before = |end: usize| self.line_feeds.partition_point(|&found| found < end);

        let line = self.line(&(offset..offset));
        let before_in_line = &line.text[..line.span.start];

        Position {
            line: lines_before(boundary) - lines_before(part_start) + 1,
            column: before_in_line.chars().count() + 1,
        }
    }

    /// Returns the line on which `span` starts. The span may be out of range, or split a character.
    pub(super) fn line(&self, span: &Range<usize>) -> Line<'_> {
        let redacted = self.redacted();
        let span_start = redacted.floor_char_boundary(span.start);
        let span_end = redacted.floor_char_boundary(span.end);

        let line_start = redacted[..span_start]
            .rfind('\n')
            .map_or(0, |newline| newline + 1);
        let line_end = match redacted[span_start..].find('\n') {
            Some(distance) => span_start + distance,
            None => redacted.len(),
        };
        let text = &redacted[line_start..line_end];
        let text = text.trim_suffix('\r');

        // `floor_char_boundary` also limits an offset to the length of the line.
        let start = text.floor_char_boundary(span_start - line_start);
        let end = text.floor_char_boundary(span_end.saturating_sub(line_start));
        Line {
            text,
            span: start..end.max(start),
        }
    }

    pub(in crate::config) fn slice(&self, span: &Range<usize>) -> &str {
        self.redacted().get(span.clone()).unwrap_or_default()
    }
}

/// Returns the offsets of the line feeds in `text`, from `start` on.
fn line_feeds(text: &str, start: usize) -> impl Iterator<Item = usize> {
    let found = text[start..].match_indices('\n');
    found.map(move |(distance, _)| start + distance)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn positions_are_one_based_and_count_characters() {
        let source = Source::new("a", "ab\r\né€x\n\tz");

        for (offset, line, column) in [
            (0, 1, 1),
            (1, 1, 2),
            (4, 2, 1),
            (6, 2, 2),  // After é, which has two bytes.
            (9, 2, 3),  // After €, which has three bytes.
            (10, 2, 4), // At the line ending.
            (7, 2, 2),  // Inside a character.
            (12, 3, 2), // After a tab.
            (99, 3, 3), // Past the end of the text.
        ] {
            assert_eq!(source.position(offset), Position { line, column });
        }
    }

    #[test]
    fn span_is_clipped_to_its_first_line() {
        let source = Source::new("a", "[log]\r\nignore = [\n  1,\n]\n");

        // The lines start at the offsets 0, 7, 18 and 23. The expected span is relative to its
        // line.
        for (span, expected_text, expected_span) in [
            (7..13, "ignore = [", 0..6),
            (16..24, "ignore = [", 9..10),
            (5..7, "[log]", 5..5),
            (24..24, "*", 1..1), // The line `]` is masked.
            (25..25, "", 0..0),
        ] {
            let line = source.line(&span);

            assert_eq!(line.text, expected_text, "{span:?}");
            assert_eq!(line.span, expected_span, "{span:?}");
        }
    }

    proptest! {
        #[test]
        fn any_span_has_a_line(
            text in "[a\r\né€]{0,20}",
            start in 0..40usize,
            length in 0..40usize,
        ) {
            let source = Source::new("a", &text);

            let line = source.line(&(start..start + length));
            prop_assert!(line.text.get(line.span).is_some());

            // This must not panic.
            source.position(start);
        }
    }
}
