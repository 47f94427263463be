//! Applies a new configuration or certificate to a running [`App`].
//!
//! A reload that fails changes nothing. The listen addresses, and all of `[store]` but its
//! credentials, change only with a restart.

use std::{mem, sync::Arc, time::Duration};

use oncegate_core::routes::id_settings::IdSettings;

use super::{App, certificates, changes, error::ReloadError, log_diagnostics};
use crate::{
    admin::{ReloadRequest, api_types::Reloaded},
    config::{ConfigSource, Diagnostics, LoadedConfig, Settings, Severity, min_lease},
    jwt::Verifier,
    proxy::ConfigSnapshot,
    store::{Location, checks::id_settings::IdCheck, open::check_credentials},
    telemetry::{log::Log, otlp::Tracer},
    tls,
};

/// Limits how long a reload waits for a hung file system.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit covers validation too, so it grows by this much for each route in use.
const LOAD_TIME_PER_ROUTE: Duration = Duration::from_millis(1);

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
        let accept_change = request
            .as_ref()
            .is_some_and(|request| request.accept_config_change);
        let mut result = self.try_reload(source, log, id_check, accept_change).await;

        if let Err(ReloadError::Invalid(Diagnostics(diagnostics))) = &mut result {
            self.revision.remove_known_overrides(diagnostics);
            log_diagnostics(diagnostics);
        }
        if let Err(ReloadError::ConfigChanged(mismatch)) = &mut result {
            self.own_instance().name_peer(mismatch).await;
        }
        self.metrics.record_reload(result.is_ok());
        match &result {
            Ok(reloaded) => self.log_reloaded(source, reloaded),
            Err(error) => {
                let reason = error.log_details();
                tracing::error!(file = source.name(), "not reloaded: {reason}");
            }
        }

        // A signal cancels this future, so another task must wait for the store. Otherwise a reload
        // that has been applied could be answered as interrupted.
        let mut reply = result.map_err(|error| error.with_diagnostics());
        let status = self.status.clone();
        tokio::spawn(async move {
            if let Some(status) = status {
                let awaited = reply.as_mut().ok().filter(|_| request.is_some());
                status.after_reload(awaited).await;
            }
            if let Some(request) = request {
                // The send fails only if nothing waits for the reply any more.
                let _ = request.reply.send(reply);
            }
        });
    }

    async fn try_reload(
        &mut self,
        source: &ConfigSource,
        log: &Log,
        id_check: &mut IdCheck,
        accept_change: bool,
    ) -> Result<Reloaded, ReloadError> {
        let route_count = u32::try_from(self.settings.routes.routes.len()).unwrap_or(u32::MAX);
        let timeout = LOAD_TIMEOUT + LOAD_TIME_PER_ROUTE * route_count;
        let mut loaded = load_config(source.clone(), timeout).await?;
        self.revision.remove_known_overrides(&mut loaded.warnings);

        // In a container or in Kubernetes, `store.url` must be set explicitly.
        source
            .check_store_is_set(loaded.has_store_url)
            .map_err(|reason| ReloadError::Rejected(reason.to_owned()))?;

        let new = &loaded.settings;
        self.check_leases(new)?;
        log_diagnostics(&loaded.warnings);

        let verifier = self.load_signing_keys(new).await?;
        self.try_store_login(new).await?;

        // This can write to the store, so it comes after every other step that can fail.
        let id_warning = self.adopt_id_settings(new, id_check, accept_change).await?;

        // This neither fails nor awaits, so a reload is applied completely or not at all.
        let mut reloaded = self.apply_config(loaded, verifier, source, log);
        reloaded.warnings.extend(id_warning);
        Ok(reloaded)
    }

    /// Checks the leases in `new` against the `store.timeout` in use. The file was validated
    /// against its own `store.timeout`, but that value only takes effect after a restart.
    fn check_leases(&self, new: &Settings) -> Result<(), ReloadError> {
        let timeout = self.settings.store.timeout;
        for route in new.routes.enforcing() {
            if route.policy.lease < min_lease(timeout) {
                return Err(ReloadError::Rejected(format!(
                    "`lease` of route `{}` must be at least four times `store.timeout`, which \
                     stays {timeout:?} until a restart",
                    route.name
                )));
            }
        }
        Ok(())
    }

    /// Returns the JWT verifier for `new` once it has tried to load its keys, or `None` if `new`
    /// has no `[jwt]`. Fails if it gets no keys, because it would then reject every token.
    async fn load_signing_keys(
        &self,
        new: &Settings,
    ) -> Result<Option<Arc<Verifier>>, ReloadError> {
        let Some(jwt_settings) = new.jwt.clone() else {
            return Ok(None);
        };
        let verifier = match &self.verifier {
            None => Verifier::new(jwt_settings),
            Some(old) => old.reconfigure(jwt_settings),
        };

        if verifier.wait_for_keys().await {
            return Ok(Some(verifier));
        }

        // If the verifier in use has no keys either, the reload makes nothing worse.
        let is_already_without_keys = self
            .verifier
            .as_ref()
            .is_some_and(|old| old.readiness().is_err());
        if is_already_without_keys {
            return Ok(Some(verifier));
        }

        let reason = "cannot load signing keys from the new `jwt.jwks`";
        Err(ReloadError::Rejected(reason.to_owned()))
    }

    /// Logs in to the store if `new` changes its credentials. Open connections stay authenticated,
    /// so a wrong password would otherwise go unnoticed until a reconnect.
    async fn try_store_login(&self, new: &Settings) -> Result<(), ReloadError> {
        let Some(with_new_credentials) = self.settings.store.with_credentials_of(&new.store) else {
            return Ok(());
        };

        if let Err(error) = check_credentials(with_new_credentials).await {
            let reason = format!("cannot log in to the store with the new credentials: {error}");
            return Err(ReloadError::Rejected(reason));
        }

        tracing::info!("the store accepts the new credentials");
        Ok(())
    }

    /// Passes the ID settings of `new` to `id_check`, which keeps those of the running instance.
    ///
    /// ID settings come from the routes, `store.namespace` and `store.hash_key`. A reload applies
    /// only the routes, so `new` is checked twice: as it runs after the reload, and as it would
    /// start. Otherwise a reload could accept a file with which the next start fails.
    ///
    /// See [`IdCheck::reload`] for the result.
    async fn adopt_id_settings(
        &self,
        new: &Settings,
        id_check: &mut IdCheck,
        accept_change: bool,
    ) -> Result<Option<String>, ReloadError> {
        let in_use = &self.settings.store;

        // A start compares its ID settings with those in the store. Where it would find none to
        // conflict with, a change is allowed: the value in use is passed, so no change is seen.
        let (namespace, hash_key) = match in_use.location {
            // A memory store starts empty, so `namespace` and `hash_key` may change.
            Location::Memory => (&in_use.namespace, &in_use.hash_key),
            // The embedded store has one set of ID settings for all namespaces. Neither may change.
            Location::File(_) => (&new.store.namespace, &new.store.hash_key),
            // These stores have separate ID settings for each namespace, so `namespace` may change.
            Location::Postgres(_)
            | Location::Redis(_)
            | Location::Sentinel(_)
            | Location::Cluster(_) => (&in_use.namespace, &new.store.hash_key),
        };
        let has_changed = *namespace != in_use.namespace || hash_key.id() != in_use.hash_key.id();
        let after_restart = has_changed.then(|| IdSettings::new(&new.routes, namespace, hash_key));

        // Until a restart, the new routes run with the namespace and hash key in use.
        let after_reload = IdSettings::new(&new.routes, &in_use.namespace, &in_use.hash_key);

        id_check
            .reload(after_reload, after_restart, accept_change)
            .await
            .map_err(ReloadError::from)
    }

    /// Applies a configuration that has passed all checks, and describes what has changed.
    fn apply_config(
        &mut self,
        loaded: LoadedConfig,
        verifier: Option<Arc<Verifier>>,
        source: &ConfigSource,
        log: &Log,
    ) -> Reloaded {
        let old_settings = self.settings.clone();
        let old_revision = mem::replace(&mut self.revision, loaded.revision);
        let needs_restart = self.apply_settings(loaded.settings, verifier);
        log.reload(self.settings.log);

        if !needs_restart.is_empty() {
            let keys = needs_restart.join(", ");
            tracing::warn!(
                keys,
                "changes to these settings require a restart; keeping their previous values"
            );
        }

        let losses = self.settings.routes.lost_protection(&old_settings.routes);
        let losses: Vec<_> = losses.iter().map(changes::describe_loss).collect();
        for loss in &losses {
            tracing::warn!("{loss}");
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
            other_instances: Vec::new(),
            warnings: warnings.map(ToString::to_string).chain(losses).collect(),
        }
    }

    /// Applies `new` and its JWT `verifier`. Returns the names of the changed settings that were
    /// not applied, because they need a restart.
    pub(super) fn apply_settings(
        &mut self,
        mut new: Settings,
        verifier: Option<Arc<Verifier>>,
    ) -> Vec<&'static str> {
        self.verifier = verifier;

        // The credentials are the only part of `[store]` that a reload applies. They are copied
        // first, so that the comparison on the next line does not count them as needing a restart.
        self.settings.store.reload_credentials(&new.store);
        let needs_restart = revert_restart_only_changes(&self.settings, &mut new);

        // The pool and its open connections are kept if the upstream settings are unchanged.
        if new.upstream != self.settings.upstream {
            self.upstream = Arc::new(self.upstream.reconfigure(new.upstream.clone()));
            self.monitor = self.upstream.monitor();
        }
        // The old tracer exports its remaining spans and stops when its last request finishes.
        if new.telemetry != self.settings.telemetry {
            self.tracer = Tracer::start(&new.telemetry, &self.tracer);
        }

        self.settings = new;
        self.publish_settings();
        self.admin.apply_settings(&self.settings.admin);
        self.admin.configure(
            &self.settings.store,
            &self.settings.routes,
            self.verifier.clone(),
        );

        needs_restart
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

    /// Uses the certificate in `tls_server` for new connections.
    pub(super) fn replace_certificate(&mut self, tls_server: tls::server::Server) {
        let not_after = tls_server.validity().map(|validity| validity.not_after);

        self.settings.proxy.tls = Some(tls_server);
        self.publish_settings();
        tracing::info!(not_after, "listener certificate reloaded");
    }
}

