//! Configuration errors and warnings, with rendering for terminals, logs and JSON.

pub(super) mod redact;
mod source;

use std::{fmt, ops::Range, sync::Arc};

use annotate_snippets::{AnnotationKind, Group, Level, Origin, Renderer, Snippet};
use serde::Serialize;

pub(super) use self::source::Source;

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
    /// For a value that a flag or variable overrides, a hash of that value and its key.
    #[serde(skip)]
    pub(super) overridden: Option<u64>,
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
        let position = source.position(offset);

        Self {
            file: source.part_name(offset).to_owned(),
            line: position.line,
            column: position.column,
            severity,
            message: message.into(),
            hint,
            span,
            overridden: None,
            source: Arc::clone(source),
        }
    }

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
                let line = self.source.line(span);
                let snippet = Snippet::source(line.text)
                    .path(self.file.as_str())
                    .line_start(self.line)
                    .annotation(AnnotationKind::Primary.span(line.span));
                title.element(snippet).elements(hint)
            }
            None => {
                let origin = Origin::path(self.file.as_str());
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
        if let Some(hint) = &self.hint {
            write!(f, " ({hint})")?;
        }
        Ok(())
    }
}

/// The errors and warnings of an invalid configuration, in file order.
#[derive(Clone, Debug)]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl fmt::Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for Diagnostics {}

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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a warning with a hint, for `span` of a file that contains `text`.
    fn diagnostic(text: &str, span: Option<Range<usize>>) -> Diagnostic {
        let source = Arc::new(Source::new("a.toml", text));
        let hint = Some("fix it".to_owned());
        Diagnostic::new(&source, Severity::Warning, span, "bad value", hint)
    }

    #[test]
    fn renders_source_line_caret_and_hint() {
        // The span is the `1`. Its offset counts two bytes for `é`.
        let diagnostic = diagnostic("x = 0\né = 1\nz = 2\n", Some(11..12));

        // The value is masked, because `é` is not a known key and could hold a secret.
        let expected = "\
warning: bad value
 --> a.toml:2:5
  |
2 | é = *
  |     ^
  |
  = help: fix it";
        assert_eq!(diagnostic.render(false), expected);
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
        const ESCAPE: char = '\u{1b}';
        let diagnostic = diagnostic("x", Some(0..1));

        assert!(diagnostic.render(true).contains(ESCAPE));
        assert!(!diagnostic.render(false).contains(ESCAPE));
    }

    #[test]
    fn json_is_an_array_of_objects() {
        // The span is the `b`.
        let mut diagnostics = [diagnostic("\nab", Some(2..3))];
        let expected = serde_json::json!([{
            "file": "a.toml",
            "line": 2,
            "column": 2,
            "severity": "warning",
            "message": "bad value",
            "hint": "fix it",
        }]);
        assert_eq!(to_json(&diagnostics), expected);

        diagnostics[0].hint = None;
        assert_eq!(to_json(&diagnostics)[0]["hint"], serde_json::Value::Null);
        assert_eq!(diagnostics[0].to_string(), "a.toml:2:2: bad value");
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
        fn renders_any_span_of_any_text(
            text in any::<String>(),
            start in 0..80usize,
            length in 0..80usize,
        ) {
            let diagnostic = diagnostic(&text, Some(start..start + length));

            for color in [true, false] {
                prop_assert!(diagnostic.render(color).contains("bad value"));
            }
        }
    }
}
