//! The `--require` flag, which adds a route whose requests must have an idempotency key.

use std::collections::BTreeSet;

use http::Method;
use oncegate_core::routes::PathTemplate;

use super::{ConfigSource, append_flag};
use crate::config::{
    file::{ConfigFile, Route, RouteSelector, Rules},
    sink::Sink,
    value::{FromText, Located, NO_SPAN, ParseError, Span},
};

impl ConfigSource {
    /// Adds a route for each distinct `--require`. The flag is an error if the file has routes.
    pub(in crate::config) fn add_required_routes(&self, file: &mut ConfigFile, sink: &mut Sink) {
        let file_has_routes = !file.routes.is_empty();
        let mut names = BTreeSet::new();

        for text in &self.flags.require {
            let span = append_flag("--require", text, sink);
            if file_has_routes {
                let message = "--require cannot be used with a file that has routes";
                let hint = "its route would lose the rules of a wider one; set \
                            `key.required = true` in the file";
                sink.error(Some(span), message).hint(hint);
                continue;
            }

            let required = match RequiredRoute::parse(text) {
                Ok(required) => required,
                Err(error) => {
                    sink.parse_error(Some(span), error);
                    continue;
                }
            };

            let is_new = names.insert(required.name());
            if is_new {
                let route = required.into_route(&file.defaults, span);
                file.routes.push(route);
            }
        }
    }
}

/// The value of a `--require` flag, such as `POST /path`.
struct RequiredRoute {
    method: Method,
    path: PathTemplate,
}

impl RequiredRoute {
    fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }

    /// Builds the route, which inherits `defaults`. Diagnostics about it point to `span`.
    fn into_route(self, defaults: &Rules, span: Span) -> Route {
        let name = self.name();
        let selector = RouteSelector {
            name: Some(Located::new(name.as_str().into(), span.clone())),
            path: Some(Located::new(self.path, span.clone())),
            host: Located::new(None, NO_SPAN),
            ignore_case: Located::new(false, NO_SPAN),
            when: Located::new(Vec::new(), NO_SPAN),
        };

        let method = Located::new(self.method, span.clone());
        let mut rules = defaults.clone();
        rules.methods = Located::new(vec![method], span.clone());
        rules.key.required = Located::new(true, span);
        rules.written = serde_json::json!({ "--require": name }).to_string().into();

        Route { selector, rules }
    }
}

impl FromText for RequiredRoute {
    const EXPECTED: &'static str = "a method and a path like \"POST /payments\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((method, path)) = text.trim().split_once(' ') else {
            let error = ParseError::new(format!("`{text}` is not a method and a path"));
            return Err(error.hint("for example --require 'POST /payments'"));
        };

        Ok(Self {
            method: FromText::parse(method)?,
            path: FromText::parse(path.trim_start())?,
        })
    }
}
