//! Applies a new configuration or certificate to a running [`App`].
//!
//! A reload first runs every check that can fail, and only then changes the settings. The listen
//! addresses and `[store]`, apart from its credentials, keep their values until a restart.

use std::{mem, sync::Arc, time::Duration};

use oncegate_core::routes::id_settings::IdSettings;

use super::{App, certificates, changes, error::ReloadError, log_diagnostics};
use crate::{
    admin::{ReloadRequest, api_types::Reloaded},
    config::{ConfigSource, Diagnostics, LoadedConfig, Settings, Severity, min_lease},
    jwt::Verifier,
    proxy::ConfigSnapshot,
    store::{self, Location, checks::id_settings::IdCheck, open::check_credentials},
    telemetry::{log::Log, otlp::Tracer},
    tls,
    upstream::Upstream,
};

/// Limits how long a reload waits for a hung file system.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

impl App {
    /// Reloads `source`, and reports the result in the log and metrics and to the `request`, if
    /// there is one.
    pub(super) async fn reload(
        &mut self,
        source: &ConfigSource,
        log: &Log,
        id_check: &mut IdCheck,
        request: Option<ReloadRequest>,
    ) {
        let result = self.try_reload(source, log, id_check).await;

        self.metrics.record_reload(result.is_ok());
        match &result {
            Ok(reloaded) => self.log_reloaded(source, reloaded),
            Err(reason) => tracing::error!(file = source.name(), "not reloaded: {reason}"),
        }

        if let Some(request) = request {
            let reply = result.map_err(|error| error.with_diagnostics());
            // The send fails only if nothing waits for the reply any more.
            let _ = request.send(reply);
        }
    }

    fn log_reloaded(&self, source: &ConfigSource, reloaded: &Reloaded) {
        let file = source.name();
        let file_changed = reloaded.file_changed;
        if !file_changed && source.file.is_some() {
            tracing::info!(
                file,
                "the file is unchanged; secrets and certificates were read again"
            );
        }

        let routes = self.settings.routes.routes.len();
        let changes = reloaded.changes.join("; ");
        tracing::info!(file, routes, file_changed, changes, "reloaded");
    }

    /// Loads and applies `source`. On error, the running configuration is unchanged.
    async fn try_reload(
        &mut self,
        source: &ConfigSource,
        log: &Log,
        id_check: &mut IdCheck,
    ) -> Result<Reloaded, ReloadError> {
        let loaded = load_config(source.clone()).await?;
        source
            .check_store_is_set(loaded.has_store_url)
            .map_err(ReloadError::NoStore)?;
        self.check_leases(&loaded.settings)?;
        log_diagnostics(&loaded.warnings);

        let verifier = self.verifier_for(&loaded.settings).await?;
        self.check_store_credentials(&loaded.settings).await?;
        self.adopt_id_settings(&loaded.settings, id_check).await?;

        // Nothing below fails or awaits, so the reload is applied completely or not at all.
        self.verifier = verifier;
        Ok(self.apply_config(loaded, source, log))
    }

    /// Checks the leases in `new` against the `store.timeout` in use. The file was validated
    /// against its own `store.timeout`, but that value only takes effect after a restart.
    fn check_leases(&self, new: &Settings) -> Result<(), ReloadError> {
        let timeout = self.settings.store.timeout;
        for route in new.routes.enforcing() {
            if route.policy.lease < min_lease(timeout) {
                return Err(ReloadError::Refused(format!(
                    "`lease` of route `{}` must be at least four times `store.timeout`, which \
                     stays {timeout:?} until a restart",
                    route.name
                )));
            }
        }
        Ok(())
    }

    /// Builds the JWT verifier for `new`, if it has one, and waits for its keys. Fails if they
    /// cannot be loaded, because a verifier without keys would reject every token.
    async fn verifier_for(&self, new: &Settings) -> Result<Option<Arc<Verifier>>, ReloadError> {
        let Some(jwt_settings) = new.jwt.clone() else {
            return Ok(None);
        };
        let verifier = match &self.verifier {
            None => Verifier::new(jwt_settings),
            Some(old) => old.reconfigure(jwt_settings),
        };

        let has_keys = verifier.wait_for_keys().await;
        if has_keys {
            return Ok(Some(verifier));
        }

        // If the old verifier has no keys either, the reload cannot make things worse.
        if let Some(old) = &self.verifier
            && old.readiness().is_err()
        {
            return Ok(Some(verifier));
        }

        let reason = "cannot load signing keys from the new `jwt.jwks`";
        Err(ReloadError::Refused(reason.to_owned()))
    }

    /// Logs in to the store if `new` changes its credentials. Open connections stay authenticated,
    /// so a wrong password would otherwise go unnoticed until a reconnect.
    async fn check_store_credentials(&self, new: &Settings) -> Result<(), ReloadError> {
        // `changed` is the store settings in use, with the new credentials.
        let Some(changed) = self.settings.store.with_credentials_of(&new.store) else {
            return Ok(());
        };

        if let Err(error) = check_credentials(changed).await {
            let reason = format!("cannot log in to the store with the new credentials: {error}");
            return Err(ReloadError::Refused(reason));
        }

        tracing::info!("the store accepts the new credentials");
        Ok(())
    }

    /// Makes `id_check` use the ID settings of `new`. Fails if they would change record IDs, or if
    /// that cannot be ruled out.
    async fn adopt_id_settings(
        &self,
        new: &Settings,
        id_check: &mut IdCheck,
    ) -> Result<(), ReloadError> {
        let store = &self.settings.store;

        // The namespace and the hash key are ID settings, but they are in `[store]`, so a new value
        // applies only after a restart. There are therefore two sets of ID settings: those that
        // apply after this reload, and those that the next restart would use. Both are checked, so
        // that the reload already refuses a file that the restart would refuse.
        let after_restart = id_settings_after_restart(store, new);
        let after_reload = IdSettings::new(&new.routes, &store.namespace, &store.hash_key);

        id_check
            .reload(after_reload, &after_restart)
            .await
            .map_err(ReloadError::Refused)
    }

