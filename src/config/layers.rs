//! Combines the layers of the configuration. A flag overrides a variable, which overrides the file,
//! which overrides the defaults.
//!
//! The layers are merged into the file's TOML tree, so that later steps treat all values alike.
//! Diagnostics need source text, so each flag and variable is also appended to the file's text as
//! one line.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
};

use http::Method;
use oncegate_core::routes::PathTemplate;
use regex::Regex;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    diagnostic::redact::redact,
    file::ConfigFile,
    report::Report,
    route_section::{Route, RouteSelector},
    suggest::closest_match,
    value::{FromText, Located, NO_SPAN, ParseError, Span, parse_value},
};

/// The variable that names the configuration file.
pub(crate) const FILE_VARIABLE: &str = "ONCEGATE_CONFIG";
/// Selects [`CONTAINER_DEFAULTS`] if it is `container`, as in the image.
const DEFAULTS_VARIABLE: &str = "ONCEGATE_DEFAULTS";

/// Each variable and the key that it sets.
const VARIABLES: [(&str, &str); 12] = [
    ("ONCEGATE_LISTEN", "server.listen"),
    ("ONCEGATE_TRUSTED_PROXIES", "server.trusted_proxies"),
    ("ONCEGATE_SHUTDOWN_DELAY", "server.shutdown_delay"),
    ("ONCEGATE_UPSTREAM", "upstream.url"),
    ("ONCEGATE_STORE", "store.url"),
    ("ONCEGATE_STORE_PASSWORD", "store.password"),
    ("ONCEGATE_WAIT_REPLICAS", "store.wait_replicas"),
    ("ONCEGATE_ENCRYPTION_KEY", "store.encryption_key"),
    ("ONCEGATE_HASH_KEY", "store.hash_key"),
    ("ONCEGATE_ADMIN_TOKEN", "admin.token"),
    ("ONCEGATE_ADMIN_TOKEN_FILE", "admin.token_file"),
    ("ONCEGATE_LOG", "log.level"),
];

const CONTAINER_DEFAULTS: [(&str, &str); 5] = [
    ("server.listen", "0.0.0.0:8080"),
    // Fits the 30 seconds that orchestrators usually allow for a stop.
    ("server.shutdown_grace", "25s"),
    ("upstream.url", "http://127.0.0.1:9000"),
    // Health probes come from outside the container.
    ("admin.listen", "0.0.0.0:9180"),
    ("log.format", "json"),
];

/// The directory of a system service's file, to which the service cannot write.
const SYSTEM_DIR: &str = "/etc/oncegate";
/// The defaults for a file in [`SYSTEM_DIR`], and in the image.
const STATE_DEFAULTS: [(&str, &str); 2] = [
    ("store.url", "file:/var/lib/oncegate/oncegate.db"),
    ("admin.token_file", SYSTEM_TOKEN_FILE),
];
pub(super) const SYSTEM_TOKEN_FILE: &str = "/var/lib/oncegate/oncegate.token";

/// Matches the `NAME=VALUE` pairs that Kubernetes sets for each Service, whose name may start with
/// `oncegate`.
static SERVICE_VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"^\w+_(SERVICE_(HOST|PORT\w*)=|PORT_\d+_(TCP|UDP|SCTP)\w*=|PORT=\w+://)";
    Regex::new(pattern).expect("the pattern is valid")
});

/// The inputs that the configuration is loaded from. Has no `Debug`, because they contain secrets.
#[derive(Clone, Default)]
pub struct ConfigSource {
    /// The configuration file, if there is one.
    pub file: Option<PathBuf>,
    /// The flags of `oncegate run`.
    pub flags: Flags,
    /// The environment, for `ONCEGATE_*` variables and `${VAR}` references.
    pub variables: BTreeMap<String, String>,
}

