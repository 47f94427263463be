//! Builds a configuration from the flags of `oncegate run --upstream URL`, without a file.

use std::path::Path;

use http::Method;

use super::{
    comma_list,
    de::default_file,
    diagnostic::Diagnostics,
    interpolate::Env,
    report::Report,
    route_section::{Route, RouteSelector},
    settings::LoadedConfig,
    types::strings::ValidRouteName,
    validate::validate,
    value::{FromText, List, Located, NO_SPAN, ParseError, Span, parse_value},
};
use crate::{admin::auth, idempotency::policy::Anonymous, routes::PathTemplate};

/// Builds the settings for `run --upstream URL [--listen ADDR] [--admin ADDR|off] [--store URL] [--require 'POST
/// /path']… [--trusted-proxies NETWORKS]`.
///
/// The defaults are those of a configuration file, except that `anonymous` is `"share"` and the admin token comes from
/// `ONCEGATE_ADMIN_TOKEN` or `./oncegate.token`. Each entry of `require` adds a route that requires an idempotency key.
/// `store.wait_replicas` comes from `ONCEGATE_WAIT_REPLICAS`.
///
/// # Errors
/// Returns a diagnostic for every invalid flag.
pub fn from_flags(
    upstream: &str,
    listen: Option<&str>,
    admin: Option<&str>,
    store: Option<&str>,
    trusted_proxies: Option<&str>,
    require: &[String],
    env: Env<'_>,
) -> Result<LoadedConfig, Diagnostics> {
    let mut flags = FlagText::default();
    let upstream = flags.push("--upstream", upstream);
    let listen = listen.map(|value| flags.push("--listen", value));
    let admin = admin.map(|value| flags.push("--admin", value));
    let store = store.map(|value| flags.push("--store", value));
    let trusted_proxies = trusted_proxies.map(|value| flags.push("--trusted-proxies", value));
    let replicas = env("ONCEGATE_WAIT_REPLICAS").map(|value| flags.push("ONCEGATE_WAIT_REPLICAS", &value));
    let require: Vec<_> = require.iter().map(|value| flags.push("--require", value)).collect();
    // Add the variable's name instead of its value, so that diagnostics cannot reveal the token.
    let token = flags.push("admin.token", "${ONCEGATE_ADMIN_TOKEN:-}");

    let mut report = Report::new("command line", &flags.text);
    let mut file = default_file();
    file.upstream.url = flags.parse_list(upstream, &mut report);
    if let Some(networks) = trusted_proxies.and_then(|span| flags.parse_list(span, &mut report)) {
        file.server.trusted_proxies = networks;
    }
    flags.parse_into(listen, &mut file.server.listen, &mut report);
    flags.parse_into(admin, &mut file.admin.listen, &mut report);
    flags.parse_into(store, &mut file.store.url, &mut report);
    flags.parse_into(replicas, &mut file.store.wait_replicas, &mut report);
    report.expanded.insert(token.clone(), "${ONCEGATE_ADMIN_TOKEN}".to_owned());
    match parse_value(&env("ONCEGATE_ADMIN_TOKEN").unwrap_or_default(), Some(token.clone())) {
        Ok(value) => file.admin.token = Located::new(value, token),
        Err(error) => report.value_error(error),
    }
    file.admin.token_file.value.0 = Some(auth::DEFAULT_PATH.into());
    file.defaults.anonymous.value = Anonymous::Share;
    for span in require {
        if let Some(required) = flags.parse::<RequiredRoute>(span.clone(), &mut report) {
            let RequiredRoute { method, path } = required.value;
            let name = ValidRouteName(format!("{method} {path}"));
            let selector = RouteSelector {
                name: Some(Located::new(name, span.clone())),
                path: Some(Located::new(path, span.clone())),
                host: Located::new(None, NO_SPAN),
                ignore_case: Located::new(false, NO_SPAN),
            };
            let mut rules = file.defaults.clone();
            rules.methods = Located::new(vec![Located::new(method, span.clone())], span.clone());
            rules.key.required = Located::new(true, span);
            file.routes.push(Route { selector, rules });
        }
    }
    // Resolve relative paths against the working directory.
    validate(&file, Path::new(""), env, report)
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

    fn parse<T: FromText>(&self, span: Span, report: &mut Report) -> Option<Located<T>> {
        let value = parse_value(&self.text[span.clone()], Some(span.clone()));
        value.map(|value| Located::new(value, span)).map_err(|error| report.value_error(error)).ok()
    }

    fn parse_list<T: FromText>(&self, span: Span, report: &mut Report) -> Option<List<T>> {
        let parse = |text| parse_value(text, Some(span.clone())).map(|value| Located::new(value, span.clone()));
        let list = comma_list::split(&self.text[span.clone()]).map(parse).collect::<Result<_, _>>();
        list.map(|list| Located::new(list, span)).map_err(|error| report.value_error(error)).ok()
    }

    fn parse_into<T: FromText>(&self, span: Option<Span>, into: &mut Located<T>, report: &mut Report) {
        let Some(span) = span else { return };
        match self.parse(span.clone(), report) {
            Some(value) => *into = value,
            // The span tells validation that the value is invalid rather than missing.
            None => into.span = Some(span),
        }
    }
}

/// The value of a `--require` flag, such as `POST /path`.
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
