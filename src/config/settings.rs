//! The result of loading a configuration.

use super::diagnostic::Diagnostic;
use crate::{
    admin,
    idempotency::{NamingDigest, NamingKey},
    jwt, proxy,
    routes::RouteTable,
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
    /// Returns a hash of the settings that affect record IDs, one for each key that record IDs may be derived with.
    /// Instances that share a store compare them to detect incompatible configurations.
    #[must_use]
    pub fn naming_digests(&self) -> Vec<NamingDigest> {
        let digest = |key: NamingKey| {
            let id = key.id();
            self.routes.naming_digest(&self.store.namespace, id.as_ref().map(|id| id.0.as_slice()))
        };
        self.store.keys.naming_keys().into_iter().map(digest).collect()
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