/// The flags of `oncegate run` that are settings. The doc comments of the fields are their
/// `--help`.
#[derive(Clone, Default, clap::Args)]
pub struct Flags {
    /// The API to proxy to: http://HOST:PORT, https://HOST:PORT or unix:PATH (upstream.url)
    ///
    /// To spread requests over several instances, separate their URLs with commas.
    ///
    /// With this flag and no file, requests without credentials count as one caller (anonymous =
    /// "share"). Otherwise they are rejected by default if they have a key.
    #[arg(long, value_name = "URL")]
    pub upstream: Option<String>,

    /// Address for client connections: HOST:PORT or unix:PATH (server.listen) [default:
    /// 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,

    /// Admin API address: HOST:PORT or "off" (admin.listen) [default: 127.0.0.1:9180]
    #[arg(long, value_name = "ADDR|off")]
    pub admin: Option<String>,

    /// Record store: file:PATH, memory:, postgres://USER:PASS@HOST/DB or redis://HOST:PORT/DB
    /// (store.url) [default: file:oncegate.db]
    ///
    /// For Sentinel and Cluster URLs, also set ONCEGATE_WAIT_REPLICAS (store.wait_replicas).
    #[arg(long, value_name = "URL")]
    pub store: Option<String>,

    /// Load balancers whose X-Forwarded-* headers are kept, such as 10.0.0.0/8,192.0.2.7
    /// (server.trusted_proxies)
    #[arg(long, value_name = "NETWORKS")]
    pub trusted_proxies: Option<String>,

    /// Require a key for a method and path, such as 'POST /payments' (key.required; repeatable)
    ///
    /// Not allowed with a file that has routes.
    #[arg(long, value_name = "METHOD PATH")]
    pub require: Vec<String>,
}

impl Flags {
    /// Returns the name, key and value of each flag that was given, except `--require`.
    fn given(&self) -> impl Iterator<Item = (&'static str, &'static str, &str)> {
        let all = [
            ("--upstream", "upstream.url", &self.upstream),
            ("--listen", "server.listen", &self.listen),
            ("--admin", "admin.listen", &self.admin),
            ("--store", "store.url", &self.store),
            (
                "--trusted-proxies",
                "server.trusted_proxies",
                &self.trusted_proxies,
            ),
        ];
        all.into_iter()
            .filter_map(|(name, key, value)| Some((name, key, value.as_deref()?)))
    }
}

impl ConfigSource {
    /// Returns a source with `file`, this process's environment and no flags.
    pub fn new(file: Option<PathBuf>) -> Self {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let variables = std::env::vars_os()
            .map(|(name, value)| (text(name), text(value)))
            .collect();
        Self {
            file,
            flags: Flags::default(),
            variables,
        }
    }

    /// Returns the name to show in messages.
    pub(crate) fn name(&self) -> String {
        let without_file = if self.flags.upstream.is_some() {
            "command line"
        } else {
            "environment"
        };
        self.file
            .as_ref()
            .map_or(without_file.to_owned(), |file| file.display().to_string())
    }

    /// Returns a variable, unless it is empty. Compose files and manifests use an empty value to
    /// mean unset.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.variables
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns whether there is neither a file nor an upstream, which is the one required setting.
    pub(crate) fn is_empty(&self) -> bool {
        let upstream = self
            .variable("ONCEGATE_UPSTREAM")
            .or(self.variable(DEFAULTS_VARIABLE));
        self.file.is_none() && self.flags.upstream.is_none() && upstream.is_none()
    }

    /// Returns whether `anonymous` defaults to `"share"`. That is unsafe for an API with users, so
    /// only the quick start gets it.
    pub(crate) fn is_quick_start(&self) -> bool {
        self.file.is_none() && self.flags.upstream.is_some()
    }

