//! Loads and validates the TOML configuration, producing [`Settings`].
//!
//! [`parse`] takes these steps:
//!
//! 1. Parse the TOML into a tree, recovering from syntax errors.
//! 2. Save the store's credentials unexpanded, so that secret files can be reread after a change (`rotation`).
//! 3. Expand `${…}` references (`interpolate`).
//! 4. Check the tree for unknown keys and wrong types (`schema`).
//! 5. Split comma-separated strings into lists (`comma_list`).
//! 6. Apply defaults and deserialize (`de`) into the structs declared in `file`.
//! 7. Check constraints between keys and collect warnings (`validate`).
//!
//! Each step continues after an error, so one run reports many [`Diagnostic`]s, each with its line and column.

mod comma_list;
mod cors_section;
mod de;
mod diagnostic;
mod file;
mod flags;
mod interpolate;
mod jwt_section;
mod report;
mod rotation;
mod route_section;
mod schema;
pub(crate) mod suggest;
mod tls_section;
mod types;
mod validate;
mod value;

use std::{path::Path, sync::Arc};

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use self::{diagnostic::redact, interpolate::Context, report::Report, rotation::CredentialTemplates};
pub use self::{
    diagnostic::{Diagnostic, Diagnostics, Severity, render, to_json},
    flags::from_flags,
    interpolate::Env,
    schema::schema,
};
pub(crate) use self::{
    types::units::{format_duration, format_size},
    validate::{reference::is_credential_name, route_rules::min_lease},
};
use crate::{
    admin, jwt, proxy,
    routes::{RouteTable, id_settings::IdSettings},
    store,
    telemetry::{log, otlp},
    upstream,
};

/// Loads the configuration file at `path`. Relative paths are resolved against the file's directory.
///
/// # Errors
/// Returns all errors and warnings if the file is unreadable or invalid.
pub fn load(path: &Path, env: Env<'_>) -> Result<LoadedConfig, Diagnostics> {
    let name = path.display().to_string();
    let file_error = |message: String, hint: Option<String>| {
        let source = Arc::new(redact::source(name.as_str(), ""));
        Diagnostics(vec![Diagnostic::new(&source, Severity::Error, None, message, hint)])
    };
    if path.is_dir() {
        let hint = path.join("oncegate.toml");
        let hint = hint.is_file().then(|| format!("did you mean {}?", hint.display()));
        return Err(file_error("expected a configuration file, found a directory".to_owned(), hint));
    }
    let bytes = std::fs::read(path).map_err(|error| {
        file_error(format!("cannot read the file: {error}"), Some("check the path and permissions".to_owned()))
    })?;
    let base_dir = path.parent().unwrap_or(Path::new(""));
    match std::str::from_utf8(&bytes) {
        Ok(text) => parse(text, &name, base_dir, env),
        Err(error) => {
            let text = String::from_utf8_lossy(&bytes);
            let source = Arc::new(redact::source(name, &text));
            let offset = error.valid_up_to();
            let span = Some(offset..offset + char::REPLACEMENT_CHARACTER.len_utf8());
            let hint = Some("save the file as UTF-8".to_owned());
            Err(Diagnostics(vec![Diagnostic::new(&source, Severity::Error, span, "the file is not UTF-8", hint)]))
        }
    }
}

