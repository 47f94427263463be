//! Combines the layers of the configuration. A flag overrides a variable, which overrides the file,
//! which overrides the defaults.
//!
//! The layers are merged into the file's TOML tree, so that later steps treat all values alike.
//! Diagnostics need source text, so each flag and variable is also appended to the file's text as
//! one line.

mod required_routes;
mod unknown_variables;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
};

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    diagnostic::redact::redact,
    interpolate::refers_to,
    revision,
    sink::Sink,
    value::{NO_SPAN, Span},
};

/// The variable that names the configuration file.
pub(crate) const FILE_VARIABLE: &str = "ONCEGATE_CONFIG";

/// The variable that selects the defaults of the container image, which sets it to `container`.
const DEFAULTS_VARIABLE: &str = "ONCEGATE_DEFAULTS";

const STORE_VARIABLE: &str = "ONCEGATE_STORE";
const ENCRYPTION_VARIABLE: &str = "ONCEGATE_ENCRYPTION_KEY";

/// Each variable and the key that it sets.
const VARIABLES: [(&str, &str); 13] = [
    ("ONCEGATE_LISTEN", "server.listen"),
    ("ONCEGATE_TRUSTED_PROXIES", "server.trusted_proxies"),
    ("ONCEGATE_SHUTDOWN_DELAY", "server.shutdown_delay"),
    ("ONCEGATE_UPSTREAM", "upstream.url"),
    ("ONCEGATE_HEALTH_URI", "upstream.health_uri"),
    (STORE_VARIABLE, "store.url"),
    ("ONCEGATE_STORE_PASSWORD", "store.password"),
    ("ONCEGATE_WAIT_REPLICAS", "store.wait_replicas"),
    (ENCRYPTION_VARIABLE, "store.encryption_key"),
    ("ONCEGATE_HASH_KEY", "store.hash_key"),
    ("ONCEGATE_ADMIN_TOKEN", "admin.token"),
    ("ONCEGATE_ADMIN_TOKEN_FILE", "admin.token_file"),
    ("ONCEGATE_LOG", "log.level"),
];

const STORE_NOT_SET_IN_CONTAINER: &str = "`store.url` must be set in a container: with the \
    default, the records could be lost with the container or hidden from its replicas, and a retry \
    would execute again\n  hint: set $ONCEGATE_STORE or `store.url` to a PostgreSQL or \
    Redis URL. For a single container with a persistent volume, use `-v \
    oncegate:/var/lib/oncegate -e ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db`";

const STORE_NOT_SET_IN_KUBERNETES: &str = "`store.url` must be set in Kubernetes: with the \
    default, each pod would keep its records in its own file, and a retry that reaches another pod \
    would execute again\n  hint: set $ONCEGATE_STORE or `store.url` to a PostgreSQL or \
    Redis URL, or to `file:/var/lib/oncegate/oncegate.db` on a persistent volume if there \
    is only one replica";

const STORE_VARIABLE_IS_EMPTY: &str = "ONCEGATE_STORE is empty, and nothing else sets `store.url`: \
    with the default, each instance would keep its records in its own file, and a retry that \
    reaches another one would execute again\n  hint: set it to a PostgreSQL or Redis URL, or \
    remove the variable if there is only one instance";

/// The inputs that the configuration is loaded from. They contain secrets, so the type does not
/// implement `Debug`.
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

impl ConfigSource {
    /// Returns a source with `file`, this process's environment and no flags.
    pub fn new(file: Option<PathBuf>) -> Self {
        let to_string = |text: OsString| text.to_string_lossy().into_owned();
        let variables = std::env::vars_os()
            .map(|(name, value)| (to_string(name), to_string(value)))
            .collect();

        Self {
            file,
            flags: Flags::default(),
            variables,
        }
    }

    pub(crate) fn name(&self) -> String {
        match &self.file {
            Some(file) => file.display().to_string(),
            None if self.flags.upstream.is_some() => "command line".to_owned(),
            None => "environment".to_owned(),
        }
    }

    /// Returns a variable, unless it is empty. Compose files and manifests use an empty value to
    /// mean unset.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.variables
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns whether there is nothing to load: there is no file, and no other layer sets
    /// `upstream.url`, which is the only required setting.
    pub(crate) fn is_empty(&self) -> bool {
        // The container's defaults include an upstream.
        let has_upstream = self.flags.upstream.is_some()
            || self.variable("ONCEGATE_UPSTREAM").is_some()
            || self.variable(DEFAULTS_VARIABLE).is_some();
        self.file.is_none() && !has_upstream
    }