    /// Checks that an instance may run, given whether any layer sets `store.url`.
    pub(crate) fn check_store_is_set(&self, has_store_url: bool) -> Result<(), &'static str> {
        const CONTAINER: &str = "`store.url` must be set in a container: with the default, the \
             records could be lost with the container or hidden from its replicas, and a retry \
             would execute again\n  hint: set $ONCEGATE_STORE or `store.url` to a PostgreSQL or \
             Redis URL. For a single container with a persistent volume, use `-v \
             oncegate:/var/lib/oncegate -e ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db`";
        const KUBERNETES: &str = "`store.url` must be set in Kubernetes: with the default, each \
             pod would keep its records in its own file, and a retry that reaches another pod \
             would execute again\n  hint: set $ONCEGATE_STORE or `store.url` to a PostgreSQL or \
             Redis URL, or to `file:/var/lib/oncegate/oncegate.db` on a persistent volume if there \
             is only one replica";
        let platforms = [
            ("KUBERNETES_SERVICE_HOST", KUBERNETES),
            (DEFAULTS_VARIABLE, CONTAINER),
        ];
        match platforms
            .into_iter()
            .find(|(variable, _)| self.variable(variable).is_some())
        {
            Some((_, message)) if !has_store_url => Err(message),
            _ => Ok(()),
        }
    }

    /// Returns the directory that the file's relative paths are resolved against.
    pub(super) fn base_dir(&self) -> &Path {
        self.file
            .as_deref()
            .and_then(Path::parent)
            .unwrap_or(Path::new(""))
    }

    /// Returns whether the file is in [`SYSTEM_DIR`], however its path is written.
    fn is_system_file(&self) -> bool {
        // Only the directory is resolved: the file may be a link, as in a Kubernetes ConfigMap.
        let resolve = |dir: &Path| {
            Path::new(".")
                .join(dir)
                .canonicalize()
                .unwrap_or_else(|_| dir.to_owned())
        };
        self.file.is_some() && resolve(self.base_dir()) == resolve(Path::new(SYSTEM_DIR))
    }

    /// Merges the other layers into the file's tree, whose references must not have been expanded
    /// yet.
    pub(super) fn merge(&self, root: &mut DeTable<'_>, report: &mut Report) {
        for (name, key) in VARIABLES {
            let has_flag = self.flags.given().any(|(_, flag_key, _)| flag_key == key);
            let Some(value) = self.variable(name).filter(|_| !has_flag) else {
                continue;
            };
            // Like a `${…}` reference, the variable is shown by name, because its value may be a
            // secret.
            let span = append_variable(name, report);
            report.expanded.insert(span.clone(), name.to_owned());
            if value.contains(char::REPLACEMENT_CHARACTER) {
                report.reject(span.clone(), format!("the value of {name} is not UTF-8"));
            }
            self.set(root, key, name, Spanned::new(span, value), report);
            // A token takes precedence over a token file, but only within one layer.
            if key == "admin.token_file"
                && self.variable("ONCEGATE_ADMIN_TOKEN").is_none()
                && let Some(written) =
                    section_of(root, "admin.token").and_then(|(admin, token)| admin.remove(token))
            {
                warn_overridden(&written, "admin.token", name, report);
            }
        }
        let profile = match self.variable(DEFAULTS_VARIABLE) {
            None => &[][..],
            Some("container") => &CONTAINER_DEFAULTS,
            Some(_) => {
                let span = append_variable(DEFAULTS_VARIABLE, report);
                report.error(
                    Some(span),
                    format!("{DEFAULTS_VARIABLE} must be `container` or empty"),
                );
                &[]
            }
        };
        for (name, key, value) in self.flags.given() {
            self.set(
                root,
                key,
                name,
                Spanned::new(append_flag(name, value, report), value),
                report,
            );
        }
        let state = if !profile.is_empty() || self.is_system_file() {
            &STATE_DEFAULTS[..]
        } else {
            &[]
        };
        let anonymous = self
            .is_quick_start()
            .then_some(("defaults.anonymous", "share"));
        for (key, value) in profile.iter().chain(state).copied().chain(anonymous) {
            if let Some((section, key)) = section_of(root, key) {
                let value = Spanned::new(NO_SPAN, DeValue::String(value.into()));
                section
                    .entry(Spanned::new(NO_SPAN, key.into()))
                    .or_insert(value);
            }
        }
    }

    /// Sets `key` to the `value` of the flag or variable `name`, and warns if that replaces a value
    /// of the file.
    fn set(
        &self,
        root: &mut DeTable<'_>,
        key: &'static str,
        name: &str,
        value: Spanned<&str>,
        report: &mut Report,
    ) {
        let Some((section, last)) = section_of(root, key) else {
            return;
        };
        // The value is literal: a password may contain `${`.
        let text = self
            .with_absolute_paths(key, value.get_ref())
            .replace("${", "$${");
        let value = Spanned::new(value.span(), DeValue::String(text.into()));
        if let Some(written) = section.insert(Spanned::new(NO_SPAN, last.into()), value) {
            warn_overridden(&written, key, name, report);
        }
    }

    /// Resolves the relative paths in a flag or variable against the working directory. Validation
    /// would resolve them against the file's directory.
    fn with_absolute_paths(&self, key: &str, value: &str) -> String {
        let resolve = |prefix: &str, text: &str| {
            let path = text
                .trim_start()
                .strip_prefix(prefix)
                .filter(|path| Path::new(path).is_relative())?;
            Some(format!(
                "{prefix}{}",
                std::path::absolute(path).ok()?.display()
            ))
        };
        let resolve_socket = |text: &str| resolve("unix:", text).unwrap_or_else(|| text.to_owned());
        let resolved = match key {
            _ if self.base_dir().as_os_str().is_empty() => None,
            "admin.token_file" => resolve("", value),
            "store.url" => ["file:", "redis+unix:", "valkey+unix:"]
                .iter()
                .find_map(|scheme| resolve(scheme, value)),
            "server.listen" => resolve("unix:", value),
            "upstream.url" => Some(
                value
                    .split(',')
                    .map(resolve_socket)
                    .collect::<Vec<_>>()
                    .join(","),
            ),
            _ => None,
        };
        resolved.unwrap_or_else(|| value.to_owned())
    }

    /// Reports each `ONCEGATE_*` variable that has no effect. `root` is the file, which may refer
    /// to any variable.
    pub(super) fn check_variable_names(&self, root: &DeTable<'_>, report: &mut Report) {
        let known = || {
            VARIABLES
                .iter()
                .map(|(name, _)| *name)
                .chain([FILE_VARIABLE, DEFAULTS_VARIABLE])
        };
        for (name, value) in &self.variables {
            let Some(suffix) = name.strip_prefix("ONCEGATE_").filter(|_| !value.is_empty()) else {
                continue;
            };
            let is_used = known().any(|known| known == name)
                || root.values().any(|value| refers_to(value, name));
            if is_used || SERVICE_VARIABLE.is_match(&format!("{name}={value}")) {
                continue;
            }
            let span = Some(append_variable(name, report));
            // Without one of these, oncegate could run with another store or API than the intended
            // one.
            if let Some((section @ ("STORE" | "UPSTREAM"), key)) = suffix.split_once('_') {
                report
                    .error(span, format!("unknown variable {name}"))
                    .hint(variable_hint(section, key));
                continue;
            }
            // The common prefix would make all names look similar.
            let suggestion = closest_match(
                suffix,
                known().map(|known| known.trim_start_matches("ONCEGATE_")),
            );
            let hint = suggestion.map_or_else(
                || "see \"Layers\" in docs/reference/configuration.md".to_owned(),
                |suffix| format!("did you mean ONCEGATE_{suffix}?"),
            );
            report
                .warning(span, format!("unknown variable {name} is ignored"))
                .hint(hint);
        }
    }

    /// Adds a route for each `--require`, unless the file has routes.
    pub(super) fn require_keys(&self, file: &mut ConfigFile, report: &mut Report) {
        let has_routes = !file.routes.is_empty();
        let mut names = BTreeSet::new();
        for text in &self.flags.require {
            let span = append_flag("--require", text, report);
            if has_routes {
                let hint = "its route would lose the rules of a wider one; set `key.required = \
                     true` in the file";
                report
                    .error(
                        Some(span),
                        "--require cannot be used with a file that has routes",
                    )
                    .hint(hint);
                continue;
            }
            let parsed =
                parse_value(text, Some(span.clone())).map_err(|error| report.value_error(error));
            let Ok(RequiredRoute { method, path }) = parsed else {
                continue;
            };
            let name = format!("{method} {path}");
            if !names.insert(name.clone()) {
                continue;
            }
            let selector = RouteSelector {
                name: Some(Located::new(name.as_str().into(), span.clone())),
                path: Some(Located::new(path, span.clone())),
                host: Located::new(None, NO_SPAN),
                ignore_case: Located::new(false, NO_SPAN),
                when: Located::new(Vec::new(), NO_SPAN),
            };
            let mut rules = file.defaults.clone();
            rules.methods = Located::new(vec![Located::new(method, span.clone())], span.clone());
            rules.key.required = Located::new(true, span);
            file.routes.push(Route { selector, rules });
        }
    }
}