    /// Applies a configuration that has passed all checks, and describes what has changed.
    fn apply_config(&mut self, loaded: LoadedConfig, source: &ConfigSource, log: &Log) -> Reloaded {
        let old_settings = self.settings.clone();
        let old_revision = mem::replace(&mut self.revision, loaded.revision);
        let needs_restart = self.apply_settings(loaded.settings);
        log.reload(self.settings.log);

        if !needs_restart.is_empty() {
            let keys = needs_restart.join(", ");
            tracing::warn!(
                keys,
                "changes to these settings require a restart; keeping their previous values"
            );
        }

        let changed_keys = old_revision.changed_keys(&self.revision);
        let warnings = loaded
            .warnings
            .iter()
            .filter(|diagnostic| diagnostic.severity == Severity::Warning);
        Reloaded {
            file: source.file.is_some().then(|| source.name()),
            file_changed: !self.revision.has_same_file(&old_revision),
            changes: changes::describe(&old_settings, &self.settings, changed_keys),
            needs_restart: needs_restart.into_iter().map(str::to_owned).collect(),
            warnings: warnings.map(ToString::to_string).collect(),
        }
    }

    /// Applies `new`, except for settings that require a restart. Returns the names of the changed
    /// settings that were not applied.
    pub(super) fn apply_settings(&mut self, mut new: Settings) -> Vec<&'static str> {
        // New connections to the store use the new credentials. They are applied first, so that
        // they do not count as a change to `[store]` that needs a restart.
        self.settings.store.reload_credentials(&new.store);
        let needs_restart = self.settings.needs_restart(&new);
        keep_restart_only_settings(&self.settings, &mut new);

        // The pool and its open connections are kept if the upstream settings are unchanged.
        if new.upstream != self.settings.upstream {
            self.upstream = Arc::new(Upstream::new(new.upstream.clone()));
        }
        // The old tracer exports its remaining spans and stops when its last request finishes.
        if new.telemetry != self.settings.telemetry {
            self.tracer = Tracer::start(&new.telemetry, &self.tracer);
        }

        self.settings = new;
        self.publish_settings();
        self.admin.set_token(&self.settings.admin);
        self.admin.configure(
            &self.settings.store,
            &self.settings.routes,
            self.verifier.clone(),
        );

        needs_restart
    }

    /// Uses the certificate in `tls_server` for new connections.
    pub(super) fn replace_certificate(&mut self, tls_server: tls::server::Server) {
        let not_after = tls_server.validity().map(|validity| validity.not_after);

        self.settings.proxy.tls = Some(tls_server);
        self.publish_settings();
        tracing::info!(not_after, "listener certificate reloaded");
    }

    /// Makes the proxy use the current settings for new connections and requests.
    fn publish_settings(&self) {
        let snapshot = ConfigSnapshot::new(
            self.settings.proxy.clone(),
            self.settings.routes.clone(),
            Arc::clone(&self.upstream),
            self.verifier.clone(),
            self.tracer.clone(),
            &self.metrics,
        );
        self.server.reload(snapshot);

        certificates::publish_expiry(&self.settings, &self.metrics);
    }
}

/// Loads the configuration on the blocking thread pool, and logs the diagnostics of an invalid
/// file.
async fn load_config(source: ConfigSource) -> Result<LoadedConfig, ReloadError> {
    let task = tokio::task::spawn_blocking(move || -> Result<LoadedConfig, Diagnostics> {
        let mut loaded = source.load()?;
        loaded.settings.admin.load_token_file();
        Ok(loaded)
    });

    let Ok(joined) = tokio::time::timeout(LOAD_TIMEOUT, task).await else {
        return Err(ReloadError::Refused(
            "reading the file timed out".to_owned(),
        ));
    };
    let Ok(result) = joined else {
        return Err(ReloadError::Refused(
            "the task reading the file failed".to_owned(),
        ));
    };

    if let Err(Diagnostics(errors)) = &result {
        log_diagnostics(errors);
    }
    result.map_err(ReloadError::Invalid)
}

/// Overwrites the settings in `new` that only a restart may change with their `current` values.
fn keep_restart_only_settings(current: &Settings, new: &mut Settings) {
    // A new namespace would change the IDs of existing records. `proxy` has its own copies of two
    // settings from `[store]`.
    new.store = current.store.clone();
    new.proxy.namespace.clone_from(&current.proxy.namespace);
    new.proxy.store_timeout = current.proxy.store_timeout;

    new.proxy.listen = current.proxy.listen.clone();
    new.admin.listen = current.admin.listen.clone();
}

/// Returns the ID settings that a restart with `new` would compare with those in the `current`
/// store.
fn id_settings_after_restart(current: &store::Settings, new: &Settings) -> IdSettings {
    match current.location {
        // A memory store starts empty, so nothing can differ from it.
        Location::Memory => IdSettings::new(&new.routes, &current.namespace, &current.hash_key),
        // In the embedded store, a new namespace and a new hash key both count as changes.
        Location::File(_) => {
            IdSettings::new(&new.routes, &new.store.namespace, &new.store.hash_key)
        }
        // On a server, each namespace is a separate store with its own ID settings. A new namespace
        // is thus never compared with the current one, and does not count as a change.
        Location::Postgres(_)
        | Location::Redis(_)
        | Location::Sentinel(_)
        | Location::Cluster(_) => {
            IdSettings::new(&new.routes, &current.namespace, &new.store.hash_key)
        }
    }
}
