//! Reads and extends OpenAPI 3.0 to 3.2 documents in YAML or JSON.
//!
//! Additions are inserted into the original text instead of re-serializing the document. This preserves the author's
//! comments, key order, formatting and extensions.

mod augment;
mod document;
mod edit;
mod json;
mod render;
mod tree;
mod yaml;

pub use self::{
    augment::{Augmented, augment},
    document::{Operation, Server},
};
use self::{document::Document, tree::Tree};

/// An error or note at a position in an OpenAPI document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based column in characters.
    pub column: usize,
    /// A one-line description.
    pub message: String,
    /// A suggested fix, or an empty string.
    pub hint: String,
}

impl Diagnostic {
    /// Creates a diagnostic at a byte offset in `text`.
    fn at(text: &str, at: usize, message: impl Into<String>, hint: &str) -> Self {
        let before = text.get(..at).unwrap_or(text);
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
        Self { line, column, message: message.into(), hint: hint.to_owned() }
    }
}

/// The operations that [`operations`] found in an OpenAPI document.
#[derive(Clone, Debug, Default)]
pub struct Operations {
    /// The POST and PATCH operations, in document order.
    pub found: Vec<Operation>,
    /// Notes about skipped callbacks and webhooks.
    pub notes: Vec<Diagnostic>,
}

/// Lists the POST and PATCH operations in `text`.
///
/// # Errors
/// Fails if `text` is not a supported OpenAPI document.
pub fn operations(text: &str) -> Result<Operations, Diagnostic> {
    Document::read(parse(text)?)?.operations()
}

/// Parses `text` as JSON or YAML.
fn parse(text: &str) -> Result<Tree<'_>, Diagnostic> {
    let text = text.strip_prefix('\u{FEFF}').unwrap_or(text);
    if !text.trim_start().starts_with('{') {
        return yaml::parse(text);
    }
    // A YAML flow mapping also starts with `{`. If both parsers fail, report the JSON error.
    json::parse(text).or_else(|diagnostic| yaml::parse(text).map_err(|_| diagnostic))
}
