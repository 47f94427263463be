//! Caches the issuer's JWKS, and refreshes it in the background.
//!
//! If a load fails, the cached keys stay in use for up to [`MAX_KEY_AGE`]. A well-formed JWKS
//! without usable keys is the exception: the issuer has revoked its keys, so the cache is cleared.

mod document;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use tokio::{
    sync::{Mutex, Notify, watch},
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::document::FETCH_TIMEOUT;
use self::document::{Document, LoadError};
use super::{
    JwksSource,
    key_set::{KeySet, KeySetError},
};
use crate::telemetry::{LogLimiter, log::with_sources};

/// The readiness failure reported while no keys are available.
pub(crate) const NO_KEYS: &str = "jwt: no signing keys available";

/// How long cached keys stay in use without a successful load.
const MAX_KEY_AGE: Duration = Duration::from_secs(24 * 3600);

/// Any client can cause a load with a token that has an unknown signing key, so such loads are
/// rate-limited.
const ON_DEMAND_INTERVAL: Duration = Duration::from_secs(30);

/// The retry delay doubles after each failure, up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct CachedKeys {
    pub(super) keys: KeySet,
    loaded_at: Instant,
}

/// State carried from one JWKS load to the next.
#[derive(Debug, Default)]
struct RefreshState {
    /// When the last load on demand started.
    last_on_demand: Option<Instant>,
    /// Number of consecutive failed loads.
    failures: u32,
    error_log: LogLimiter<3600>,
    /// The text of the last valid JWKS, so that loading an unchanged one is not logged.
    last_json: Vec<u8>,
}

/// The state that the cache shares with the tasks that load the JWKS.
#[derive(Debug)]
struct Shared {
    source: JwksSource,
    cached: ArcSwapOption<CachedKeys>,
    /// Each load holds this lock from start to end, so only one runs at a time.
    state: Mutex<RefreshState>,
    /// Whether the last load failed. It is outside `state`, so that it can be read during a load.
    failing: AtomicBool,
    refresh_requested: Notify,
    /// Number of finished loads, including failures.
    loads: watch::Sender<u64>,
}

/// The cached JWKS and its periodic task. Dropping the cache stops the task.
#[derive(Debug)]
pub(super) struct KeyCache {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

impl KeyCache {
    pub(super) fn start(source: JwksSource) -> Arc<Self> {
        let shared = Arc::new(Shared {
            source,
            cached: ArcSwapOption::empty(),
            failing: AtomicBool::new(false),
            state: Mutex::default(),
            refresh_requested: Notify::new(),
            loads: watch::Sender::new(0),
        });
        let task = tokio::spawn(Arc::clone(&shared).refresh_periodically());
        Arc::new(Self {
            shared,
            _task: AbortOnDropHandle::new(task),
        })
    }

    pub(super) fn source(&self) -> &JwksSource {
        &self.shared.source
    }

    /// Returns the cached keys, unless they are older than [`MAX_KEY_AGE`].
    pub(super) fn cached(&self) -> Option<Arc<CachedKeys>> {
        let cached = self.shared.cached.load_full()?;
        (cached.loaded_at.elapsed() <= MAX_KEY_AGE).then_some(cached)
    }

    pub(super) fn is_failing(&self) -> bool {
        self.shared.failing.load(Relaxed)
    }

    /// Wakes the periodic task, so that it loads before its timer expires. Does not wait for the
    /// result. Unlike [`Self::refresh_on_demand`], this has no rate limit.
    pub(super) fn refresh_now(&self) {
        self.shared.refresh_requested.notify_one();
    }

    /// Loads the JWKS after a token's signing key was not found in `previous`.
    ///
    /// Does nothing if the cache has since been updated, or within [`ON_DEMAND_INTERVAL`] of the
    /// last load on demand. Runs in its own task so that cancelling one request does not abort a
    /// load that other requests are waiting for.
    pub(super) fn refresh_on_demand(&self, previous: &Arc<CachedKeys>) -> JoinHandle<()> {
        let shared = Arc::clone(&self.shared);
        let previous = Arc::clone(previous);
        tokio::spawn(async move { shared.load_on_demand(&previous).await })
    }

    /// Waits until the first load has succeeded or failed.
    pub(super) async fn wait_for_first_load(&self) {
        let mut loads = self.shared.loads.subscribe();
        // `self` holds the sender, so waiting cannot fail.
        let _ = loads.wait_for(|loads| *loads > 0).await;
    }
}

impl Shared {
    async fn refresh_periodically(self: Arc<Self>) {
        loop {
            let mut state = self.state.lock().await;
            let refresh_after = self.load(&mut state).await;
            drop(state);

            tokio::select! {
                () = sleep(refresh_after) => {}
                () = self.refresh_requested.notified() => {}
            }
        }
    }

    async fn load_on_demand(&self, previous: &Arc<CachedKeys>) {
        let mut state = self.state.lock().await;

        // Another load may have replaced the keys while this one waited for the lock.
        if let Some(current) = self.cached.load().as_ref()
            && !Arc::ptr_eq(current, previous)
        {
            return;
        }
        if let Some(last) = state.last_on_demand
            && last.elapsed() < ON_DEMAND_INTERVAL
        {
            return;
        }

        state.last_on_demand = Some(Instant::now());

        // The returned delay is ignored, because only the periodic task schedules loads. Its timer
        // keeps running, whatever the result of this load.
        self.load(&mut state).await;
    }