    /// Returns whether the defaults of the container image apply.
    pub(crate) fn is_container(&self) -> bool {
        self.variable(DEFAULTS_VARIABLE) == Some("container")
    }

    /// Checks that an instance may run, given whether any layer sets `store.url`.
    ///
    /// # Errors
    /// Returns a message with a hint if the default store would be used in a container, or in
    /// place of a variable that was probably meant to name a shared one.
    pub(crate) fn check_store_is_set(&self, has_store_url: bool) -> Result<(), &'static str> {
        if has_store_url {
            return Ok(());
        }

        if self.variable("KUBERNETES_SERVICE_HOST").is_some() {
            return Err(STORE_NOT_SET_IN_KUBERNETES);
        }
        if self.variable(DEFAULTS_VARIABLE).is_some() {
            return Err(STORE_NOT_SET_IN_CONTAINER);
        }
        if self.variables.contains_key(STORE_VARIABLE) {
            return Err(STORE_VARIABLE_IS_EMPTY);
        }
        Ok(())
    }

    /// Returns the directory that the file's relative paths are resolved against. It is empty for
    /// the working directory.
    pub(super) fn base_dir(&self) -> &Path {
        self.file
            .as_deref()
            .and_then(Path::parent)
            .unwrap_or(Path::new(""))
    }

    /// Merges the other layers into the file's tree, whose references must not have been expanded
    /// yet.
    pub(super) fn merge(&self, root: &mut DeTable<'_>, sink: &mut Sink) {
        // The first three steps append variables to the text that diagnostics quote. They precede
        // `merge_flags`, so that the variables form one part of that text, and the flags another.
        self.merge_variables(root, sink);
        self.check_encryption_variable(root, sink);
        self.check_defaults_variable(sink);
        self.merge_flags(root, sink);
        self.merge_defaults(root);
    }

    /// Warns if [`ENCRYPTION_VARIABLE`] is empty and the file has no key. The variable then counts
    /// as unset, but the likely cause is a secret that was never filled in.
    fn check_encryption_variable(&self, root: &DeTable<'_>, sink: &mut Sink) {
        let variable = self.variables.get(ENCRYPTION_VARIABLE);
        let is_empty = variable.is_some_and(String::is_empty);

        let store = root.get("store").map(Spanned::get_ref);
        let has_key = store.is_some_and(|store| store.get("encryption_key").is_some());

        if is_empty && !has_key {
            let span = append_variable(ENCRYPTION_VARIABLE, sink);
            let message =
                format!("{ENCRYPTION_VARIABLE} is empty, so responses are stored unencrypted");
            sink.warning(Some(span), message)
                .hint("give it a key, or remove the variable");
        }
    }

    fn check_defaults_variable(&self, sink: &mut Sink) {
        if let Some(value) = self.variable(DEFAULTS_VARIABLE)
            && value != "container"
        {
            let span = append_variable(DEFAULTS_VARIABLE, sink);
            let message = format!("{DEFAULTS_VARIABLE} must be `container` or empty");
            sink.error(Some(span), message);
        }
    }

    /// Sets the key of each variable, unless a flag sets it.
    fn merge_variables(&self, root: &mut DeTable<'_>, sink: &mut Sink) {
        let flags = self.flags.given();

        for (name, key) in VARIABLES {
            let Some(value) = self.variable(name) else {
                continue;
            };
            if flags.iter().any(|flag| flag.key == key) {
                continue;
            }

            // The value may be a secret, so diagnostics show the name in its place.
            let span = append_variable(name, sink);
            sink.expanded.insert(span.clone(), name.to_owned());

            // `ConfigSource::new` has put this character in place of invalid bytes.
            if value.contains(char::REPLACEMENT_CHARACTER) {
                sink.reject(span.clone(), format!("the value of {name} is not UTF-8"));
            }

            self.set(root, &Override { name, key, value }, span, sink);

            // `admin.token` normally takes precedence over `admin.token_file`. A token in the file
            // would then defeat this variable, although variables override the file, so that token
            // is removed. If ONCEGATE_ADMIN_TOKEN is set too, it takes precedence as usual.
            if key == "admin.token_file" && self.variable("ONCEGATE_ADMIN_TOKEN").is_none() {
                remove_admin_token(root, name, sink);
            }
        }
    }

    fn merge_flags(&self, root: &mut DeTable<'_>, sink: &mut Sink) {
        for flag in self.flags.given() {
            let span = append_flag(flag.name, flag.value, sink);
            self.set(root, &flag, span, sink);
        }
    }

    /// Writes a flag or variable into the tree, and warns if that replaces a value of the file.
    /// Diagnostics about the new value point to `span`.
    fn set(&self, root: &mut DeTable<'_>, setting: &Override<'_>, span: Span, sink: &mut Sink) {
        // This fails only if the file's section is not a table, which a later step reports.
        let Some(place) = place_of(root, setting.key) else {
            return;
        };

        let text = self.with_absolute_paths(setting.key, setting.value);
        // A flag or variable is taken literally, because a password may contain `${`. The whole
        // tree is expanded later, which turns the escape `$${` back into `${`.
        let escaped = text.replace("${", "$${");
        let value = Spanned::new(span, DeValue::String(escaped.into()));

        let name = Spanned::new(NO_SPAN, place.name.into());
        let replaced = place.section.insert(name, value);
        if let Some(written) = replaced {
            warn_overridden(&written, setting.key, setting.name, sink);
        }
    }

    /// Makes the relative paths in the `value` of a flag or variable absolute, starting from the
    /// working directory. If they stayed relative, validation would resolve them against the
    /// directory of the configuration file.
    fn with_absolute_paths(&self, key: &str, value: &str) -> String {
        let base_is_working_dir = self.base_dir().as_os_str().is_empty();
        if base_is_working_dir {
            return value.to_owned();
        }

        match key {
            // The whole value is a path, so its prefix is empty.
            "admin.token_file" => make_absolute(value, &[""]),
            "store.url" => make_absolute(value, &["file:", "redis+unix:", "valkey+unix:"]),
            "server.listen" => make_absolute(value, &["unix:"]),
            "upstream.url" => {
                let urls: Vec<_> = value
                    .split(',')
                    .map(|url| make_absolute(url, &["unix:"]))
                    .collect();
                urls.join(",")
            }
            _ => value.to_owned(),
        }
    }

    /// Adds the defaults that depend on how oncegate is run. Deserialization applies all others.
    fn merge_defaults(&self, root: &mut DeTable<'_>) {
        if self.is_container() {
            set_defaults(root, &CONTAINER_DEFAULTS);
        }
        if self.is_container() || self.is_system_file() {
            set_defaults(root, &STATE_DEFAULTS);
        }
    }

    /// Returns whether the file is in [`SYSTEM_DIR`], however its path is written.
    fn is_system_file(&self) -> bool {
        // Only the directory is resolved: the file may be a link, as in a Kubernetes ConfigMap.
        self.file.is_some() && resolve_dir(self.base_dir()) == resolve_dir(Path::new(SYSTEM_DIR))
    }
}