/// Names the variable to use instead of `ONCEGATE_{section}_{key}`.
fn variable_hint(section: &str, key: &str) -> String {
    let prefix = format!("{}.", section.to_lowercase());
    let by_key: BTreeMap<_, _> = VARIABLES
        .iter()
        .filter_map(|(name, key)| Some((key.strip_prefix(&prefix)?, *name)))
        .collect();
    match closest_match(key, by_key.keys().copied()) {
        Some(key) => format!("did you mean {}?", by_key[key]),
        None => {
            let all: Vec<_> = by_key
                .iter()
                .map(|(key, name)| format!("{name} for `{prefix}{key}`"))
                .collect();
            format!("use {}; set other keys in the file", all.join(", "))
        }
    }
}

/// Splits `SECTION.KEY`, and returns the section's table, which is created if necessary, and the
/// key. Returns `None` if the file has another type of value in its place, which is reported later.
fn section_of<'r, 'i>(
    root: &'r mut DeTable<'i>,
    key: &'static str,
) -> Option<(&'r mut DeTable<'i>, &'static str)> {
    let (section, key) = key.split_once('.')?;
    let empty = Spanned::new(NO_SPAN, DeValue::Table(DeTable::new()));
    let section = root
        .entry(Spanned::new(NO_SPAN, section.into()))
        .or_insert(empty);
    if let DeValue::Table(table) = section.get_mut() {
        Some((table, key))
    } else {
        None
    }
}

