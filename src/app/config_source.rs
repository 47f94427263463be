//! Loads the configuration from a file or from the flags of `oncegate run`.

use std::path::PathBuf;

use crate::config::{self, Diagnostics, LoadedConfig};

/// The origin of the configuration. Only a file can be reloaded.
#[derive(Clone, Debug)]
pub enum ConfigSource {
    /// A configuration file.
    File(PathBuf),
    /// Command-line flags, as in `oncegate run --upstream …`.
    Flags(ConfigFlags),
}

/// The `oncegate run` flags that replace a configuration file. `None` selects the default.
#[derive(Clone, Debug, Default)]
pub struct ConfigFlags {
    /// `upstream.url`
    pub upstream: String,
    /// `server.listen`
    pub listen: Option<String>,
    /// `admin.listen`
    pub admin: Option<String>,
    /// `store.url`
    pub store: Option<String>,
    /// `server.trusted_proxies`, separated by commas.
    pub trusted_proxies: Option<String>,
    /// Routes that require a key, each written as `POST /path`.
    pub require: Vec<String>,
}

impl ConfigSource {
    /// Loads and validates the configuration without binding ports or opening the store.
    ///
    /// # Errors
    /// Returns all diagnostics if the configuration is invalid.
    pub fn load(&self) -> Result<LoadedConfig, Diagnostics> {
        let env = |name: &str| std::env::var(name).ok();
        match self {
            Self::File(path) => config::load(path, &env),
            Self::Flags(flags) => config::from_flags(
                &flags.upstream,
                flags.listen.as_deref(),
                flags.admin.as_deref(),
                flags.store.as_deref(),
                flags.trusted_proxies.as_deref(),
                &flags.require,
                &env,
            ),
        }
    }
}
