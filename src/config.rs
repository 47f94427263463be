//! Loads and validates the TOML configuration, producing [`Settings`].
//!
//! [`ConfigSource::load`] takes these steps:
//!
//! 1. Parse the TOML into a tree, recovering from syntax errors.
//! 2. Merge flags and `ONCEGATE_*` variables into the tree (`layers`).
//! 3. Save the store's credentials unexpanded, so that secret files can be reread after a change
//!    (`rotation`).
//! 4. Expand `${…}` references (`interpolate`).
//! 5. Check the tree for unknown keys and wrong types (`schema`).
//! 6. Split comma-separated strings into lists (`comma_list`).
//! 7. Apply defaults and deserialize (`de`) into the structs declared in `file`.
//! 8. Check constraints between keys and collect warnings (`validate`).
//!
//! Each step continues after an error, so one run reports many [`Diagnostic`]s, each with its line
//! and column.

mod comma_list;
mod cors_section;
mod de;
mod diagnostic;
mod file;
mod interpolate;
mod jwt_section;
mod layers;
mod report;
mod revision;
mod rotation;
mod route_section;
mod schema;
pub(crate) mod suggest;
mod tls_section;
mod types;
mod validate;
mod value;

use std::{path::Path, sync::Arc};

use oncegate_core::routes::{RouteTable, id_settings::IdSettings};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use self::{
    diagnostic::redact, file::ConfigFile, interpolate::Context, report::Report,
    rotation::CredentialTemplates,
};
pub(crate) use self::{
    diagnostic::{Diagnostic, Diagnostics, Severity},
    interpolate::Env,
    layers::{FILE_VARIABLE, Flags},
    revision::{Key, Revision},
    types::units::{format_duration, format_size},
    validate::{reference::is_credential_name, route_rules::min_lease},
};
pub use self::{
    diagnostic::{render, to_json},
    layers::ConfigSource,
    schema::schema,
};
use crate::{
    admin, jwt, proxy, store,
    telemetry::{log, otlp},
    upstream,
};

impl ConfigSource {
    /// Loads and validates the configuration, without binding ports or opening the store.
    ///
    /// # Errors
    /// Returns all errors and warnings if the file is unreadable or the configuration is invalid.
    pub fn load(&self) -> Result<LoadedConfig, Diagnostics> {
        let bytes = self.read()?;
        let text = std::str::from_utf8(&bytes).map_err(|error| {
            let source = Arc::new(redact::source(
                self.name(),
                &String::from_utf8_lossy(&bytes),
            ));
            let offset = error.valid_up_to();
            let span = Some(offset..offset + char::REPLACEMENT_CHARACTER.len_utf8());
            let hint = Some("save the file as UTF-8".to_owned());
            Diagnostics(vec![Diagnostic::new(
                &source,
                Severity::Error,
                span,
                "the file is not UTF-8",
                hint,
            )])
        })?;
        self.load_text(text)
    }

    fn load_text(&self, text: &str) -> Result<LoadedConfig, Diagnostics> {
        let env = |name: &str| self.variables.get(name).cloned();
        parse_with_layers(
            text,
            &self.name(),
            &Context {
                env: &env,
                base_dir: self.base_dir(),
            },
            self,
        )
    }

    /// Loads only `keys` of `[admin]`, for commands that must reach a running instance whatever
    /// else is wrong with the file. Also returns the errors for those keys, which then have their
    /// defaults, and a warning if the file is not valid TOML.
    pub(crate) fn load_admin(&self, keys: &[&str]) -> (admin::Settings, Vec<Diagnostic>) {
        let read = self.read();
        let text = String::from_utf8_lossy(read.as_deref().unwrap_or_default());
        let syntax_error = DeTable::parse(text.trim_start_matches('\u{FEFF}')).err();
        let text = if syntax_error.is_some() {
            admin_lines(&text).into()
        } else {
            text
        };
        let (mut root, _, mut report) = parse_tree(&text, &self.name(), self);
        // The diagnostics so far may be about other keys.
        report.diagnostics = read
            .as_ref()
            .err()
            .map(|errors| errors.0.clone())
            .unwrap_or_default();
        if syntax_error.is_some() {
            let hint = "run `oncegate check` to find the error";
            report
                .warning(
                    None,
                    "invalid TOML; using the `[admin]` settings that can still be read",
                )
                .hint(hint);
        }
        retain_keys(&mut root, &["admin"]);
        if let DeValue::Table(sections) = root.get_mut() {
            sections
                .iter_mut()
                .for_each(|(_, admin)| retain_keys(admin, keys));
        }
        let env = |name: &str| self.variables.get(name).cloned();
        let file = deserialize(
            &mut root,
            &Context {
                env: &env,
                base_dir: self.base_dir(),
            },
            &mut report,
        );
        (
            validate::resolve_admin(
                &file.unwrap_or_else(de::default_file).admin,
                self.base_dir(),
            ),
            report.finish(),
        )
    }

