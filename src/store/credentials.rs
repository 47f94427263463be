//! Store credentials, and their rotation while oncegate is running.
//!
//! A secret file and the server never change at the same moment, and the file may be read while it
//! is being written. A new connection therefore tries the newest credentials first, and then those
//! that worked before.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

/// How many accepted credentials are remembered. During a rotation, the nodes of one deployment may
/// accept either the old or the new ones.
const MAX_ACCEPTED: usize = 2;

/// A username and password. `Debug` redacts the password.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub struct Credentials {
    /// The user. For Redis, `None` is `default`.
    pub username: Option<String>,
    /// The password, if the server needs one.
    #[debug("{:?}", password.as_ref().map(|_| "***"))]
    pub password: Option<String>,
}

/// Reads the current credentials from files. It may block. Its error is logged, so it must not
/// contain secrets.
pub(crate) type CredentialReader = Arc<dyn Fn() -> Result<Credentials, String> + Send + Sync>;

/// The sources of newer credentials than those in the store's settings.
#[derive(Clone, Debug, Default)]
pub struct Rotation {
    /// For `store.url` and `store.password`.
    pub url: CredentialSource,
    /// For `store.sentinel_auth`.
    pub sentinel: CredentialSource,
}

impl PartialEq for Rotation {
    /// Always true: settings are compared to find changes that need a restart, and a reload can
    /// replace the sources.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Rotation {}

/// Provides the credentials of one setting to new connections. Clones share their state.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("CredentialSource(…)")]
pub struct CredentialSource {
    state: Arc<Mutex<State>>,
    /// Held during a read, so that a hung file system blocks only one thread.
    reading: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    /// `None` if the setting refers to no file.
    reader: Option<CredentialReader>,
    /// The setting's value at the latest reload of the configuration, if there was one.
    reloaded: Option<Credentials>,
    /// The credentials that a server has accepted, most recent first.
    accepted: Vec<Credentials>,
    /// The error of the latest read, kept so that it is logged only once.
    read_error: Option<String>,
    /// The latest credentials whose rejection was logged.
    rejected: Option<Credentials>,
}

impl CredentialSource {
    /// Creates a source that calls `reader` for each new connection.
    pub fn new(reader: CredentialReader) -> Self {
        let source = Self::default();
        source.state.lock().reader = Some(reader);
        source
    }

    /// Switches to the value and the files of a reloaded configuration.
    pub(super) fn reload(&self, credentials: Credentials, new: &Self) {
        let reader = new.state.lock().reader.clone();

        let mut state = self.state.lock();
        state.reloaded = Some(credentials);
        state.reader = reader;
    }

    /// Returns the distinct credentials to try, in order: at least one. `initial` is the value at
    /// startup.
    pub(super) async fn candidates(
        &self,
        initial: &Credentials,
        timeout: Duration,
    ) -> Vec<Credentials> {
        let mut candidates = Vec::from_iter(self.read(timeout).await);

        let state = self.state.lock();
        let configured = state.reloaded.as_ref().unwrap_or(initial);
        if !candidates.contains(configured) {
            candidates.push(configured.clone());
        }
        for accepted in &state.accepted {
            if !candidates.contains(accepted) {
                candidates.push(accepted.clone());
            }
        }

        // Credentials without a password come last, because they may come from a truncated file.
        // With them, a connection sends no `AUTH`, so Redis has no login to reject. If they came
        // first, they would seem to work, and the other candidates would never be tried.
        candidates.sort_by_key(|credentials| credentials.password.is_none());
        candidates
    }

    /// Records that a server accepted `credentials`. `preferred` is the first candidate that was
    /// tried. If the server accepted another password instead, this logs a warning, once for each
    /// value of `preferred`.
    pub(super) fn record_accepted(&self, credentials: &Credentials, preferred: &Credentials) {
        let mut state = self.state.lock();
        state.accepted.retain(|known| known != credentials);
        state.accepted.insert(0, credentials.clone());
        state.accepted.truncate(MAX_ACCEPTED);

        let is_fallback = credentials != preferred && credentials.password.is_some();
        let is_logged = state.rejected.as_ref() == Some(preferred);
        if is_fallback && !is_logged {
            state.rejected = Some(preferred.clone());
            tracing::warn!(
                "the store rejected the current credentials and accepted earlier ones: correct \
                 store.url, store.password or store.sentinel_auth before you retire the old \
                 password"
            );
        }
    }

    /// Reads the credentials from their files. Returns `None` if the setting refers to no file, or
    /// after logging why it cannot be read.
    async fn read(&self, timeout: Duration) -> Option<Credentials> {
        let reader = self.state.lock().reader.clone()?;
        let result = match tokio::time::timeout(timeout, self.run_reader(reader)).await {
            Ok(result) => result,
            Err(_) => Err("reading the file timed out".to_owned()),
        };

        let new_error = result.as_ref().err().cloned();
        let previous_error = std::mem::replace(&mut self.state.lock().read_error, new_error);
        if let Err(error) = &result
            && previous_error.as_ref() != Some(error)
        {
            tracing::warn!(
                "cannot re-read the store credentials, using the previous ones: {error}"
            );
        }
        result.ok()
    }

    async fn run_reader(&self, reader: CredentialReader) -> Result<Credentials, String> {
        let guard = Arc::clone(&self.reading).lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            // The thread owns the guard, so the lock stays held if the caller times out.
            let _guard = guard;
            reader()
        });

        match task.await {
            Ok(result) => result,
            Err(_) => Err("the task reading the file failed".to_owned()),
        }
    }
}