/// Warns that the flag or variable `name` replaces the file's value of `key`, unless that refers to
/// it.
fn warn_overridden(written: &Spanned<DeValue<'_>>, key: &str, name: &str, report: &mut Report) {
    if !(written
        .get_ref()
        .as_str()
        .is_some_and(|text| text.starts_with("${"))
        && refers_to(written, name))
    {
        let hint = format!("remove it from the file, or do not set {name}");
        report
            .warning(
                Some(written.span()),
                format!("`{key}` is overridden by {name}"),
            )
            .hint(hint);
    }
}

/// Returns whether a string in `value` contains `${NAME}` or `${NAME:-…}`.
fn refers_to(value: &Spanned<DeValue<'_>>, name: &str) -> bool {
    match value.get_ref() {
        DeValue::String(text) => text
            .replace("$${", "")
            .split(&format!("${{{name}"))
            .skip(1)
            .any(|rest| rest.starts_with(['}', ':'])),
        DeValue::Array(list) => list.iter().any(|element| refers_to(element, name)),
        DeValue::Table(table) => table.values().any(|member| refers_to(member, name)),
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {
            false
        }
    }
}

/// Adds a variable's name to the text that diagnostics quote, and returns its span.
fn append_variable(name: &str, report: &mut Report) -> Span {
    Arc::make_mut(&mut report.source).append("environment", name)
}

/// Adds a flag to the text that diagnostics quote, and returns the span of its value.
fn append_flag(name: &str, value: &str, report: &mut Report) -> Span {
    // Keep the value on one line, so that it is masked and quoted as a whole.
    let line = redact(&format!("{name} {}", value.replace('\n', "␊")));
    let span = Arc::make_mut(&mut report.source).append("command line", &line);
    span.start + name.len() + 1..span.end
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
        Ok(Self {
            method: FromText::parse(method)?,
            path: FromText::parse(path.trim_start())?,
        })
    }
}

#[cfg(test)]
mod tests;