/// Parses configuration `text`. `name` is the file name used in diagnostics, and relative paths are resolved against
/// `base_dir`.
///
/// # Errors
/// Returns all errors and warnings if the configuration is invalid.
pub fn parse(text: &str, name: &str, base_dir: &Path, env: Env<'_>) -> Result<LoadedConfig, Diagnostics> {
    let text = text.strip_prefix('\u{FEFF}').unwrap_or(text); // Byte order mark.
    let mut report = Report::new(redact::source(name, text));
    let (root, syntax_errors) = DeTable::parse_recoverable(text);
    let mut root = Spanned::new(root.span(), DeValue::Table(root.into_inner()));
    let context = Context { env, base_dir };
    let credentials = CredentialTemplates::find(root.get_ref(), &context);
    interpolate::interpolate(&mut root, &context, &mut report);
    schema::check_structure(&root, &schema::SCHEMA, "", &mut report);
    comma_list::expand(root.get_mut());
    let file = de::deserialize_file(root.get_ref(), &mut report);
    // Skip validation after a syntax error, because it would report unparsed keys as missing.
    if let Some(file) = file
        && syntax_errors.is_empty()
    {
        de::check_required(root.get_ref(), &mut report);
        let mut loaded = validate::validate(&file, base_dir, env, report)?;
        loaded.settings.store.rotation = credentials.into_rotation(&file.store);
        return Ok(loaded);
    }
    // Values recovered from a line with a syntax error are unreliable, so drop other diagnostics for those lines.
    for span in syntax_errors.iter().filter_map(toml::de::Error::span) {
        let line = report.source.position(span.start).line;
        report.diagnostics.retain(|diagnostic| diagnostic.line != line);
    }
    for error in &syntax_errors {
        let (message, hint) = describe_syntax_error(error.message());
        report.error(error.span(), message).hint = hint.map(str::to_owned);
    }
    Err(Diagnostics(report.finish()))
}

/// Converts a TOML parser message into a diagnostic message and an optional hint.
fn describe_syntax_error(message: &str) -> (String, Option<&'static str>) {
    // The parser appends this unhelpful suffix to errors about extra input.
    let message = message.strip_suffix(", expected nothing").unwrap_or(message);
    let hint = if message.starts_with("string values must be quoted") || message.starts_with("invalid float") {
        Some("quote strings, durations, sizes and addresses: \"60s\"")
    } else if message == "duplicate key" {
        Some("each key and table can be defined only once")
    } else {
        None
    };
    (format!("invalid TOML: {message}"), hint)
}

/// Parses a duration in configuration syntax, such as `250ms`, `30s` or `7d`.
///
/// # Errors
/// Returns a message for the user if `text` is not a valid duration.
pub fn parse_duration(text: &str) -> Result<std::time::Duration, String> {
    types::units::parse_duration(text).map_err(|error| match error.hint {
        Some(hint) => format!("{} ({hint})", error.message),
        None => error.message,
    })
}

/// The validated settings of every component.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The `[server]` and `[limits]` sections.
    pub proxy: proxy::Settings,
    /// The `[upstream]` section.
    pub upstream: upstream::Settings,
    /// The `[store]` section.
    pub store: store::Settings,
    /// The `[[route]]` and `[defaults]` sections.
    pub routes: RouteTable,
    /// The `[jwt]` section, or `None` if no `scope` setting lists `jwt:CLAIM`.
    pub jwt: Option<jwt::Settings>,
    /// The `[admin]` section.
    pub admin: admin::Settings,
    /// The `[log]` section.
    pub log: log::Settings,
    /// The `[telemetry]` section.
    pub telemetry: otlp::Settings,
}

impl Settings {
    /// Returns the settings that determine record IDs.
    #[must_use]
    pub fn id_settings(&self) -> IdSettings {
        IdSettings::new(&self.routes, &self.store.namespace, &self.store.hash_key)
    }

    /// Returns the configuration keys that differ in `new` and cannot be applied by a reload.
    #[must_use]
    pub fn needs_restart(&self, new: &Self) -> Vec<&'static str> {
        let mut changed = Vec::new();
        if self.proxy.listen != new.proxy.listen {
            changed.push("server.listen");
        }
        if self.admin.listen != new.admin.listen {
            changed.push("admin.listen");
        }
        if self.store != new.store {
            changed.push("[store]");
        }
        changed
    }
}

/// A valid configuration and its warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The validated settings.
    pub settings: Settings,
    /// Warnings and notes, in file order.
    pub warnings: Vec<Diagnostic>,
}

#[cfg(test)]
mod tests;
