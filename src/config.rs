//! Loads and validates the TOML configuration, producing [`Settings`].
//!
//! [`ConfigSource::load`] takes these steps, with the help of the submodules in parentheses:
//!
//! 1. Parse the TOML into a tree, recovering from syntax errors (`syntax_errors`).
//! 2. Merge the other *layers*, the flags and `ONCEGATE_*` variables, into the tree (`layers`).
//! 3. Copy any `${file:…}` references in the store's credentials, so that the store can read those
//!    files again when it connects, and a changed password needs no restart (`rotation`).
//! 4. Replace each reference, such as `${VAR}` or `${file:PATH}`, by its value (`interpolate`).
//! 5. Split comma-separated strings into lists (`comma_list`).
//! 6. Check the tree for unknown keys and invalid values (`structure`).
//! 7. Apply defaults and deserialize (`de`) into the structs declared in `file`.
//! 8. Check for missing keys (`required`), and add a route for each `--require` flag (`layers`).
//! 9. Check constraints between keys and collect warnings (`validate`).
//!
//! Each step continues after an error, so one run reports many [`Diagnostic`]s, each with its line
//! and column.
//!
//! In this module and its submodules, a *key* is the name of a TOML setting, such as `store.url`,
//! unless the text is about idempotency or cryptography. A *span* is the byte range at which a key
//! or value is written.

mod admin_only;
mod comma_list;
mod cors_section;
mod de;
mod diagnostic;
mod file;
mod interpolate;
mod jwt_section;
mod layers;
mod lone_store_url;
mod report;
mod required;
mod revision;
mod rotation;
mod route_section;
mod schema;
mod structure;
pub(crate) mod suggest;
mod syntax_errors;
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
    rotation::CredentialTemplates, syntax_errors::report_syntax_errors,
};
pub(crate) use self::{
    diagnostic::{Diagnostic, Diagnostics, Severity},
    interpolate::Env,
    layers::{FILE_VARIABLE, Flags},
    lone_store_url::parse_store_url,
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

/// Some editors start a UTF-8 file with this character, which is not part of the TOML.
const BYTE_ORDER_MARK: char = '\u{FEFF}';

/// A valid configuration and its warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The validated settings.
    pub settings: Settings,
    /// The warnings, in file order.
    pub warnings: Vec<Diagnostic>,
    /// Hashes of the content, with which a reload finds what has changed.
    pub revision: Revision,
    /// Whether the file, a variable or a flag sets `store.url`.
    pub has_store_url: bool,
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
        let mut keys = Vec::new();
        if self.proxy.listen != new.proxy.listen {
            keys.push("server.listen");
        }
        if self.admin.listen != new.admin.listen {
            keys.push("admin.listen");
        }
        if self.store != new.store {
            keys.push("[store]");
        }
        keys
    }
}

impl ConfigSource {
    /// Loads and validates the configuration, without binding ports or opening the store.
    ///
    /// # Errors
    /// Returns all errors and warnings if the file is unreadable or the configuration is invalid.
    pub fn load(&self) -> Result<LoadedConfig, Diagnostics> {
        let bytes = self.read()?;
        match std::str::from_utf8(&bytes) {
            Ok(text) => self.load_text(text),
            Err(error) => Err(self.encoding_error(&bytes, error.valid_up_to())),
        }
    }

    /// Returns the content of the file, which is empty if there is none.
    fn read(&self) -> Result<Vec<u8>, Diagnostics> {
        let Some(path) = &self.file else {
            return Ok(Vec::new());
        };

        if path.is_dir() {
            let message = "expected a configuration file, found a directory";
            let likely_file = path.join("oncegate.toml");
            let hint = if likely_file.is_file() {
                Some(format!("did you mean {}?", likely_file.display()))
            } else {
                None
            };
            return Err(self.file_error(message, hint));
        }

        std::fs::read(path).map_err(|error| {
            let message = format!("cannot read the file: {error}");
            let hint = "check the path and permissions".to_owned();
            self.file_error(&message, Some(hint))
        })
    }

    /// Returns an error that applies to the whole file.
    fn file_error(&self, message: &str, hint: Option<String>) -> Diagnostics {
        // There is no text for the diagnostic to quote.
        let source = Arc::new(redact::source(self.name(), ""));
        let error = Diagnostic::new(&source, Severity::Error, None, message, hint);
        Diagnostics(vec![error])
    }

