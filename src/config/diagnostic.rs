//! Configuration errors, warnings and notes, with rendering for terminals, logs and JSON.

pub(super) mod redact;

use std::{fmt, ops::Range, sync::Arc};

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};
use serde::Serialize;

/// The severity of a diagnostic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The configuration is invalid.
    Error,
    /// The configuration is valid, but a setting is risky or has no effect.
    Warning,
}

/// An error or warning about a configuration. Never contains the value of a secret.
#[derive(Clone, Debug, Serialize)]
pub struct Diagnostic {
    /// The file path as given by the user, `command line` or `environment`.
    pub file: String,
    /// The 1-based line number, or 1 if `span` is `None`.
    pub line: usize,
    /// The 1-based column in characters, or 1 if `span` is `None`.
    pub column: usize,
    /// Whether this is an error or a warning.
    pub severity: Severity,
    /// A one-line description.
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// The byte range in the file, or `None` if the diagnostic applies to the whole file.
    #[serde(skip)]
    pub span: Option<Range<usize>>,
    #[serde(skip)]
    source: Arc<Source>,
}

impl Diagnostic {
    pub(super) fn new(
        source: &Arc<Source>,
        severity: Severity,
        span: Option<Range<usize>>,
        message: impl Into<String>,
        hint: Option<String>,
    ) -> Self {
        let offset = span.as_ref().map_or(0, |span| span.start);
        let (line, column) = source.position(offset);
        let file = source.part(offset).1.to_owned();
        Self {
            file,
            line,
            column,
            severity,
            message: message.into(),
            hint,
            span,
            source: Arc::clone(source),
        }
    }

    /// Sets the suggested fix.
    pub(super) fn hint(&mut self, hint: impl Into<String>) {
        self.hint = Some(hint.into());
    }

    /// Renders the message, location, underlined source line and hint for a terminal, without a
    /// trailing newline.
    pub fn render(&self, color: bool) -> String {
        let renderer = if color {
            Renderer::styled()
        } else {
            Renderer::plain()
        };
        let level = match self.severity {
            Severity::Error => Level::ERROR,
            Severity::Warning => Level::WARNING,
        };
        let title = level.primary_title(self.message.as_str());
        let hint = self.hint.as_deref().map(|hint| Level::HELP.message(hint));
        let group = match &self.span {
            Some(span) => {
                let (line, span_in_line) = self.source.line(span);
                let snippet = Snippet::source(line)
                    .path(self.file.as_str())
                    .line_start(self.line);
                title
                    .element(snippet.annotation(AnnotationKind::Primary.span(span_in_line)))
                    .elements(hint)
            }
            None => {
                let origin = annotate_snippets::Origin::path(self.file.as_str());
                Group::with_title(title).element(origin).elements(hint)
            }
        };
        renderer.render(&[group])
    }
}

impl fmt::Display for Diagnostic {
    /// Formats one line for logs: `file:line:col: message (hint)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.file)?;
        if self.span.is_some() {
            write!(f, "{}:{}:", self.line, self.column)?;
        }
        write!(f, " {}", self.message)?;
        self.hint
            .as_ref()
            .map_or(Ok(()), |hint| write!(f, " ({hint})"))
    }
}

/// The errors and warnings of an invalid configuration, in file order. Displayed as one per line.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl Diagnostics {
    /// Renders the diagnostics for a terminal. See [`render`].
    pub fn render(&self, color: bool) -> String {
        render(&self.0, color)
    }
}

/// Renders diagnostics for a terminal, separated by blank lines. Non-empty output ends with a
/// newline.
pub fn render(diagnostics: &[Diagnostic], color: bool) -> String {
    let rendered: Vec<_> = diagnostics
        .iter()
        .map(|diagnostic| diagnostic.render(color) + "\n")
        .collect();
    rendered.join("\n")
}

/// Returns the JSON array printed by `oncegate check --format json`.
pub fn to_json(diagnostics: &[Diagnostic]) -> serde_json::Value {
    serde_json::json!(diagnostics)
}

/// A configuration file, followed by the variables and flags, with secrets redacted. Created by
/// [`redact::source`].
#[derive(Clone, Debug)]
pub(super) struct Source {
    /// The file name shown in diagnostics.
    pub(super) name: String,
    /// The text with secrets masked. Its byte offsets are the same as in the original.
    redacted: String,
    /// The offset and name of each part that follows the file.
    appended: Vec<(usize, &'static str)>,
}

impl Source {
    /// Adds a `line` without secrets to the `part` with this name, and returns its span.
    pub(super) fn append(&mut self, part: &'static str, line: &str) -> Range<usize> {
        self.redacted.push('\n');
        let start = self.redacted.len();
        if self.appended.last().is_none_or(|(_, last)| *last != part) {
            self.appended.push((start, part));
        }
        self.redacted.push_str(line);
        start..self.redacted.len()
    }

    /// Returns the start and the name of the part that contains `offset`.
    fn part(&self, offset: usize) -> (usize, &str) {
        self.appended
            .iter()
            .rfind(|(start, _)| *start <= offset)
            .copied()
            .unwrap_or((0, &self.name))
    }

    /// Returns the 1-based line and character column of a byte offset within its part. An offset
    /// inside a character or line ending is rounded down to its start.
    pub(super) fn position(&self, offset: usize) -> (usize, usize) {
        let before = &self.redacted[self.part(offset).0..self.redacted.floor_char_boundary(offset)];
        let (line, span_in_line) = self.line(&(offset..offset));
        (
            before.matches('\n').count() + 1,
            line[..span_in_line.start].chars().count() + 1,
        )
    }