struct Place<'r, 'i> {
    section: &'r mut DeTable<'i>,
    name: &'static str,
}

/// Returns the place of `key`, which is `SECTION.NAME`, and creates the section if necessary.
///
/// Returns `None` if the section is not a table in the file. A later step reports that.
fn place_of<'r, 'i>(root: &'r mut DeTable<'i>, key: &'static str) -> Option<Place<'r, 'i>> {
    let (section_name, name) = key.split_once('.')?;

    let empty_table = Spanned::new(NO_SPAN, DeValue::Table(DeTable::new()));
    let value = root
        .entry(Spanned::new(NO_SPAN, section_name.into()))
        .or_insert(empty_table);

    let DeValue::Table(section) = value.get_mut() else {
        return None;
    };
    Some(Place { section, name })
}

/// Adds a variable's name to the text that diagnostics quote, and returns its span.
fn append_variable(name: &str, sink: &mut Sink) -> Span {
    Arc::make_mut(&mut sink.source).append("environment", name)
}

/// Adds a flag to the text that diagnostics quote, and returns the span of its value.
fn append_flag(name: &str, value: &str, sink: &mut Sink) -> Span {
    // The value must stay on one line, so that it is masked and quoted as a whole.
    let value = value.replace('\n', "␊");
    let line = redact(&format!("{name} {value}"));
    let line_span = Arc::make_mut(&mut sink.source).append("command line", &line);

    let value_start = line_span.start + name.len() + " ".len();
    value_start..line_span.end
}

