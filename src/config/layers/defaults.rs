//! The defaults that depend on how oncegate is run: in the container image, as a system service, or
//! as in the quick start. They replace the built-in defaults, and every other *layer*, such as the
//! file or a flag, overrides them.

use std::path::{Path, PathBuf};

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{ConfigSource, DEFAULTS_VARIABLE, place_of};
use crate::config::value::NO_SPAN;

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

/// The default of `admin.token_file` in [`STATE_DEFAULTS`].
pub(in crate::config) const SYSTEM_TOKEN_FILE: &str = "/var/lib/oncegate/oncegate.token";

/// The default that differs in the quick start, which is a run with `--upstream` and without a
/// file. It makes all requests without credentials count as one caller.
const QUICK_START_DEFAULTS: [(&str, &str); 1] = [("defaults.anonymous", "share")];

impl ConfigSource {
    /// Adds the defaults that depend on how oncegate is run. Deserialization applies all others.
    pub(super) fn merge_defaults(&self, root: &mut DeTable<'_>) {
        let is_container = self.variable(DEFAULTS_VARIABLE) == Some("container");

        if is_container {
            set_defaults(root, &CONTAINER_DEFAULTS);
        }
        if is_container || self.is_system_file() {
            set_defaults(root, &STATE_DEFAULTS);
        }
        if self.is_quick_start() {
            set_defaults(root, &QUICK_START_DEFAULTS);
        }
    }

    /// Returns whether the file is in [`SYSTEM_DIR`], however its path is written.
    fn is_system_file(&self) -> bool {
        // Only the directory is resolved: the file may be a link, as in a Kubernetes ConfigMap.
        self.file.is_some() && resolve_dir(self.base_dir()) == resolve_dir(Path::new(SYSTEM_DIR))
    }
}

/// Returns the canonical path of `dir`, or `dir` itself if it cannot be resolved.
fn resolve_dir(dir: &Path) -> PathBuf {
    // The working directory is written as an empty path, which `canonicalize` refuses.
    let non_empty = Path::new(".").join(dir);
    non_empty.canonicalize().unwrap_or_else(|_| dir.to_owned())
}

/// Gives each key in `defaults` its value, unless a layer has set it.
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