    /// Returns the error for a file whose `bytes` stop being UTF-8 at `offset`.
    fn encoding_error(&self, bytes: &[u8], offset: usize) -> Diagnostics {
        // The diagnostic quotes `text`, which has a replacement character for the invalid bytes.
        let text = String::from_utf8_lossy(bytes);
        let source = Arc::new(redact::source(self.name(), &text));
        let span = offset..offset + char::REPLACEMENT_CHARACTER.len_utf8();

        let message = "the file is not UTF-8";
        let hint = "save the file as UTF-8".to_owned();
        let error = Diagnostic::new(&source, Severity::Error, Some(span), message, Some(hint));
        Diagnostics(vec![error])
    }

    /// Loads the configuration with `text` as the content of the file.
    fn load_text(&self, text: &str) -> Result<LoadedConfig, Diagnostics> {
        let env = |name: &str| self.variables.get(name).cloned();
        let context = Context {
            env: &env,
            base_dir: self.base_dir(),
        };
        parse_with_layers(text, &self.name(), &context, self)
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

/// The TOML of a file, with the flags and variables merged into it.
struct ParsedTree<'i> {
    root: Spanned<DeValue<'i>>,
    /// The errors of the TOML parser, which are not in `report`.
    syntax_errors: Vec<toml::de::Error>,
    /// The diagnostics about the flags and variables.
    report: Report,
}

/// Takes steps 1 to 9. `text` is the content of the file called `name`, `layers` has the flags and
/// variables to merge into it, and `context` is where `${…}` references are looked up.
fn parse_with_layers(
    text: &str,
    name: &str,
    context: &Context<'_>,
    layers: &ConfigSource,
) -> Result<LoadedConfig, Diagnostics> {
    // Steps 1 and 2 build the tree.
    let ParsedTree {
        mut root,
        syntax_errors,
        mut report,
    } = parse_tree(text, name, layers);

    // Step 3 must come before `deserialize` (steps 4 to 7), which overwrites the references.
    let credential_templates = CredentialTemplates::find(root.get_ref(), context);
    let file = deserialize(&mut root, context, &mut report);

    // After a syntax error, validation would report the keys that were not parsed as missing.
    if !syntax_errors.is_empty() {
        report_syntax_errors(&syntax_errors, text, name, &mut report);
        return Err(Diagnostics(report.finish()));
    }
    let Some(mut file) = file else {
        return Err(Diagnostics(report.finish()));
    };

    // Steps 8 and 9 check the deserialized file.
    required::check(root.get_ref(), &mut report);
    layers.add_required_routes(&mut file, &mut report);
    // `rotation` is what the store calls to read the files of step 3 again.
    let rotation = credential_templates.into_rotation(&file.store);
    let (settings, warnings) =
        validate::validate(&file, rotation, context.base_dir, context.env, report)?;

    // A default is not written anywhere, so it has no span.
    let has_store_url = file.store.url.span.is_some();
    Ok(LoadedConfig {
        settings,
        warnings,
        revision: Revision::new(text, root.get_ref()),
        has_store_url,
    })
}

/// Parses `text` and merges the other `layers` into it (steps 1 and 2).
fn parse_tree<'i>(text: &'i str, name: &str, layers: &ConfigSource) -> ParsedTree<'i> {
    let text = without_byte_order_mark(text);
    // Diagnostics quote the file, and `redact` hides the secrets in it.
    let mut report = Report::new(redact::source(name, text));
    let (mut table, syntax_errors) = DeTable::parse_recoverable(text);

    layers.check_variable_names(table.get_ref(), &mut report);
    layers.merge(table.get_mut(), &mut report);

    ParsedTree {
        root: Spanned::new(table.span(), DeValue::Table(table.into_inner())),
        syntax_errors,
        report,
    }
}

fn without_byte_order_mark(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}

/// Expands, checks and deserializes the tree (steps 4 to 7). Returns `None` after reporting an
/// error that leaves no usable configuration.
fn deserialize(
    root: &mut Spanned<DeValue<'_>>,
    context: &Context<'_>,
    report: &mut Report,
) -> Option<ConfigFile> {
    interpolate::interpolate(root, context, report);
    comma_list::expand(root.get_mut());
    structure::check(root, report);

    match de::deserialize_file(root.get_ref(), report) {
        Ok(file) => Some(file),
        Err(error) => {
            let span = error.span().filter(|span| *span != value::NO_SPAN);
            report.error(span, "invalid value");
            None
        }
    }
}

#[cfg(test)]
mod tests;