    /// Returns the content of the file, which is empty if there is none.
    fn read(&self) -> Result<Vec<u8>, Diagnostics> {
        let Some(path) = &self.file else {
            return Ok(Vec::new());
        };
        let file_error = |message: String, hint: Option<String>| {
            let source = Arc::new(redact::source(self.name(), ""));
            Diagnostics(vec![Diagnostic::new(
                &source,
                Severity::Error,
                None,
                message,
                hint,
            )])
        };
        if path.is_dir() {
            let hint = path.join("oncegate.toml");
            let hint = hint
                .is_file()
                .then(|| format!("did you mean {}?", hint.display()));
            return Err(file_error(
                "expected a configuration file, found a directory".to_owned(),
                hint,
            ));
        }
        std::fs::read(path).map_err(|error| {
            file_error(
                format!("cannot read the file: {error}"),
                Some("check the path and permissions".to_owned()),
            )
        })
    }
}

/// Parses configuration `text` by itself, without flags or `ONCEGATE_*` variables. `name` is the
/// file name used in diagnostics, and relative paths are resolved against `base_dir`.
///
/// # Errors
/// Returns all errors and warnings if the configuration is invalid.
pub fn parse(
    text: &str,
    name: &str,
    base_dir: &Path,
    env: Env<'_>,
) -> Result<LoadedConfig, Diagnostics> {
    let only_file = ConfigSource {
        file: Some(base_dir.join(name)),
        ..ConfigSource::default()
    };
    parse_with_layers(text, name, &Context { env, base_dir }, &only_file)
}

/// Returns the settings of a store that has only a `store.url`, so that no other credentials can
/// reach it. The error does not quote the URL.
pub(crate) fn parse_store_url(url: &str) -> Result<store::Settings, String> {
    // A JSON string is also a TOML string.
    let text = format!(
        "upstream.url = 'http://unused'\nstore.wait_replicas = 0\nstore.url = {}",
        serde_json::json!(url)
    );
    let loaded = parse(&text, "", Path::new(""), &|name| std::env::var(name).ok()).map_err(
        |Diagnostics(all)| {
            let errors = all
                .into_iter()
                .filter(|diagnostic| diagnostic.severity == Severity::Error);
            let applies = |hint: &String| !hint.contains("`store.");
            errors
                .flat_map(|error| [Some(error.message), error.hint.filter(applies)])
                .flatten()
                .collect::<Vec<_>>()
                .join("; ")
        },
    )?;
    Ok(loaded.settings.store)
}

/// Parses `text` and merges the other `layers` into it. Also returns the syntax errors, which are
/// not yet reported.
fn parse_tree<'i>(
    text: &'i str,
    name: &str,
    layers: &ConfigSource,
) -> (Spanned<DeValue<'i>>, Vec<toml::de::Error>, Report) {
    let text = text.strip_prefix('\u{FEFF}').unwrap_or(text); // Byte order mark.
    let mut report = Report::new(redact::source(name, text));
    let (mut root, syntax_errors) = DeTable::parse_recoverable(text);
    layers.check_variable_names(root.get_ref(), &mut report);
    layers.merge(root.get_mut(), &mut report);
    (
        Spanned::new(root.span(), DeValue::Table(root.into_inner())),
        syntax_errors,
        report,
    )
}

