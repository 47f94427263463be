//! Builds the settings of a store from a URL alone, as `oncegate migrate --from` needs.

use std::path::Path;

use super::{Diagnostics, Severity, parse};
use crate::store;

/// Returns the settings of the store at `url`. Nothing comes from the configuration file, so its
/// `store.password`, which is for another store, is never sent to this one.
///
/// # Errors
/// Returns a message of one line, which does not quote the URL.
pub(crate) fn parse_store_url(url: &str) -> Result<store::Settings, String> {
    // A JSON string is also a TOML string.
    let quoted_url = serde_json::json!(url);
    // The URL is parsed as part of a minimal file. That file must have an upstream, and for
    // Sentinel and Cluster also `wait_replicas`, so both get a value that passes validation.
    let text = format!(
        "upstream.url = 'http://unused'\nstore.wait_replicas = 0\nstore.url = {quoted_url}"
    );
    let env = |name: &str| std::env::var(name).ok();

    match parse(&text, "", Path::new(""), &env) {
        Ok(loaded) => Ok(loaded.settings.store),
        Err(diagnostics) => Err(describe_store_url_errors(diagnostics)),
    }
}

/// Joins the errors of [`parse_store_url`] and their hints into one line.
fn describe_store_url_errors(Diagnostics(diagnostics): Diagnostics) -> String {
    let mut parts = Vec::new();
    for diagnostic in diagnostics {
        if diagnostic.severity != Severity::Error {
            continue;
        }

        parts.push(diagnostic.message);
        // The user can set only the URL, so a hint about another key would not help.
        if let Some(hint) = diagnostic.hint
            && !hint.contains("`store.")
        {
            parts.push(hint);
        }
    }
    parts.join("; ")
}
