//! Loads and validates the TOML configuration, producing [`Settings`].
//!
//! The TOML is parsed into a tree, into which the flags and variables are merged. The tree is then
//! expanded, checked against the schema, deserialized and validated. Each step continues after an
//! error, so one run finds many [`Diagnostic`]s.
//!
//! Here a *key* is the name of a setting, such as `store.url`, unless the text is about idempotency
//! or cryptography.

mod admin_only;
mod bare_variables;
mod comma_list;
mod de;
mod diagnostic;
mod expansions;
mod file;
mod interpolate;
mod layers;
mod revision;
mod rotation;
mod schema;
mod sink;
mod structure;
pub(crate) mod suggest;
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
    diagnostic::Source,
    file::{ConfigFile, outcome::COMBINATION_HINT},
    interpolate::Context,
    rotation::CredentialTemplates,
    sink::Sink,
};
pub(crate) use self::{
    diagnostic::{Diagnostic, Diagnostics, Severity},
    interpolate::Env,
    layers::{FILE_VARIABLE, Flags},
    revision::{Key, Revision},
    types::units::{format_duration, format_size},
    validate::{reference::has_credential_name, route_rules::min_lease},
};
pub use self::{
    diagnostic::{render, to_json},
    layers::ConfigSource,
    schema::schema,
};
use crate::{
    admin, file_error, jwt, proxy, store,
    telemetry::{log, otlp, unsafe_text::is_unsafe},
    text_file::Text,
    upstream,
};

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
        let text = self.read()?;
        if text.is_malformed {
            return Err(self.encoding_error(&text.content));
        }
        self.load_text(&text.content)
    }

    /// Returns the content of the file, which is empty if there is none.
    fn read(&self) -> Result<Text, Diagnostics> {
        let Some(path) = &self.file else {
            return Ok(Text::default());
        };

        if path.is_dir() {
            let message = "expected a configuration file, found a directory";
            let likely_file = path.join("oncegate.toml");
            let hint = likely_file
                .is_file()
                .then(|| format!("did you mean {}?", likely_file.display()));
            return Err(self.file_error(message, hint));
        }

        let bytes = std::fs::read(path).map_err(|error| {
            let message = format!("cannot read the file: {}", file_error::describe(&error));
            let hint = "check the path and permissions".to_owned();
            self.file_error(&message, Some(hint))
        })?;
        Ok(Text::decode(&bytes))
    }

    fn file_error(&self, message: &str, hint: Option<String>) -> Diagnostics {
        let source = Arc::new(Source::new(self.name(), ""));
        let error = Diagnostic::new(&source, Severity::Error, None, message, hint);
        Diagnostics(vec![error])
    }

    /// `text` has a replacement character for each malformed sequence.
    fn encoding_error(&self, text: &str) -> Diagnostics {
        let source = Arc::new(Source::new(self.name(), text));
        let span = text
            .match_indices(char::REPLACEMENT_CHARACTER)
            .map(|(start, character)| start..start + character.len())
            .next();

        let message = "the file is not UTF-8";
        let hint = "save the file as UTF-8".to_owned();
        let error = Diagnostic::new(&source, Severity::Error, span, message, Some(hint));
        Diagnostics(vec![error])
    }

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
    /// The errors of the TOML parser, which are not in `sink`.
    syntax_errors: Vec<toml::de::Error>,
    /// The diagnostics about the flags and variables.
    sink: Sink,
}

fn parse_with_layers(
    text: &str,
    name: &str,
    context: &Context<'_>,
    layers: &ConfigSource,
) -> Result<LoadedConfig, Diagnostics> {
    let ParsedTree {
        mut root,
        syntax_errors,
        mut sink,
    } = parse_tree(text, name, layers);

    // This must precede `deserialize`, which overwrites the references.
    let credential_templates = CredentialTemplates::find(root.get_ref(), context);
    let file = deserialize(&mut root, context, &mut sink);

    // After a syntax error, validation would report the keys that were not parsed as missing.
    if !syntax_errors.is_empty() {
        report_syntax_errors(&syntax_errors, text, name, &mut sink);
        return Err(Diagnostics(sink.finish()));
    }
    let Some(mut file) = file else {
        return Err(Diagnostics(sink.finish()));
    };

    structure::check_required(root.get_ref(), &mut sink);
    layers.add_required_routes(&mut file, &mut sink);
    let rotation = credential_templates.into_rotation(&file.store);
    let (settings, warnings) =
        validate::validate(&file, rotation, context.base_dir, context.env, sink)?;

    let has_store_url = file.store.url.span.is_some();
    Ok(LoadedConfig {
        settings,
        revision: Revision::new(text, root.get_ref(), &warnings),
        warnings,
        has_store_url,
    })
}

