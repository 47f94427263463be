//! Builds a configuration from the flags of `oncegate run --upstream URL`, without a file.
//!
//! Diagnostics need source text, so the flags are first written to a [`FlagText`] and then parsed from their spans.

use std::path::Path;

use http::Method;

use super::{
    LoadedConfig, comma_list,
    de::default_file,
    diagnostic::{Diagnostics, redact},
    interpolate::Env,
    report::Report,
    route_section::{Route, RouteSelector},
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

    let mut report = Report::new(redact::source("command line", &flags.text));
    let mut file = default_file();
    file.upstream.url = flags.parse_list(upstream, &mut report);
    if let Some(networks) = trusted_proxies.and_then(|span| flags.parse_list(span, &mut report)) {
        file.server.trusted_proxies = networks;
    }
    flags.parse_into(listen, &mut file.server.listen, &mut report);
    flags.parse_into(admin, &mut file.admin.listen, &mut report);
    flags.parse_into(store, &mut file.store.url, &mut report);
    flags.parse_into(replicas, &mut file.store.wait_replicas, &mut report);
    // Treat the token like a `${…}` reference in a file, so that diagnostics show the reference instead of the value.
    report.expanded.insert(token.clone(), "${ONCEGATE_ADMIN_TOKEN}".to_owned());
    match parse_value(&env("ONCEGATE_ADMIN_TOKEN").unwrap_or_default(), Some(token.clone())) {
        Ok(value) => file.admin.token = Located::new(value, token),
        Err(error) => report.value_error(error),
    }
    file.admin.token_file.value.0 = Some(auth::DEFAULT_TOKEN_FILE.into());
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

    /// Parses the value at `span`. Returns `None` after reporting an error.
    fn parse<T: FromText>(&self, span: Span, report: &mut Report) -> Option<Located<T>> {
        let value = parse_value(&self.text[span.clone()], Some(span.clone()));
        value.map(|value| Located::new(value, span)).map_err(|error| report.value_error(error)).ok()
    }

    fn parse_list<T: FromText>(&self, span: Span, report: &mut Report) -> Option<List<T>> {
        let parse = |text| parse_value(text, Some(span.clone())).map(|value| Located::new(value, span.clone()));
        let list = comma_list::split(&self.text[span.clone()]).map(parse).collect::<Result<_, _>>();
        list.map(|list| Located::new(list, span)).map_err(|error| report.value_error(error)).ok()
    }

    /// Overwrites the default in `into` if the flag was given, that is, if it has a `span`.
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
mod tests {
    use super::*;
    use crate::{config::Severity, idempotency::policy::Mode, proxy::ListenAddress, store::Location, upstream::Target};

    fn load(upstream: &str, require: &[&str]) -> Result<LoadedConfig, Diagnostics> {
        let require: Vec<_> = require.iter().map(|&text| text.to_owned()).collect();
        from_flags(upstream, None, None, None, None, &require, &|_| None)
    }

    #[test]
    fn upstream_flag_alone_protects_post_and_patch() {
        let LoadedConfig { settings, warnings } = load("http://127.0.0.1:9000", &[]).unwrap();
        assert_eq!(settings.upstream.targets, [Target::Tcp { host: "127.0.0.1".to_owned(), port: 9000 }]);
        assert_eq!(settings.store.location, Location::File("oncegate.db".into()));
        assert_eq!(settings.proxy.listen, ListenAddress::Tcp("127.0.0.1:8080".to_owned()));
        let policy = &settings.routes.defaults.policy;
        assert_eq!((policy.mode, policy.scope.anonymous), (Mode::Enforce, Anonymous::Share));
        assert_eq!(policy.methods, [Method::POST, Method::PATCH]);
        assert!(warnings.iter().all(|diagnostic| diagnostic.severity == Severity::Note), "{warnings:?}");
    }

    #[test]
    fn flags_override_defaults() {
        let LoadedConfig { settings, .. } =
            from_flags("unix:/app.sock", Some("0.0.0.0:1"), Some("off"), Some("redis://redis/2"), None, &[], &|_| None)
                .unwrap();
        assert_eq!(settings.upstream.targets, [Target::Unix("/app.sock".into())]);
        assert_eq!(settings.proxy.listen, ListenAddress::Tcp("0.0.0.0:1".to_owned()));
        assert_eq!(settings.admin.listen, None);
        assert!(matches!(settings.store.location, Location::Redis(address) if address.database == 2));
    }

    #[test]
    fn list_flags_are_comma_separated() {
        let load = |networks| from_flags("http://a,http://b", None, None, None, Some(networks), &[], &|_| None);
        let LoadedConfig { settings, .. } = load("10.0.0.0/8, ::1").unwrap();
        assert_eq!(settings.upstream.targets.len(), 2);
        assert_eq!(settings.proxy.trusted_proxies, ["10.0.0.0/8", "::1/128"].map(|text| text.parse().unwrap()));
        let error = load("10.0.0.0/8,balancer").unwrap_err().to_string();
        assert!(error.starts_with("command line:2:19: `balancer` is not a network"), "{error}");
    }

    #[test]
    fn require_flag_adds_route() {
        let LoadedConfig { settings, .. } = load("http://a", &["POST /payments/{id}", "PUT  /b"]).unwrap();
        let [payments, put] = settings.routes.routes.as_slice() else { panic!("two routes") };
        assert_eq!(payments.name.to_string(), "POST /payments/{id}");
        assert_eq!(payments.policy.methods, [Method::POST]);
        assert!(payments.policy.key.required);
        assert_eq!(payments.policy.scope.anonymous, Anonymous::Share);
        assert_eq!((put.matcher.path.as_str(), put.policy.methods.as_slice()), ("/b", [Method::PUT].as_slice()));
        assert!(!settings.routes.defaults.policy.key.required);
        assert!(settings.routes.find(&Method::POST, "x", "/payments/1").policy.key.required);
    }

    #[test]
    fn diagnostics_quote_invalid_flags() {
        let diagnostics = from_flags(
            "ftp://a",
            Some("8080"),
            None,
            Some("redis://:hunter2@"),
            None,
            &["/a".to_owned(), "post /b".to_owned()],
            &|_| None,
        )
        .unwrap_err();
        let expected = "\
    error: unsupported URL scheme
 --> command line:1:12
  |
1 | --upstream ftp://a
  |            ^^^^^^^
  |
  = help: use `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`

error: `8080` has no host
 --> command line:2:10
  |
2 | --listen 8080
  |          ^^^^
  |
  = help: did you mean `127.0.0.1:8080`?

error: the URL has no valid HOST:PORT
 --> command line:3:9
  |
3 | --store redis://*********
  |         ^^^^^^^^^^^^^^^^^
  |
  = help: use `redis://HOST:PORT/DB`

error: `/a` is not a method and a path
 --> command line:4:11
  |
4 | --require /a
  |           ^^
  |
  = help: for example --require 'POST /payments'

error: method `post` must be uppercase
 --> command line:5:11
  |
5 | --require post /b
  |           ^^^^^^^
  |
  = help: did you mean `POST`?
";
        assert_eq!(diagnostics.render(false), expected);
    }

    #[test]
    fn rejects_duplicate_require_flags() {
        let diagnostics = load("http://a", &["POST /a", "POST /a"]).unwrap_err();
        assert_eq!(
            diagnostics.to_string(),
            "command line:3:11: duplicate route name `POST /a`\n\
             command line:3:11: this route can never match (all its requests are matched first by `POST /a`)"
        );
    }

    #[test]
    fn admin_token_comes_from_environment() {
        let load = |token: Option<&str>| {
            let env = |name: &str| token.filter(|_| name == "ONCEGATE_ADMIN_TOKEN").map(str::to_owned);
            from_flags("http://a", None, None, None, None, &[], &env).map(|loaded| loaded.settings.admin.token)
        };
        assert_eq!(load(Some("secret")).unwrap().as_deref(), Some("secret"));
        assert_eq!((load(Some("")).unwrap(), load(None).unwrap()), (None, None));
        let output = load(Some("two words")).unwrap_err().render(false);
        assert!(output.contains("ONCEGATE_ADMIN_TOKEN") && !output.contains("two words"), "{output}");
    }

    #[test]
    fn invalid_wait_replicas_is_reported_once() {
        for (store, replicas) in
            [("redis+cluster://localhost", "two"), ("redis+sentinel://localhost/a", "101"), ("rediz://a", "1")]
        {
            let env = |name: &str| (name == "ONCEGATE_WAIT_REPLICAS").then(|| replicas.to_owned());
            let Err(errors) = from_flags("http://127.0.0.1:9", None, None, Some(store), None, &[], &env) else {
                panic!("{store}")
            };
            assert_eq!(errors.0.len(), 1, "{errors}");
        }
    }
}
