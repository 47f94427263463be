//! Configuration errors, warnings and notes, with rendering for terminals, logs and JSON.

mod redact;
pub(super) mod source;

use std::{fmt, ops::Range, sync::Arc};

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};

use self::source::Source;

/// The severity of a diagnostic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// The configuration is invalid.
    Error,
    /// The configuration is valid, but a setting is risky or has no effect.
    Warning,
    /// Information that may need no action.
    Note,
}

impl Severity {
    /// Returns `error`, `warning` or `note`.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }

    fn level(self) -> Level<'static> {
        match self {
            Self::Error => Level::ERROR,
            Self::Warning => Level::WARNING,
            Self::Note => Level::NOTE,
        }
    }
}

/// An error, warning or note about a configuration. Never contains the value of a secret.
#[derive(Clone, Debug)]
pub struct Diagnostic {
    /// The file path as given by the user.
    pub file: String,
    /// The 1-based line number, or 1 if `span` is `None`.
    pub line: usize,
    /// The 1-based column in characters, or 1 if `span` is `None`.
    pub column: usize,
    /// Whether this is an error, a warning or a note.
    pub severity: Severity,
    /// A one-line description.
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// The byte range in the file, or `None` if the diagnostic applies to the whole file.
    pub span: Option<Range<usize>>,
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
        let (line, column) = span.as_ref().map_or((1, 1), |span| {
            let position = source.position(span.start);
            (position.line, position.column)
        });
        let source = Arc::clone(source);
        Self { file: source.name.clone(), line, column, severity, message: message.into(), hint, span, source }
    }

    /// Sets the suggested fix.
    pub(super) fn hint(&mut self, hint: impl Into<String>) {
        self.hint = Some(hint.into());
    }

    /// Renders the message, location, underlined source line and hint for a terminal, without a trailing newline.
    #[must_use]
    pub fn render(&self, color: bool) -> String {
        let renderer = if color { Renderer::styled() } else { Renderer::plain() };
        let title = self.severity.level().primary_title(self.message.as_str());
        let hint = self.hint.as_deref().map(|hint| Level::HELP.message(hint));
        let group = match &self.span {
            Some(span) => {
                let (line, span_in_line) = self.source.line(span);
                let snippet = Snippet::source(line).path(self.file.as_str()).line_start(self.line);
                title.element(snippet.annotation(AnnotationKind::Primary.span(span_in_line))).elements(hint)
            }
            None => {
                let origin = annotate_snippets::Origin::path(self.file.as_str());
                Group::with_title(title).element(origin).elements(hint)
            }
        };
        renderer.render(&[group])
    }

    /// Returns `{file, line, column, severity, message, hint}`. `hint` may be null.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "file": self.file,
            "line": self.line,
            "column": self.column,
            "severity": self.severity.label(),
            "message": self.message,
            "hint": self.hint,
        })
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
        self.hint.as_ref().map_or(Ok(()), |hint| write!(f, " ({hint})"))
    }
}

/// The errors and warnings of an invalid configuration, in file order.
#[derive(Clone, Debug)]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl Diagnostics {
    /// Renders the diagnostics for a terminal. See [`render`].
    #[must_use]
    pub fn render(&self, color: bool) -> String {
        render(&self.0, color)
    }

    /// Returns the diagnostics as a JSON array. See [`to_json`].
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        to_json(&self.0)
    }
}

impl fmt::Display for Diagnostics {
    /// Formats one diagnostic per line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, diagnostic) in self.0.iter().enumerate() {
            write!(f, "{}{diagnostic}", if index == 0 { "" } else { "\n" })?;
        }
        Ok(())
    }
}

impl std::error::Error for Diagnostics {}

/// Renders diagnostics for a terminal, separated by blank lines. Non-empty output ends with a newline.
#[must_use]
pub fn render(diagnostics: &[Diagnostic], color: bool) -> String {
    let rendered: Vec<_> = diagnostics.iter().map(|diagnostic| diagnostic.render(color) + "\n").collect();
    rendered.join("\n")
}

/// Returns the JSON array printed by `oncegate check --format json`.
#[must_use]
pub fn to_json(diagnostics: &[Diagnostic]) -> serde_json::Value {
    diagnostics.iter().map(Diagnostic::to_json).collect()
}

#[cfg(test)]
mod tests;
