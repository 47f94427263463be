//! Loads and validates the TOML configuration, producing [`Settings`].
//!
//! Loading has four steps:
//!
//! 1. Parse the TOML, recovering from syntax errors.
//! 2. Expand `${…}` references (`interpolate`).
//! 3. Deserialize the tree (`de`) into the tables declared in `file`.
//! 4. Check constraints between keys and collect warnings (`validate`).
//!
//! Each step continues after an error, so one run reports many [`Diagnostic`]s, each with its line and column.

mod de;
mod diagnostic;
mod file;
mod flags;
mod interpolate;
mod jwt_section;
mod schema;
mod tls_section;
mod types;
mod validate;

use std::{path::Path, sync::Arc};

pub use diagnostic::{Diagnostic, Diagnostics, Severity, render, to_json};
pub use flags::from_flags;
pub use schema::schema;
use toml::de::DeTable;
pub(crate) use validate::route_rules::min_lease;

use self::{de::Reader, diagnostic::source::Source, file::ConfigFile, interpolate::Context};
use crate::{
    admin,
    idempotency::{NamingDigest, NamingKey},
    jwt, proxy,
    routes::RouteTable,
    store,
    telemetry::{log, otlp},
    upstream,
};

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
    /// Returns a hash of the settings that affect record IDs, one for each key that record IDs may be derived with.
    /// Instances that share a store compare them to detect incompatible configurations.
    #[must_use]
    pub fn naming_digests(&self) -> Vec<NamingDigest> {
        let digest = |key: NamingKey| {
            let id = key.id();
            self.routes.naming_digest(&self.store.namespace, id.as_ref().map(|id| id.0.as_slice()))
        };
        self.store.keys.naming_keys().into_iter().map(digest).collect()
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

/// Looks up an environment variable for `${VAR}` expansion.
pub type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Loads the configuration file at `path`. Relative paths are resolved against the file's directory.
///
/// # Errors
/// Returns all errors and warnings if the file is unreadable or invalid.
pub fn load(path: &Path, env: Env<'_>) -> Result<LoadedConfig, Diagnostics> {
    let name = path.display().to_string();
    let file_error = |message: String, hint: Option<String>| {
        let source = Arc::new(Source::new(name.as_str(), ""));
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
            let source = Arc::new(Source::new(name, &text));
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
    let text = text.strip_prefix('\u{FEFF}').unwrap_or(text);
    let source = Arc::new(Source::new(name, text));
    let mut reader = Reader::new(&source);
    let (mut tree, errors) = DeTable::parse_recoverable(text);
    let invalid_lines: Vec<_> =
        errors.iter().map(|error| error.span().map_or(0, |span| source.position(span.start).line)).collect();
    for error in &errors {
        let (message, hint) = describe_syntax_error(error.message());
        reader.error(error.span(), message, hint.map(str::to_owned));
    }
    interpolate::interpolate_table(tree.get_mut(), &Context { env, base_dir }, &mut reader);
    let file = ConfigFile::read(tree.get_ref(), &mut reader);
    if !errors.is_empty() {
        // Values recovered from a line with a syntax error are unreliable. Drop other diagnostics for those lines, and
        // skip validation, which would report unparsed keys as missing.
        let syntax_error_count = errors.len();
        let mut index = 0;
        reader.diagnostics.retain(|diagnostic| {
            index += 1;
            index <= syntax_error_count || !invalid_lines.contains(&diagnostic.line)
        });
        return finish(None, reader);
    }
    file.check_required(&mut reader);
    let settings = validate::build_settings(&file, base_dir, &mut reader);
    if let Some(settings) = &settings {
        validate::warnings::report_warnings(&file, settings, env, &mut reader);
    }
    finish(settings, reader)
}

/// Sorts and deduplicates the diagnostics, and returns the settings if there is no error.
fn finish(settings: Option<Settings>, reader: Reader<'_>) -> Result<LoadedConfig, Diagnostics> {
    let mut diagnostics = reader.diagnostics;
    diagnostics.sort_by(|one, other| {
        let key = |diagnostic: &Diagnostic| (diagnostic.span.as_ref().map(|span| span.start), diagnostic.severity);
        key(one).cmp(&key(other)).then_with(|| one.message.cmp(&other.message))
    });
    diagnostics.dedup_by(|one, other| one.span == other.span && one.message == other.message);
    let usable = diagnostics.iter().all(|diagnostic| diagnostic.severity != Severity::Error);
    // Omit notes until the errors are fixed.
    diagnostics.retain(|diagnostic| usable || diagnostic.severity != Severity::Note);
    match settings.filter(|_| usable) {
        Some(settings) => Ok(LoadedConfig { settings, warnings: diagnostics }),
        None => Err(Diagnostics(diagnostics)),
    }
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

#[cfg(test)]
mod tests;
