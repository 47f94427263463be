//! A setting that is printed as the file has it, so that a value from `${…}` stays secret.

use std::{
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
    sync::Arc,
};

/// A value that `Display` and `Debug` print with its `${…}` references, as in `/hook/${TOKEN}`.
///
/// Comparisons use only the value. Whatever is sent, hashed or stored needs [`Self::expanded`].
#[derive(Clone)]
pub struct Written<T> {
    value: T,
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
        let replace = |text: String, (from, to): (String, String)| text.replace(&from, &to);
        let text = self
            .text()
            .map(|text| replacements.fold(text.to_owned(), replace));
        Written::new(filled, text.as_deref())
    }
}

impl<T> From<T> for Written<T> {
    fn from(value: T) -> Self {
        Self::new(value, None)
    }
}

impl<T> Deref for Written<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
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

impl<T: fmt::Display> fmt::Debug for Written<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

impl<T: PartialEq> PartialEq for Written<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: Eq> Eq for Written<T> {}

impl<T: Hash> Hash for Written<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.value.hash(state);
    }
}
