//! Combines the layers of the configuration. A flag overrides a variable, which overrides the file,
//! which overrides the defaults.
//!
//! The layers are merged into the file's TOML tree, so that later steps treat all values alike.
//! Diagnostics need source text, so each flag and variable is also appended to the file's text as
//! one line.
//!
//! A *key* is the name of a setting, such as `store.url`. A *span* is the byte range at which a
//! value is written in that text. A default is written nowhere, so it has `NO_SPAN`.

mod defaults;
mod overrides;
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

pub(super) use self::defaults::SYSTEM_TOKEN_FILE;
use super::{
    diagnostic::redact::redact,
    report::Report,
    value::{NO_SPAN, Span},
};

/// The variable that names the configuration file.
pub(crate) const FILE_VARIABLE: &str = "ONCEGATE_CONFIG";

/// The variable that selects the defaults of the container image, which sets it to `container`.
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

    /// Returns the name to show in messages.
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

    /// Returns whether oncegate runs as in the quick start: with `--upstream` and without a file.
    ///
    /// Only then does `anonymous` default to `"share"`. That is unsafe for an API with users: all
    /// requests without credentials count as one caller, and so can get each other's responses.
    pub(crate) fn is_quick_start(&self) -> bool {
        self.file.is_none() && self.flags.upstream.is_some()
    }

    /// Checks that an instance may run, given whether any layer sets `store.url`.
    ///
    /// # Errors
    /// Returns a message with a hint if a container would use the default store.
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
    pub(super) fn merge(&self, root: &mut DeTable<'_>, report: &mut Report) {
        // The first two steps append variables to the text that diagnostics quote. They precede
        // `merge_flags`, so that the variables form one part of that text, and the flags another.
        self.merge_variables(root, report);
        self.check_defaults_variable(report);
        self.merge_flags(root, report);
        self.merge_defaults(root);
    }

    fn check_defaults_variable(&self, report: &mut Report) {
        if let Some(value) = self.variable(DEFAULTS_VARIABLE)
            && value != "container"
        {
            let span = append_variable(DEFAULTS_VARIABLE, report);
            let message = format!("{DEFAULTS_VARIABLE} must be `container` or empty");
            report.error(Some(span), message);
        }
    }
}

/// Where a key belongs in the tree.
struct Place<'r, 'i> {
    section: &'r mut DeTable<'i>,
    /// The name of the key within `section`.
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
fn append_variable(name: &str, report: &mut Report) -> Span {
    Arc::make_mut(&mut report.source).append("environment", name)
}

/// Adds a flag to the text that diagnostics quote, and returns the span of its value.
fn append_flag(name: &str, value: &str, report: &mut Report) -> Span {
    // The value must stay on one line, so that it is masked and quoted as a whole.
    let value = value.replace('\n', "␊");
    let line = redact(&format!("{name} {value}"));
    let line_span = Arc::make_mut(&mut report.source).append("command line", &line);

    let value_start = line_span.start + name.len() + " ".len();
    value_start..line_span.end
}

#[cfg(test)]
mod tests;
