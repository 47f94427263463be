//! Reloads the configuration on SIGHUP. The new file is fully validated before any setting is applied.
//!
//! Also reloads the listener's TLS certificate when its files change, and reports certificate expiry times.

use std::{sync::Arc, time::Duration};

use tokio::time::{Interval, MissedTickBehavior, interval};

use super::{App, ConfigSource};
use crate::{
    config::{Diagnostics, LoadedConfig, Settings, min_lease},
    jwt::Verifier,
    routes::id_settings::IdSettings,
    store::{id_settings::IdCheck, open::check_credentials},
    telemetry::{log::Log, metrics::CertificateRole, otlp::Tracer},
    tls::{
        Client, Validity,
        server::{ReloadError, Server},
    },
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
            check_credentials(changed).await.map_err(rejected)?;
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

    /// Uses the certificate in `server` for new connections.
    pub(super) fn replace_certificate(&mut self, server: Server) {
        let until = server.validity().map(|validity| validity.not_after);
        self.settings.proxy.tls = Some(server);
        self.publish_settings();
        tracing::info!(not_after = until, "listener certificate reloaded");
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

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polls the files named in `server.tls`.
///
/// The file contents are polled. Unlike file system events, polling detects in-place writes, renames and the symlink
/// swaps that Kubernetes uses.
#[derive(Debug)]
pub(super) struct CertificateWatcher {
    ticks: Interval,
    /// The error from the previous poll, and whether it has been logged.
    last_error: Option<(ReloadError, bool)>,
}

impl CertificateWatcher {
    pub(super) fn new() -> Self {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { ticks, last_error: None }
    }

    /// Waits until the files differ from `current` and are valid, then returns the new TLS configuration. Cancel-safe.
    pub(super) async fn changed(&mut self, current: Option<Server>) -> Server {
        loop {
            self.ticks.tick().await;
            let Some(current) = current.clone() else {
                self.last_error = None;
                continue;
            };
            // Read on a blocking thread, because a network file system can hang. The next poll waits for this read.
            match tokio::task::spawn_blocking(move || current.reload()).await {
                Ok(Ok(None)) => self.last_error = None,
                Ok(Ok(Some(new))) => {
                    self.last_error = None;
                    return new;
                }
                Ok(Err(error)) => self.report_error(error),
                Err(error) => tracing::error!(%error, "failed to check the server.tls files for changes"),
            }
        }
    }

    /// Logs an error once it has occurred in two consecutive polls. The certificate and key are separate files, so they
    /// briefly mismatch during a normal rotation.
    fn report_error(&mut self, error: ReloadError) {
        let logged = match &self.last_error {
            Some((previous, logged)) if *previous == error => {
                if !logged {
                    let ReloadError { file, reason } = &error;
                    tracing::error!(
                        file = %file.display(), reason,
                        "the updated server.tls files cannot be used; keeping the previous certificate"
                    );
                }
                true
            }
            Some(_) | None => false,
        };
        self.last_error = Some((error, logged));
    }
}

/// Returns the validity period of each certificate that oncegate presents to a peer.
pub(super) fn configured_certificates(settings: &Settings) -> Vec<(CertificateRole, Validity)> {
    let listener = settings.proxy.tls.as_ref().and_then(Server::validity);
    let upstream = settings.upstream.tls.as_ref().and_then(Client::validity);
    let store = settings.store.tls.as_ref().and_then(Client::validity);
    let all =
        [(CertificateRole::Listener, listener), (CertificateRole::Upstream, upstream), (CertificateRole::Store, store)];
    all.into_iter().filter_map(|(role, validity)| Some((role, validity?))).collect()
}

/// Returns the expiry time of each certificate in Unix seconds.
pub(super) fn certificate_expiry_times(settings: &Settings) -> Vec<(CertificateRole, i64)> {
    configured_certificates(settings).into_iter().map(|(role, validity)| (role, validity.not_after)).collect()
}
