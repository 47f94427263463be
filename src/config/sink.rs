//! Collects the diagnostics of one configuration while it is loaded.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use oncegate_core::{idempotency::policy::Written, routes::Expansions};
use serde::{Deserialize, de::IntoDeserializer};
use serde_json::Value;
use toml::{Spanned, de::DeValue};

use super::{
    diagnostic::{Diagnostic, Severity, Source},
    expansions::{Interpolated, concealer},
    value::{Located, ParseError, Span, ValueError},
};

/// The diagnostics so far, and what later steps need to know to avoid repeating an error or
/// revealing a secret.
pub(super) struct Sink {
    /// The text that the diagnostics quote.
    pub(super) source: Arc<Source>,
    pub(super) errors: Vec<Diagnostic>,
    pub(super) warnings: Vec<Diagnostic>,
    /// The first `${…}` reference of each expanded string, by the string's span. Diagnostics show
    /// it in place of the value, which may be a secret.
    pub(super) expanded: HashMap<Span, String>,
    /// Each string that has a `${…}` reference, by its span.
    pub(super) interpolated: HashMap<Span, Interpolated>,
    /// Each JSON template that has one, as the file has it.
    pub(super) templates: HashMap<Span, String>,
    /// The expansions in text settings, which validation may quote. [`Self::finish`] conceals them.
    pub(super) expansions: Expansions,
    /// The values that deserialization skips because an error has been reported for them.
    pub(super) rejected: HashSet<Span>,
}

impl Sink {
    pub(super) fn new(source: Source) -> Self {
        Self {
            source: Arc::new(source),
            errors: Vec::new(),
            warnings: Vec::new(),
            expanded: HashMap::new(),
            interpolated: HashMap::new(),
            templates: HashMap::new(),
            expansions: Expansions::default(),
            rejected: HashSet::new(),
        }
    }

    fn add(
        &mut self,
        severity: Severity,
        span: Option<Span>,
        message: impl Into<String>,
    ) -> &mut Diagnostic {
        let diagnostic = Diagnostic::new(&self.source, severity, span, message, None);
        match severity {
            Severity::Error => self.errors.push_mut(diagnostic),
            Severity::Warning => self.warnings.push_mut(diagnostic),
        }
    }

    /// Adds an error at `span`, or for the whole file if that is `None`.
    pub(super) fn error(
        &mut self,
        span: Option<Span>,
        message: impl Into<String>,
    ) -> &mut Diagnostic {
        self.add(Severity::Error, span, message)
    }

    /// Adds a warning at `span`, or for the whole file if that is `None`.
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

    /// Adds an error at `span` with the message and hint of `error`, which must not quote a secret.
    pub(super) fn parse_error(&mut self, span: Option<Span>, error: ParseError) {
        let diagnostic = self.error(span, error.message);
        diagnostic.hint = error.hint;
    }

    /// Rejects a value that could not be parsed. Never quotes a value that came from `${…}`.
    pub(super) fn reject_value(&mut self, span: Span, value_error: ValueError) {
        let mut error = value_error.error;
        if let Some(reference) = self.expanded.get(&span) {
            // The hint is dropped too, because it may quote the value.
            if let Some(redacted) = value_error.redacted {
                error = ParseError::new(redacted);
            }
            error.message = format!("invalid value from `{reference}`: {}", error.message);
        }

        self.reject(span, error.message).hint = error.hint;
    }

    /// Returns whether `value` or anything within it is rejected.
    pub(super) fn has_rejected_part(&self, value: &Spanned<DeValue<'_>>) -> bool {
        let elements = value.get_ref().as_array().into_iter().flatten();
        let members = value.get_ref().as_table().into_iter().flatten();
        let mut parts = elements.chain(members.map(|(_, member)| member));

        self.rejected.contains(&value.span()) || parts.any(|part| self.has_rejected_part(part))
    }

    /// Returns whether an error has been reported for exactly this span.
    pub(super) fn has_error_at(&self, span: &Option<Span>) -> bool {
        self.errors.iter().any(|error| error.span == *span)
    }

    /// Returns whether an error has been reported within `value`. Validation uses this to avoid
    /// also reporting the value as missing.
    pub(super) fn is_invalid<T>(&self, value: &Located<T>) -> bool {
        let Some(value_span) = &value.span else {
            return false;
        };

        let mut error_spans = self.errors.iter().filter_map(|error| error.span.as_ref());
        error_spans.any(|span| value_span.start <= span.start && span.end <= value_span.end)
    }

    /// Returns `value`, which is printed like the setting at `span`.
    pub(super) fn written<T>(&self, value: T, span: &Option<Span>) -> Written<T> {
        let text = span.as_ref().and_then(|span| {
            let string = self.interpolated.get(span);
            let text = string.map(|string| &string.whole.written);
            text.or_else(|| self.templates.get(span))
        });
        Written::new(value, text.map(String::as_str))
    }

    /// Returns the value of an optional `setting`, which is printed as the file has it.
    pub(super) fn optional<T: Clone>(&self, setting: &Located<Option<T>>) -> Option<Written<T>> {
        Some(self.written(setting.value.clone()?, &setting.span))
    }

    /// Returns `value` as JSON with sorted members, and with its references unexpanded.
    pub(super) fn unexpanded(&self, value: &Spanned<DeValue<'_>>) -> Value {
        if let Some(table) = value.get_ref().as_table() {
            let members = table
                .iter()
                .map(|(name, member)| (name.get_ref().to_string(), self.unexpanded(member)));
            BTreeMap::from_iter(members).into_iter().collect()
        } else if let Some(list) = value.get_ref().as_array() {
            list.iter().map(|part| self.unexpanded(part)).collect()
        } else if let Some(string) = self.interpolated.get(&value.span()) {
            string.whole.written.as_str().into()
        } else {
            Value::deserialize(value.clone().into_deserializer()).unwrap_or_default()
        }
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.errors.is_empty()
    }

    /// Returns the distinct diagnostics in file order.
    pub(super) fn finish(self) -> Vec<Diagnostic> {
        let mut diagnostics = self.errors;
        diagnostics.extend(self.warnings);

        let conceal = concealer(&self.expansions);
        for diagnostic in &mut diagnostics {
            diagnostic.message = conceal(&diagnostic.message);
            diagnostic.hint = diagnostic.hint.as_deref().map(&conceal);
        }

        diagnostics.sort_by_cached_key(|diagnostic| {
            let start = diagnostic.span.as_ref().map(|span| span.start);
            (start, diagnostic.severity, diagnostic.message.clone())
        });

        // A value in `[defaults]` is reported once for each route that inherits it.
        diagnostics.dedup_by(|one, other| one.span == other.span && one.message == other.message);
        diagnostics
    }
}