/// Loads and validates the configuration on the blocking thread pool.
async fn load_config(source: ConfigSource, timeout: Duration) -> Result<LoadedConfig, ReloadError> {
    let task = tokio::task::spawn_blocking(move || -> Result<LoadedConfig, Diagnostics> {
        let mut loaded = source.load()?;
        loaded.settings.admin.load_token_file();
        Ok(loaded)
    });

    let timed_out = format!(
        "loading the configuration took over {timeout:.0?}; a file system may be hung, or the \
         machine too busy for a file of this size"
    );
    tokio::time::timeout(timeout, task)
        .await
        .map_err(|_| ReloadError::Rejected(timed_out))?
        .map_err(|_| ReloadError::Rejected("the task reading the file failed".to_owned()))?
        .map_err(ReloadError::Invalid)
}

/// Resets the settings in `new` that need a restart to their values `in_use`. Returns the names of
/// those that differed.
fn revert_restart_only_changes(in_use: &Settings, new: &mut Settings) -> Vec<&'static str> {
    let changed_names = in_use.needs_restart(new);

    new.proxy.listen = in_use.proxy.listen.clone();
    new.admin.listen = in_use.admin.listen.clone();

    new.store = in_use.store.clone();
    // The proxy and the routes have copies of some of the store's settings.
    new.proxy.namespace.clone_from(&in_use.proxy.namespace);
    new.proxy.store_timeout = in_use.proxy.store_timeout;
    let table = &mut new.routes;
    for route in table.routes.iter_mut().chain([&mut table.defaults]) {
        Arc::make_mut(route).policy.store_may_evict = in_use.store.allow_eviction;
    }

    changed_names
}