    /// Returns the line on which `span` starts, without its line ending, and the span's range
    /// within that line.
    pub(super) fn line(&self, span: &Range<usize>) -> (&str, Range<usize>) {
        let start = self.redacted.floor_char_boundary(span.start);
        let line_start = self.redacted[..start]
            .rfind('\n')
            .map_or(0, |newline| newline + 1);
        let line_end = self.redacted[start..]
            .find('\n')
            .map_or(self.redacted.len(), |newline| start + newline);
        let line = &self.redacted[line_start..line_end];
        let line = line.strip_suffix('\r').unwrap_or(line);
        let offset_in_line = |offset: usize| {
            line.floor_char_boundary(
                self.redacted
                    .floor_char_boundary(offset)
                    .saturating_sub(line_start),
            )
        };
        let start_in_line = offset_in_line(span.start);
        (
            line,
            start_in_line..offset_in_line(span.end).max(start_in_line),
        )
    }

    /// Returns the redacted text of `span`.
    pub(super) fn slice(&self, span: &Range<usize>) -> &str {
        self.redacted.get(span.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn diagnostic(text: &str, span: Option<Range<usize>>) -> Diagnostic {
        let source = Arc::new(redact::source("a.toml", text));
        Diagnostic::new(
            &source,
            Severity::Warning,
            span,
            "bad value",
            Some("fix it".to_owned()),
        )
    }

    #[test]
    fn renders_source_line_caret_and_hint() {
        let expected = "\
    warning: bad value
 --> a.toml:2:5
  |
2 | é = *
  |     ^
  |
  = help: fix it";
        assert_eq!(
            diagnostic("x = 0\né = 1\nz = 2\n", Some(11..12)).render(false),
            expected
        );
    }

    #[test]
    fn whole_file_diagnostic_has_no_source_line() {
        let diagnostic = diagnostic("", None);
        assert_eq!(
            diagnostic.render(false),
            "warning: bad value\n--> a.toml\n = help: fix it"
        );
        assert_eq!((diagnostic.line, diagnostic.column), (1, 1));
        assert_eq!(diagnostic.to_string(), "a.toml: bad value (fix it)");
    }

    #[test]
    fn color_is_optional() {
        let diagnostic = diagnostic("x", Some(0..1));
        assert!(diagnostic.render(true).contains('\u{1b}'));
        assert!(!diagnostic.render(false).contains('\u{1b}'));
    }

    #[test]
    fn json_is_an_array_of_objects() {
        let mut diagnostic = diagnostic("\nab", Some(2..3));
        let expected = serde_json::json!([{
            "file": "a.toml",
            "line": 2,
            "column": 2,
            "severity": "warning",
            "message": "bad value",
            "hint": "fix it",
        }]);
        assert_eq!(to_json(std::slice::from_ref(&diagnostic)), expected);
        diagnostic.hint = None;
        assert_eq!(
            to_json(std::slice::from_ref(&diagnostic))[0]["hint"],
            serde_json::Value::Null
        );
        assert_eq!(diagnostic.to_string(), "a.toml:2:2: bad value");
    }

    #[test]
    fn diagnostics_are_separated_by_blank_lines() {
        let one = diagnostic("x", None);
        let diagnostics = Diagnostics(vec![one.clone(), one]);
        let rendered = "warning: bad value\n--> a.toml\n = help: fix it\n";
        assert_eq!(diagnostics.render(false), format!("{rendered}\n{rendered}"));
        assert_eq!(
            diagnostics.to_string(),
            "a.toml: bad value (fix it)\na.toml: bad value (fix it)"
        );
        assert_eq!(render(&[], false), "");
    }

    proptest! {
        #[test]
        fn renders_any_span_of_any_text(text in any::<String>(), start in 0..80usize, length in 0..80usize) {
            let diagnostic = diagnostic(&text, Some(start..start + length));
            for color in [true, false] {
                prop_assert!(diagnostic.render(color).contains("bad value"));
            }
        }
    }

    #[test]
    fn positions_are_one_based_and_count_characters() {
        let source = redact::source("a", "ab\r\né€x\n\tz");
        let position = |offset| source.position(offset);
        assert_eq!(
            [position(0), position(1), position(4)],
            [(1, 1), (1, 2), (2, 1)]
        );
        // After é (two bytes) and € (three bytes).
        assert_eq!(
            [position(6), position(9), position(10)],
            [(2, 2), (2, 3), (2, 4)]
        );
        // Inside a character, after a tab, and past the end of the text.
        assert_eq!(
            [position(7), position(12), position(99)],
            [(2, 2), (3, 2), (3, 3)]
        );
    }

    #[test]
    fn span_is_clipped_to_its_first_line() {
        let source = redact::source("a", "[log]\r\nignore = [\n  1,\n]\n");
        assert_eq!(source.line(&(7..13)), ("ignore = [", 0..6));
        assert_eq!(source.line(&(16..24)), ("ignore = [", 9..10));
        assert_eq!(source.line(&(5..7)), ("[log]", 5..5));
        assert_eq!(source.line(&(24..24)), ("*", 1..1));
        assert_eq!(source.line(&(25..25)), ("", 0..0));
    }

    proptest! {
        #[test]
        fn any_span_has_a_line(text in "[a\r\né€]{0,20}", start in 0..40usize, length in 0..40usize) {
            let source = redact::source("a", &text);
            let (line, within) = source.line(&(start..start + length));
            prop_assert!(line.get(within).is_some());
            source.position(start);
        }
    }
}
