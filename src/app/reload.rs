//! Applies a new configuration or certificate to a running [`App`].

use super::*;

impl App {
    /// Reloads `source`, and reports the result in the log and metrics and to the `request`, if
    /// there is one. The new file is fully validated before any setting is applied.
    pub(super) async fn reload(
        &mut self,
        source: &ConfigSource,
        log: &Log,
        id_check: &mut IdCheck,
        request: Option<ReloadRequest>,
    ) {
        let file = source.name();
        let result = self.try_reload(source, log, id_check).await;
        self.metrics.record_reload(result.is_ok());
        match &result {
            Ok(Reloaded {
                file_changed,
                changes,
                ..
            }) => {
                if !file_changed && source.file.is_some() {
                    tracing::info!(
                        file,
                        "the file is unchanged; secrets and certificates were read again"
                    );
                }
                let (routes, changes) = (self.settings.routes.routes.len(), changes.join("; "));
                tracing::info!(file, routes, file_changed, changes, "reloaded");
            }
            Err(reason) => tracing::error!(file, "not reloaded: {reason}"),
        }
        if let Some(request) = request {
            let _ = request.send(result.map_err(|error| error.with_diagnostics()));
        }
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
        // The file was validated against its own `store.timeout`, but that value only takes effect
        // after a restart.
        let timeout = self.settings.store.timeout;
        if let Some(route) = loaded
            .settings
            .routes
            .enforcing()
            .find(|route| route.policy.lease < min_lease(timeout))
        {
            return Err(ReloadError::Refused(format!(
                "`lease` of route `{}` must be at least four times `store.timeout`, which stays \
                 {timeout:?} until a restart",
                route.name
            )));
        }
        log_diagnostics(&loaded.warnings);
        let verifier = self.verifier_for(&loaded.settings).await?;
        // A reload applies only the credentials of the new `[store]`. Open connections stay
        // authenticated, so a wrong password would go unnoticed until a reconnect.
        let store = &self.settings.store;
        if let Some(changed) = store.with_credentials_of(&loaded.settings.store) {
            let rejected =
                |error| format!("cannot log in to the store with the new credentials: {error}");
            check_credentials(changed)
                .await
                .map_err(rejected)
                .map_err(ReloadError::Refused)?;
            tracing::info!("the store accepts the new credentials");
        }
        // The rest of `[store]` applies only after a restart, but refuse now what that restart
        // would refuse.
        let after_restart = id_settings_after_restart(store, &loaded.settings);
        let id_settings =
            IdSettings::new(&loaded.settings.routes, &store.namespace, &store.hash_key);
        id_check
            .reload(id_settings, &after_restart)
            .await
            .map_err(ReloadError::Refused)?;
        // Nothing below fails or awaits, so the reload is applied completely or not at all.
        self.verifier = verifier;
        let (old_settings, old_revision) = (
            self.settings.clone(),
            std::mem::replace(&mut self.revision, loaded.revision),
        );
        let needs_restart = self.apply_settings(loaded.settings);
        log.reload(self.settings.log);
        if !needs_restart.is_empty() {
            let keys = needs_restart.join(", ");
            tracing::warn!(
                keys,
                "changes to these settings require a restart; keeping their previous values"
            );
        }
        let warnings = loaded
            .warnings
            .iter()
            .filter(|diagnostic| diagnostic.severity == Severity::Warning);
        Ok(Reloaded {
            file: source.file.is_some().then(|| source.name()),
            file_changed: !self.revision.has_same_file(&old_revision),
            changes: changes::describe(
                &old_settings,
                &self.settings,
                old_revision.changed_keys(&self.revision),
            ),
            needs_restart: needs_restart.into_iter().map(str::to_owned).collect(),
            warnings: warnings.map(ToString::to_string).collect(),
        })
    }

    /// Builds the JWT verifier for `new`, if it has one, and waits for its keys. Fails if they
    /// cannot be loaded, because a verifier without keys would reject every token.
    async fn verifier_for(&self, new: &Settings) -> Result<Option<Arc<Verifier>>, ReloadError> {
        let Some(new) = new.jwt.clone() else {
            return Ok(None);
        };
        let verifier = match &self.verifier {
            None => Verifier::new(new),
            Some(old) => old.reconfigure(new),
        };
        let has_keys = verifier.wait_for_keys().await;
        // If the old verifier has no keys either, the reload cannot make things worse.
        let old_has_no_keys = || {
            self.verifier
                .as_ref()
                .is_some_and(|old| old.readiness().is_err())
        };
        let no_keys =
            || ReloadError::Refused("cannot load signing keys from the new `jwt.jwks`".to_owned());
        if has_keys || old_has_no_keys() {
            Ok(Some(verifier))
        } else {
            Err(no_keys())
        }
    }

    /// Applies `new`, except for settings that require a restart. Returns the names of the changed
    /// settings that were not applied.
    pub(super) fn apply_settings(&mut self, mut new: Settings) -> Vec<&'static str> {
        self.settings.store.reload_credentials(&new.store);
        let needs_restart = self.settings.needs_restart(&new);
        // Keep the other `[store]` settings, including those copied into `proxy`. A new namespace
        // would change the IDs of existing records.
        new.store = self.settings.store.clone();
        new.proxy
            .namespace
            .clone_from(&self.settings.proxy.namespace);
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
        let until = tls_server.validity().map(|validity| validity.not_after);
        self.settings.proxy.tls = Some(tls_server);
        self.publish_settings();
        tracing::info!(not_after = until, "listener certificate reloaded");
    }

    /// Makes the proxy use the current settings for new connections and requests.
    fn publish_settings(&self) {
        let (proxy, routes) = (self.settings.proxy.clone(), self.settings.routes.clone());
        let (upstream, verifier, tracer) = (
            Arc::clone(&self.upstream),
            self.verifier.clone(),
            self.tracer.clone(),
        );
        self.server.reload(ConfigSnapshot::new(
            proxy,
            routes,
            upstream,
            verifier,
            tracer,
            &self.metrics,
        ));
        certificates::publish_expiry(&self.settings, &self.metrics);
    }
}

/// Limits how long a reload waits for a hung file system.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Loads the configuration on the blocking thread pool, and logs the diagnostics of an invalid
/// file.
async fn load_config(source: ConfigSource) -> Result<LoadedConfig, ReloadError> {
    let task = tokio::task::spawn_blocking(move || {
        let mut loaded = source.load()?;
        loaded.settings.admin.load_token_file();
        Ok(loaded)
    });
    match tokio::time::timeout(LOAD_TIMEOUT, task).await {
        Ok(Ok(loaded)) => loaded
            .inspect_err(|errors: &Diagnostics| log_diagnostics(&errors.0))
            .map_err(ReloadError::Invalid),
        Ok(Err(_)) => Err(ReloadError::Refused(
            "the task reading the file failed".to_owned(),
        )),
        Err(_) => Err(ReloadError::Refused(
            "reading the file timed out".to_owned(),
        )),
    }
}

/// Returns the ID settings that a restart with `new` would compare with those in the `current`
/// store.
fn id_settings_after_restart(current: &store::Settings, new: &Settings) -> IdSettings {
    // On a server, another namespace is a separate store. A memory store starts empty, so nothing
    // can differ from it.
    let namespace = if matches!(current.location, Location::File(_)) {
        &new.store.namespace
    } else {
        &current.namespace
    };
    let hash_key = if current.location == Location::Memory {
        &current.hash_key
    } else {
        &new.store.hash_key
    };
    IdSettings::new(&new.routes, namespace, hash_key)
}