fn parse_tree<'i>(text: &'i str, name: &str, layers: &ConfigSource) -> ParsedTree<'i> {
    let mut sink = Sink::new(Source::new(name, text));
    let (mut table, syntax_errors) = DeTable::parse_recoverable(text);

    // This precedes the merge, because flags and variables are literal text.
    for value in table.get_ref().values() {
        bare_variables::check(value, &mut sink);
    }
    layers.check_variable_names(table.get_ref(), &mut sink);
    layers.merge(table.get_mut(), &mut sink);

    ParsedTree {
        root: Spanned::new(table.span(), DeValue::Table(table.into_inner())),
        syntax_errors,
        sink,
    }
}

/// Expands, checks and deserializes the tree. Returns `None` after an error that leaves no usable
/// configuration.
fn deserialize(
    root: &mut Spanned<DeValue<'_>>,
    context: &Context<'_>,
    sink: &mut Sink,
) -> Option<ConfigFile> {
    interpolate::interpolate(root, context, sink);
    comma_list::expand(root.get_mut());
    structure::check(root, sink);

    match de::deserialize_file(root.get_ref(), sink) {
        Ok(file) => Some(file),
        Err(error) => {
            let span = error.span().filter(|span| *span != value::NO_SPAN);
            sink.error(span, "invalid value");
            None
        }
    }
}

fn report_syntax_errors(errors: &[toml::de::Error], text: &str, name: &str, sink: &mut Sink) {
    // Values recovered from a line with a syntax error are unreliable, so the other diagnostics for
    // that line are dropped.
    for span in errors.iter().filter_map(toml::de::Error::span) {
        let line = sink.source.position(span.start).line;
        for diagnostics in [&mut sink.errors, &mut sink.warnings] {
            diagnostics.retain(|diagnostic| diagnostic.file != name || diagnostic.line != line);
        }
    }

    for error in errors {
        if let Some(character) = error.span().and_then(|span| invisible_at(text, span)) {
            let message = format!(
                "invalid TOML: U+{:04X} is a no-break space or another invisible character",
                u32::from(character)
            );
            let hint = "remove it, or replace it with an ordinary space";
            sink.error(error.span(), message).hint(hint);
            continue;
        }

        // The parser appends this unhelpful suffix to errors about extra input.
        let message = error.message().trim_suffix(", expected nothing");
        let marked_text = error.span().and_then(|span| text.get(span));

        let diagnostic = sink.error(error.span(), format!("invalid TOML: {message}"));
        if let Some(hint) = syntax_error_hint(message, marked_text) {
            diagnostic.hint(hint);
        }
    }
}

/// Returns a character in `span` that looks like a space, or like nothing, but is not one in TOML.
/// An empty span points to the character after it.
fn invisible_at(text: &str, span: value::Span) -> Option<char> {
    let end = text.ceil_char_boundary(span.end.max(span.start + 1));
    let mut characters = text.get(span.start..end)?.chars();
    characters.find(|&character| {
        !character.is_ascii() && (character.is_whitespace() || is_unsafe(character))
    })
}

/// Suggests a fix for the TOML parser's `message`. `marked_text` is the part of the file that the
/// error points to.
fn syntax_error_hint(message: &str, marked_text: Option<&str>) -> Option<&'static str> {
    let is_duplicate_key = message == "duplicate key";
    let is_redefinition = is_duplicate_key || message.starts_with("cannot extend");
    // The parser takes a value such as `60s` for a malformed number.
    let lacks_quotes =
        message.starts_with("string values must be quoted") || message.starts_with("invalid float");

    // A user who sets `outcome` twice probably wants a preset together with further conditions.
    if is_redefinition && marked_text == Some("outcome") {
        Some(COMBINATION_HINT)
    } else if lacks_quotes {
        Some("quote strings, durations, sizes and addresses: \"60s\"")
    } else if is_duplicate_key {
        Some("each key and table can be defined only once")
    } else {
        None
    }
}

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

#[cfg(test)]
mod tests;
