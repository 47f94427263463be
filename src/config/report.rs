//! Collects the diagnostics of one configuration while it is loaded.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use super::{
    diagnostic::{Diagnostic, Severity, Source},
    value::{Located, Span, ValueError},
};

/// The diagnostics so far, and what later steps need to know to avoid repeating an error or
/// revealing a secret.
pub(super) struct Report {
    pub(super) source: Arc<Source>,
    pub(super) diagnostics: Vec<Diagnostic>,
    /// The first `${…}` reference of each expanded string, by the string's span. Diagnostics show
    /// it in place of the value, which may be a secret.
    pub(super) expanded: HashMap<Span, String>,
    /// The values that deserialization skips because an error has been reported for them.
    pub(super) rejected: HashSet<Span>,
}

impl Report {
    /// Creates an empty report about `source`.
    pub(super) fn new(source: Source) -> Self {
        Self {
            source: Arc::new(source),
            diagnostics: Vec::new(),
            expanded: HashMap::new(),
            rejected: HashSet::new(),
        }
    }

    /// Adds a diagnostic and returns it, so that the caller can add a hint.
    fn add(
        &mut self,
        severity: Severity,
        span: Option<Span>,
        message: impl Into<String>,
    ) -> &mut Diagnostic {
        self.diagnostics
            .push_mut(Diagnostic::new(&self.source, severity, span, message, None))
    }

    pub(super) fn error(
        &mut self,
        span: Option<Span>,
        message: impl Into<String>,
    ) -> &mut Diagnostic {
        self.add(Severity::Error, span, message)
    }

    pub(super) fn warning(
        &mut self,
        span: Option<Span>,
        message: impl Into<String>,
    ) -> &mut Diagnostic {
        self.add(Severity::Warning, span, message)
    }

    /// Adds an error for the value at `span`, and excludes the value from deserialization.
    pub(super) fn reject(&mut self, span: Span, message: impl Into<String>) -> &mut Diagnostic {
        self.rejected.insert(span.clone());
        self.error(Some(span), message)
    }

    /// Adds an error for a value that could not be parsed. Never quotes a value that came from
    /// `${…}`.
    pub(super) fn value_error(
        &mut self,
        ValueError {
            span,
            error,
            redacted,
        }: ValueError,
    ) {
        let (message, hint) = match (
            span.as_ref().and_then(|span| self.expanded.get(span)),
            redacted,
        ) {
            (None, _) => (error.message, error.hint),
            (Some(reference), None) => (
                format!("invalid value from `{reference}`: {}", error.message),
                error.hint,
            ),
            (Some(reference), Some(redacted)) => (
                format!("invalid value from `{reference}`: {redacted}"),
                None,
            ),
        };
        self.error(span, message).hint = hint;
    }

    /// Returns whether an error has been reported for exactly this span.
    pub(super) fn has_error_at(&self, span: &Option<Span>) -> bool {
        self.diagnostics
            .iter()
            .any(|diagnostic| diagnostic.severity == Severity::Error && diagnostic.span == *span)
    }

    /// Returns whether an error has been reported within `value`. Validation uses this to avoid
    /// also reporting the value as missing.
    pub(super) fn is_invalid<T>(&self, value: &Located<T>) -> bool {
        let Some(value_span) = &value.span else {
            return false;
        };
        let is_inside = |span: &Span| value_span.start <= span.start && span.end <= value_span.end;
        let errors = self
            .diagnostics
            .iter()
            .filter(|diagnostic| diagnostic.severity == Severity::Error);
        errors
            .filter_map(|diagnostic| diagnostic.span.as_ref())
            .any(is_inside)
    }

    /// Returns whether any diagnostic is an error.
    pub(super) fn has_errors(&self) -> bool {
        self.diagnostics
            .iter()
            .any(|diagnostic| diagnostic.severity == Severity::Error)
    }

    /// Returns the diagnostics in file order, without duplicates.
    pub(super) fn finish(mut self) -> Vec<Diagnostic> {
        let start = |diagnostic: &Diagnostic| diagnostic.span.as_ref().map(|span| span.start);
        self.diagnostics
            .sort_by_cached_key(|one| (start(one), one.severity, one.message.clone()));
        self.diagnostics
            .dedup_by(|one, other| one.span == other.span && one.message == other.message);
        self.diagnostics
    }
}
