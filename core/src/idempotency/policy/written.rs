//! A setting that is printed as the file has it, so that a value from `${…}` stays secret.

use std::{fmt, sync::Arc};

use aho_corasick::AhoCorasick;

/// A value that `Display` and `Debug` print with its `${…}` references, as in `/hook/${TOKEN}`.
///
/// Comparisons use only the value. Every other use calls [`Self::expanded`], so that a search finds
/// each place where a secret may go.
#[derive(Clone, derive_more::Debug, derive_more::PartialEq, derive_more::Eq)]
#[debug("{:?}", self.to_string())]
#[debug(bound(T: fmt::Display))]
pub struct Written<T> {
    value: T,
    #[eq(skip)]
    text: Option<Arc<str>>,
}

impl<T> Written<T> {
    /// `text` is the setting as the file has it, or `None` if it has no reference.
    pub fn new(value: T, text: Option<&str>) -> Self {
        let text = text.map(Arc::from);
        Self { value, text }
    }

    /// Returns the value, which may hold a secret.
    pub fn expanded(&self) -> &T {
        &self.value
    }

    /// Returns the setting as the file has it, if it has a reference.
    pub fn text(&self) -> Option<&str> {
        self.text.as_deref()
    }

    /// Returns `filled`, which this template has produced by making the `replacements`.
    pub(super) fn filled(
        &self,
        filled: String,
        replacements: impl Iterator<Item = (String, String)>,
    ) -> Written<String> {
        // One pass leaves a client's value alone, even if it looks like a placeholder.
        let text = self.text().map(|text| {
            let (placeholders, values): (Vec<_>, Vec<_>) = replacements.unzip();
            let search = AhoCorasick::new(placeholders).expect("invariant: a setting is small");
            search.replace_all(text, &values)
        });
        Written::new(filled, text.as_deref())
    }
}

impl<T> From<T> for Written<T> {
    fn from(value: T) -> Self {
        Self::new(value, None)
    }
}

impl<T: fmt::Display> fmt::Display for Written<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.text() {
            Some(text) => f.write_str(text),
            None => self.value.fmt(f),
        }
    }
}
