//! The result of loading a configuration.

use super::diagnostic::Diagnostic;
use crate::{
    admin, jwt, proxy,
    routes::{RouteTable, id_settings::IdSettings},
    store,
    telemetry::{log, otlp},
    upstream,
};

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
    #[must_use]
    pub fn id_settings(&self) -> IdSettings {
        IdSettings::new(&self.routes, &self.store.namespace, &self.store.hash_key)
    }

    /// Returns the configuration keys that differ in `new` and cannot be applied by a reload.
    #[must_use]
    pub fn needs_restart(&self, new: &Self) -> Vec<&'static str> {
        let mut changed = Vec::new();
        if self.proxy.listen != new.proxy.listen {
            changed.push("server.listen");
        }
        if self.admin.listen != new.admin.listen {
            changed.push("admin.listen");
        }
        if self.store != new.store {
            changed.push("[store]");
        }
        changed
    }
}

/// A valid configuration and its warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The validated settings.
    pub settings: Settings,
    /// Warnings and notes, in file order.
    pub warnings: Vec<Diagnostic>,
}