    /// Loads the JWKS once and returns the delay until the next periodic load.
    async fn load(&self, state: &mut RefreshState) -> Duration {
        let refresh_after = match self.update_keys(state).await {
            Ok(ttl) => ttl,
            Err(error) => {
                self.record_failure(state, &error);
                backoff(state.failures)
            }
        };

        self.failing.store(state.failures > 0, Relaxed);
        self.loads.send_modify(|loads| *loads += 1);
        refresh_after
    }

    /// Replaces the cached keys with those of the source, and returns their cache lifetime.
    async fn update_keys(&self, state: &mut RefreshState) -> Result<Duration, LoadError> {
        let document = Document::fetch(&self.source).await?;
        let keys = KeySet::parse(&document.json)?;

        let has_changed = state.last_json != document.json;
        let has_recovered = state.failures > 0;
        if has_changed || has_recovered {
            tracing::info!(
                source = self.source.location(),
                count = keys.count(),
                skipped = keys.skipped,
                "JWKS loaded"
            );
        }
        state.last_json = document.json;
        state.failures = 0;
        state.error_log.reset();

        let cached = CachedKeys {
            keys,
            loaded_at: Instant::now(),
        };
        self.cached.store(Some(Arc::new(cached)));
        Ok(document.ttl)
    }

    /// Counts and logs a failed load. Clears the cache if the issuer has revoked its keys.
    fn record_failure(&self, state: &mut RefreshState, error: &LoadError) {
        if let LoadError::Parse(KeySetError::NoUsableKeys) = error {
            let had_keys = self.cached.swap(None).is_some();
            // Resetting the limiter lets the revocation be logged even if another error was just
            // logged.
            if had_keys {
                state.error_log.reset();
            }
        }

        if state.error_log.allow() {
            tracing::error!(
                source = self.source.location(),
                has_cached_keys = self.cached.load().is_some(),
                error = with_sources(error),
                "cannot load the JWKS, check jwt.jwks; cached keys stay in use for up to 24 hours"
            );
        }
        state.failures = state.failures.saturating_add(1);
    }
}

/// Returns the delay after `failures` consecutive failed loads.
fn backoff(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1);
    let factor = 2_u32.saturating_pow(doublings);
    INITIAL_BACKOFF.saturating_mul(factor).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tempfile::TempDir;

    use super::*;

    pub(super) const JWKS: &str = r#"{"keys": [{
        "kty": "OKP",
        "crv": "Ed25519",
        "kid": "a",
        "x": "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc"
    }]}"#;

    /// Returns a cache that has loaded [`JWKS`] from a file in `dir`.
    async fn start_cache(dir: &TempDir) -> Arc<KeyCache> {
        write(dir, JWKS);
        let cache = KeyCache::start(JwksSource::File(dir.path().join("jwks.json")));
        cache.wait_for_first_load().await;
        cache
    }

    pub(super) fn write(dir: &TempDir, text: &str) {
        std::fs::write(dir.path().join("jwks.json"), text).unwrap();
    }

    /// Triggers a refresh and waits for it to finish.
    async fn refresh(cache: &KeyCache) {
        let mut loads = cache.shared.loads.subscribe();
        let before = *loads.borrow_and_update();
        cache.refresh_now();
        loads.wait_for(|loads| *loads > before).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn cached_keys_expire_after_a_day_without_refresh() {
        let dir = tempfile::tempdir().unwrap();
        let cache = start_cache(&dir).await;
        assert!(cache.cached().is_some() && !cache.is_failing());

        std::fs::remove_file(dir.path().join("jwks.json")).unwrap();
        refresh(&cache).await;
        assert!(cache.is_failing());

        // Hold the lock so that no load runs while the clock advances.
        let state = cache.shared.state.lock().await;
        tokio::time::advance(MAX_KEY_AGE - Duration::from_secs(60)).await;
        assert!(cache.cached().is_some());
        tokio::time::advance(Duration::from_secs(120)).await;
        assert!(cache.cached().is_none());
        drop(state);

        write(&dir, JWKS);
        refresh(&cache).await;
        assert!(cache.cached().is_some() && !cache.is_failing());
    }

    #[tokio::test(start_paused = true)]
    async fn on_demand_refresh_is_rate_limited() {
        let dir = tempfile::tempdir().unwrap();
        let cache = start_cache(&dir).await;
        let first = cache.cached().unwrap();

        // Stop periodic refreshes.
        cache._task.abort();
        tokio::task::yield_now().await;

        cache.refresh_on_demand(&first).await.unwrap();
        let second = cache.cached().unwrap();
        assert!(!Arc::ptr_eq(&first, &second));

        // Neither call loads again: `first` has already been replaced, and the call with `second`
        // comes within `ON_DEMAND_INTERVAL`.
        for _ in 0..3 {
            cache.refresh_on_demand(&first).await.unwrap();
            cache.refresh_on_demand(&second).await.unwrap();
            assert!(Arc::ptr_eq(&cache.cached().unwrap(), &second));
        }

        tokio::time::advance(ON_DEMAND_INTERVAL).await;
        cache.refresh_on_demand(&second).await.unwrap();
        assert!(!Arc::ptr_eq(&cache.cached().unwrap(), &second));
    }

    #[tokio::test(start_paused = true)]
    async fn empty_jwks_clears_cache_but_malformed_jwks_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let cache = start_cache(&dir).await;

        write(&dir, "half a fi");
        refresh(&cache).await;
        assert!(cache.cached().is_some() && cache.is_failing());

        write(&dir, &json!({"keys": []}).to_string());
        refresh(&cache).await;
        assert!(cache.cached().is_none() && cache.is_failing());
    }
}