/// Blanks all lines but the valid ones that may belong to `[admin]`, because the parser can lose
/// the rest of a file after a syntax error.
fn admin_lines(text: &str) -> String {
    // The keys before the first header may start with `admin.`.
    let mut is_wanted = true;
    let lines = text.lines().map(|line| {
        let table = DeTable::parse(line).ok();
        if line.trim_start().starts_with('[') {
            is_wanted = table
                .as_ref()
                .is_some_and(|header| header.get_ref().contains_key("admin"));
        }
        if is_wanted && table.is_some() {
            line
        } else {
            ""
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Removes all other keys from `value`, if it is a table.
fn retain_keys(value: &mut Spanned<DeValue<'_>>, keys: &[&str]) {
    if let DeValue::Table(table) = value.get_mut() {
        *table = std::mem::take(table)
            .into_iter()
            .filter(|(key, _)| keys.contains(&&**key.get_ref()))
            .collect();
    }
}

/// Expands, checks and deserializes the tree.
fn deserialize(
    root: &mut Spanned<DeValue<'_>>,
    context: &Context<'_>,
    report: &mut Report,
) -> Option<ConfigFile> {
    interpolate::interpolate(root, context, report);
    schema::check_structure(root, &schema::SCHEMA, "", report);
    comma_list::expand(root.get_mut());
    de::deserialize_file(root.get_ref(), report)
}

fn parse_with_layers(
    text: &str,
    name: &str,
    context: &Context<'_>,
    layers: &ConfigSource,
) -> Result<LoadedConfig, Diagnostics> {
    let (mut root, syntax_errors, mut report) = parse_tree(text, name, layers);
    let credentials = CredentialTemplates::find(root.get_ref(), context);
    // Skip validation after a syntax error, because it would report unparsed keys as missing.
    if let Some(mut file) = deserialize(&mut root, context, &mut report)
        && syntax_errors.is_empty()
    {
        de::check_required(root.get_ref(), &mut report);
        layers.require_keys(&mut file, &mut report);
        let (mut settings, warnings) =
            validate::validate(&file, context.base_dir, context.env, report)?;
        settings.store.rotation = credentials.into_rotation(&file.store);
        let revision = Revision::new(text, root.get_ref());
        return Ok(LoadedConfig {
            settings,
            warnings,
            revision,
            has_store_url: file.store.url.span.is_some(),
        });
    }
    // Values recovered from a line with a syntax error are unreliable, so drop other diagnostics
    // for those lines.
    for span in syntax_errors.iter().filter_map(toml::de::Error::span) {
        let (line, _) = report.source.position(span.start);
        report
            .diagnostics
            .retain(|diagnostic| diagnostic.file != name || diagnostic.line != line);
    }

    // The parser's spans do not count a byte order mark.
    let parsed_text = text.strip_prefix('\u{FEFF}').unwrap_or(text);
    for error in &syntax_errors {
        let marked_text = error.span().and_then(|span| parsed_text.get(span));
        let (message, hint) = describe_syntax_error(error.message(), marked_text);
        report.error(error.span(), message).hint = hint.map(str::to_owned);
    }
    Err(Diagnostics(report.finish()))
}

/// Converts a TOML parser message into a diagnostic message and an optional hint. `marked_text`
/// is the part of the file that the error points to.
fn describe_syntax_error(
    message: &str,
    marked_text: Option<&str>,
) -> (String, Option<&'static str>) {
    // The parser appends this unhelpful suffix to errors about extra input.
    let message = message
        .strip_suffix(", expected nothing")
        .unwrap_or(message);

    let is_redefinition = message == "duplicate key" || message.starts_with("cannot extend");
    let hint = if is_redefinition && marked_text == Some("outcome") {
        Some(types::outcome::COMBINATION_HINT)
    } else if message.starts_with("string values must be quoted")
        || message.starts_with("invalid float")
    {
        Some("quote strings, durations, sizes and addresses: \"60s\"")
    } else if message == "duplicate key" {
        Some("each key and table can be defined only once")
    } else {
        None
    };
    (format!("invalid TOML: {message}"), hint)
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
    pub fn id_settings(&self) -> IdSettings {
        IdSettings::new(&self.routes, &self.store.namespace, &self.store.hash_key)
    }

    /// Returns the configuration keys that differ in `new` and cannot be applied by a reload.
    pub fn needs_restart(&self, new: &Self) -> Vec<&'static str> {
        let keys = [
            ("server.listen", self.proxy.listen != new.proxy.listen),
            ("admin.listen", self.admin.listen != new.admin.listen),
            ("[store]", self.store != new.store),
        ];
        keys.into_iter()
            .filter_map(|(key, is_changed)| is_changed.then_some(key))
            .collect()
    }
}

/// A valid configuration and its warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The validated settings.
    pub settings: Settings,
    /// Warnings and notes, in file order.
    pub warnings: Vec<Diagnostic>,
    /// Identifies the content, for comparison at a reload.
    pub revision: Revision,
    /// Whether the file, a variable or a flag sets `store.url`.
    pub has_store_url: bool,
}

#[cfg(test)]
mod tests;