/// A flag or variable that sets a key.
struct Override<'a> {
    /// The name of the flag or variable, such as `--listen` or `ONCEGATE_LISTEN`.
    name: &'static str,
    /// The key as `SECTION.NAME`.
    key: &'static str,
    value: &'a str,
}

impl Flags {
    /// Returns each flag that was given and sets one key. That excludes `--require`.
    fn given(&self) -> Vec<Override<'_>> {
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

        let mut given = Vec::new();
        for (name, key, value) in all {
            if let Some(value) = value {
                given.push(Override { name, key, value });
            }
        }
        given
    }
}

/// Makes the path in `text` absolute, if `text` is one of `prefixes` followed by a relative path.
/// Returns any other text unchanged.
fn make_absolute(text: &str, prefixes: &[&str]) -> String {
    for prefix in prefixes {
        if let Some(path) = text.trim_start().strip_prefix(prefix)
            && Path::new(path).is_relative()
            && let Ok(absolute) = std::path::absolute(path)
        {
            return format!("{prefix}{}", absolute.display());
        }
    }
    text.to_owned()
}

fn remove_admin_token(root: &mut DeTable<'_>, variable: &str, sink: &mut Sink) {
    let key = "admin.token";
    let Some(place) = place_of(root, key) else {
        return;
    };

    let removed = place.section.remove(place.name);
    if let Some(written) = removed {
        warn_overridden(&written, key, variable, sink);
    }
}

fn warn_overridden(written: &Spanned<DeValue<'_>>, key: &str, name: &str, sink: &mut Sink) {
    // A value such as `"${ONCEGATE_LISTEN:-…}"` asks for the variable, so it needs no warning.
    let text = written.get_ref().as_str();
    let starts_with_reference = text.is_some_and(|text| text.starts_with("${"));
    if starts_with_reference && refers_to(written, name) {
        return;
    }

    let message = format!("`{key}` is overridden by {name}");
    let hint = format!("remove it from the file, or do not set {name}");
    let warning = sink.warning(Some(written.span()), message);
    warning.hint(hint);
    warning.overridden = Some(revision::hash_setting(key, written.get_ref()));
}

/// Each key whose default differs in the container image, and its default there.
const CONTAINER_DEFAULTS: [(&str, &str); 5] = [
    ("server.listen", "0.0.0.0:8080"),
    // This fits in the 30 seconds that orchestrators usually allow for a stop.
    ("server.shutdown_grace", "25s"),
    ("upstream.url", "http://127.0.0.1:9000"),
    // Health probes come from outside the container.
    ("admin.listen", "0.0.0.0:9180"),
    ("log.format", "json"),
];

/// The directory of a system service's configuration file. The service cannot write there.
const SYSTEM_DIR: &str = "/etc/oncegate";

/// Each key that names a file that oncegate writes, and its default for a configuration file in
/// [`SYSTEM_DIR`] and in the container image.
const STATE_DEFAULTS: [(&str, &str); 2] = [
    ("store.url", "file:/var/lib/oncegate/oncegate.db"),
    ("admin.token_file", SYSTEM_TOKEN_FILE),
];

pub(super) const SYSTEM_TOKEN_FILE: &str = "/var/lib/oncegate/oncegate.token";

fn resolve_dir(dir: &Path) -> PathBuf {
    // The working directory is written as an empty path, which `canonicalize` rejects.
    let non_empty = Path::new(".").join(dir);
    non_empty.canonicalize().unwrap_or_else(|_| dir.to_owned())
}

fn set_defaults(root: &mut DeTable<'_>, defaults: &[(&'static str, &'static str)]) {
    for &(key, default) in defaults {
        let Some(place) = place_of(root, key) else {
            continue;
        };

        let name = Spanned::new(NO_SPAN, place.name.into());
        let value = Spanned::new(NO_SPAN, DeValue::String(default.into()));
        place.section.entry(name).or_insert(value);
    }
}

#[cfg(test)]
mod tests;
