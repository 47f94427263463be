//! Reloads the configuration on SIGHUP. The new file is fully validated before any setting is applied.

use std::{sync::Arc, time::Duration};

use super::{App, ConfigSource};
use crate::{
    config::{Diagnostics, LoadedConfig, Settings, min_lease},
    jwt::Verifier,
    routes::id_settings::IdSettings,
    store::{id_settings::IdCheck, open::check_credentials},
    telemetry::{log::Log, otlp::Tracer},
    upstream::Upstream,
};

impl App {
    /// Reloads `source` and reports the result in the log and metrics.
    pub(super) async fn reload(&mut self, source: &ConfigSource, log: &Log, id_check: &mut IdCheck) {
        let ConfigSource::File(path) = source else {
            tracing::warn!("nothing to reload: oncegate was started without a configuration file");
            return;
        };
        let file = path.display().to_string();
        let result = self.try_reload(source, log, id_check).await;
        self.metrics.record_reload(result.is_ok());
        match result {
            Ok(()) => tracing::info!(file, routes = self.settings.routes.routes.len(), "reloaded"),
            Err(reason) => tracing::error!(file, "not reloaded: {reason}"),
        }
    }

    /// Loads and applies `source`. On error, the running configuration is unchanged.
    async fn try_reload(&mut self, source: &ConfigSource, log: &Log, id_check: &mut IdCheck) -> Result<(), String> {
        let unchanged = |reason: &str| format!("{reason}; keeping the previous configuration");
        let loaded = load_config(source.clone()).await.map_err(unchanged)?.map_err(|diagnostics| {
            super::log_diagnostics(&diagnostics.0);
            unchanged("the file is not valid")
        })?;
        self.validate_leases(&loaded.settings)?;
        super::log_diagnostics(&loaded.warnings);
        let jwks_error = |()| unchanged("cannot load signing keys from the new `jwt.jwks`");
        let verifier = self.renew_verifier(&loaded.settings).await.map_err(jwks_error)?;
        // A reload applies only the credentials of the new `[store]`. Open connections stay authenticated, so a wrong
        // password would go unnoticed until a reconnect.
        let store = &self.settings.store;
        if let Some(changed) = store.with_credentials_of(&loaded.settings.store) {
            let rejected = |error| unchanged(&format!("cannot log in to the store with the new credentials: {error}"));
            Box::pin(check_credentials(changed)).await.map_err(rejected)?;
            tracing::info!("the store accepts the new credentials");
        }
        let id_settings = IdSettings::new(&loaded.settings.routes, &store.namespace, &store.hash_key);
        id_check.reload(id_settings).await.map_err(|reason| unchanged(&reason))?;
        self.verifier = verifier;
        let needs_restart = self.apply_settings(loaded.settings);
        log.reload(self.settings.log);
        if !needs_restart.is_empty() {
            let keys = needs_restart.join(", ");
            tracing::warn!(keys, "changes to these settings require a restart; keeping their previous values");
        }
        Ok(())
    }

    /// Checks that each route's new `lease` is long enough for the `store.timeout` currently in use. The file was
    /// validated against its own `store.timeout`, but that value only takes effect after a restart.
    fn validate_leases(&self, new: &Settings) -> Result<(), String> {
        let timeout = self.settings.store.timeout;
        match new.routes.enforcing().find(|route| route.policy.lease < min_lease(timeout)) {
            Some(route) => Err(format!(
                "`lease` of route `{}` must be at least four times `store.timeout`, which stays {timeout:?} until a \
                 restart; keeping the previous configuration",
                route.name
            )),
            None => Ok(()),
        }
    }

    /// Builds the JWT verifier for `new` and waits for its keys. A verifier without keys would reject every token.
    async fn renew_verifier(&self, new: &Settings) -> Result<Option<Arc<Verifier>>, ()> {
        let Some(new) = new.jwt.clone() else { return Ok(None) };
        let verifier = match &self.verifier {
            None => Verifier::new(new),
            Some(old) => old.reconfigure(new),
        };
        // If the old verifier has no keys either, the reload cannot make things worse.
        let has_no_keys = |old: &Arc<Verifier>| old.readiness().is_err();
        if verifier.wait_for_keys().await || self.verifier.as_ref().is_some_and(has_no_keys) {
            Ok(Some(verifier))
        } else {
            Err(())
        }
    }

    /// Applies `new`, except for settings that require a restart. Returns the names of the changed settings that were
    /// not applied.
    pub(super) fn apply_settings(&mut self, mut new: Settings) -> Vec<&'static str> {
        self.settings.store.reload_credentials(&new.store);
        let needs_restart = self.settings.needs_restart(&new);
        // Keep the other `[store]` settings, including those copied into `proxy`. A new namespace would change the
        // IDs of existing records.
        new.store = self.settings.store.clone();
        new.proxy.namespace.clone_from(&self.settings.proxy.namespace);
        new.proxy.store_timeout = self.settings.proxy.store_timeout;
        new.proxy.listen = self.settings.proxy.listen.clone();
        new.admin.listen = self.settings.admin.listen.clone();

        // Keep the pool and its open connections if the upstream settings are unchanged.
        if new.upstream != self.settings.upstream {
            self.upstream = Arc::new(Upstream::new(new.upstream.clone()));
        }
        // The old tracer exports its remaining spans and stops when its last request finishes.
        if new.telemetry != self.settings.telemetry {
            self.tracer = Tracer::start(&new.telemetry, &self.tracer);
        }
        self.settings = new;
        self.publish_settings();
        self.admin.reload(&self.settings.admin);
        self.admin.configure_readiness(&self.settings.routes, self.verifier.clone());
        needs_restart
    }
}

/// Limits how long a reload waits for a hung file system.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Loads the configuration on the blocking thread pool.
async fn load_config(source: ConfigSource) -> Result<Result<LoadedConfig, Diagnostics>, &'static str> {
    let task = tokio::task::spawn_blocking(move || {
        let mut loaded = source.load()?;
        loaded.settings.admin.load_token_file();
        Ok(loaded)
    });
    match tokio::time::timeout(LOAD_TIMEOUT, task).await {
        Ok(Ok(loaded)) => Ok(loaded),
        Ok(Err(_)) => Err("the task reading the file failed"),
        Err(_) => Err("reading the file timed out"),
    }
}
