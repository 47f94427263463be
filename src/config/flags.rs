//! Builds a configuration from the flags of `oncegate run --upstream URL`, without a file.

use std::{path::Path, sync::Arc};

use http::Method;

use super::{
    Diagnostics, Env, LoadedConfig,
    de::{FromText, Interpolation, Located, ParseError, Reader, Required, Span, Table},
    diagnostic::source::Source,
    file::{ConfigFile, Document, Route, RouteSelector},
    finish,
    types::strings::ValidRouteName,
    validate::{self, warnings},
};
use crate::{idempotency::policy::Anonymous, routes::PathTemplate};

/// Builds the settings for `run --upstream URL [--listen ADDR] [--admin ADDR|off] [--store URL] [--require 'POST
/// /path']…`.
///
/// The defaults are those of a configuration file, except that `anonymous` is `"share"` and the admin token comes from
/// `ONCEGATE_ADMIN_TOKEN`. Each entry of `require` adds a route that requires an idempotency key.
///
/// # Errors
/// Returns a diagnostic for every invalid flag.
pub fn from_flags(
    upstream: &str,
    listen: Option<&str>,
    admin: Option<&str>,
    store: Option<&str>,
    require: &[String],
    env: Env<'_>,
) -> Result<LoadedConfig, Diagnostics> {
    let mut flags = FlagText::default();
    let upstream = flags.push("--upstream", upstream);
    let listen = listen.map(|value| flags.push("--listen", value));
    let admin = admin.map(|value| flags.push("--admin", value));
    let store = store.map(|value| flags.push("--store", value));
    let require: Vec<_> = require.iter().map(|value| flags.push("--require", value)).collect();
    // Add the variable's name instead of its value, so that diagnostics cannot reveal the token.
    let token = flags.push("admin.token", "${ONCEGATE_ADMIN_TOKEN:-}");

    let source = Arc::new(Source::new("command line", &flags.text));
    let mut reader = Reader::new(&source);
    let mut document = Document::initial();
    document.upstream.url = match flags.parse(upstream, &mut reader) {
        Some(url) => Required::Present(url),
        None => Required::Invalid,
    };
    flags.parse_into(listen, &mut document.server.listen, &mut reader);
    flags.parse_into(admin, &mut document.admin.listen, &mut reader);
    flags.parse_into(store, &mut document.store.url, &mut reader);
    reader.record_interpolation(token.start, Interpolation::Expanded("${ONCEGATE_ADMIN_TOKEN}".to_owned()));
    if let Some(value) = reader.parse(&env("ONCEGATE_ADMIN_TOKEN").unwrap_or_default(), token.clone()) {
        document.admin.token = Located::new(value, token);
    }
    document.defaults.anonymous.value = Anonymous::Share;
    let mut routes = Vec::with_capacity(require.len());
    for span in require {
        if let Some(required) = flags.parse::<RequiredRoute>(span.clone(), &mut reader) {
            let RequiredRoute { method, path } = required.value;
            let name = ValidRouteName(format!("{method} {path}"));
            let mut selector = RouteSelector::initial();
            selector.name = Required::Present(Located::new(name, span.clone()));
            selector.path = Required::Present(Located::new(path, span.clone()));
            let mut rules = document.defaults.clone();
            rules.methods = Located::new(vec![Located::new(method, span.clone())], span.clone());
            rules.key.required = Located::new(true, span.clone());
            routes.push(Route { selector, rules, span });
        }
    }
    let file = ConfigFile { document, routes, upstream_span: None };
    // Resolve relative paths against the working directory.
    let settings = validate::build_settings(&file, Path::new(""), &mut reader);
    if let Some(settings) = &settings {
        warnings::report_warnings(&file, settings, env, &mut reader);
    }
    finish(settings, reader)
}

/// The flags, one per line, as source text that diagnostics can quote.
#[derive(Default)]
struct FlagText {
    text: String,
}

impl FlagText {
    /// Appends a flag and returns the span of its value.
    fn push(&mut self, name: &str, value: &str) -> Span {
        self.text.push_str(name);
        self.text.push(' ');
        let start = self.text.len();
        // Keep the value on one line so that a diagnostic can quote all of it.
        self.text.extend(value.chars().map(|c| if c == '\n' { '␊' } else { c }));
        let span = start..self.text.len();
        self.text.push('\n');
        span
    }

    fn parse<T: FromText>(&self, span: Span, reader: &mut Reader<'_>) -> Option<Located<T>> {
        reader.parse(&self.text[span.clone()], span.clone()).map(|value| Located::new(value, span))
    }

    fn parse_into<T: FromText>(&self, span: Option<Span>, into: &mut Located<T>, reader: &mut Reader<'_>) {
        if let Some(value) = span.and_then(|span| self.parse(span, reader)) {
            *into = value;
        }
    }
}

/// The value of a `--require` flag, such as `POST /path`.
#[derive(Clone, PartialEq)]
struct RequiredRoute {
    method: Method,
    path: PathTemplate,
}

impl FromText for RequiredRoute {
    const EXPECTED: &'static str = "a method and a path like \"POST /payments\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((method, path)) = text.trim().split_once(' ') else {
            let error = ParseError::new(format!("`{text}` is not a method and a path"));
            return Err(error.hint("for example --require 'POST /payments'"));
        };
        Ok(Self { method: FromText::parse(method)?, path: FromText::parse(path.trim_start())? })
    }
}

#[cfg(test)]
mod tests;
