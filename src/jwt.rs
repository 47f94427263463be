//! Verifies JWT Bearer tokens for routes with `scope = ["jwt:CLAIM"]`.
//!
//! In this module, a *claim* is a field of a token, such as `sub`, and a *key* is a public signing
//! key. [`oncegate_core::idempotency::identity::caller`] derives the caller from the verified
//! claims.

mod key_set;
mod refresh;
mod verify;

use std::{path::PathBuf, sync::Arc, time::Duration};

use oncegate_core::idempotency::identity::caller::VerifiedToken;

use self::refresh::{CachedKeys, KeyCache};
pub(crate) use self::{
    key_set::KeySet,
    refresh::{FETCH_TIMEOUT, NO_KEYS},
    verify::{ClaimRules, TokenError, unverified_claims, verify},
};
use crate::tls;

/// The validated `[jwt]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The location of the issuer's public keys.
    pub jwks: JwksSource,
    /// The required issuer and audience.
    pub rules: ClaimRules,
}

/// The location of a JSON Web Key Set (`jwt.jwks`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwksSource {
    /// A local file, configured as `file:PATH`.
    File(PathBuf),
    /// An `http://` or `https://` URL to download the keys from.
    Url(Box<JwksUrl>),
}

impl JwksSource {
    /// Returns the path or URL for logging.
    fn location(&self) -> String {
        match self {
            Self::File(path) => path.display().to_string(),
            Self::Url(url) => url.text.clone(),
        }
    }
}

/// A parsed JWKS URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwksUrl {
    /// The full URL.
    pub text: String,
    /// The host name or IP address, without IPv6 brackets.
    pub host: String,
    /// The TLS client, or `None` for `http://`.
    pub tls: Option<tls::Client>,
}

/// Verifies tokens against a JWKS that is refreshed in the background.
#[derive(Debug)]
pub struct Verifier {
    settings: Settings,
    cache: Arc<KeyCache>,
}

/// An error verifying a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyError {
    /// The token is invalid.
    Rejected(TokenError),
    /// The JWKS could not be loaded, so the token's validity is unknown.
    KeysUnavailable,
}

impl Verifier {
    /// Creates a verifier and starts loading its keys. Must be called inside a Tokio runtime.
    pub fn new(settings: Settings) -> Arc<Self> {
        let cache = KeyCache::start(settings.jwks.clone());
        Arc::new(Self { settings, cache })
    }

    /// Returns a verifier for reloaded settings. If the JWKS location is unchanged, it shares this
    /// verifier's cache and triggers a refresh.
    pub fn reconfigure(&self, settings: Settings) -> Arc<Self> {
        if settings.jwks != self.settings.jwks {
            return Self::new(settings);
        }

        self.cache.refresh_now();
        Arc::new(Self {
            settings,
            cache: Arc::clone(&self.cache),
        })
    }

    /// Returns whether the last JWKS refresh failed.
    pub fn is_failing(&self) -> bool {
        self.cache.is_failing()
    }

    /// Verifies `token` and returns its claims.
    ///
    /// An unknown signing key triggers a JWKS refresh, which can take [`FETCH_TIMEOUT`]. These
    /// refreshes are limited to one per 30 seconds across all callers.
    ///
    /// # Errors
    /// Fails if the token is invalid or the keys are unavailable.
    pub async fn verify(&self, token: &[u8]) -> Result<VerifiedToken, VerifyError> {
        let cached = self.cached_keys()?;
        match self.verify_with(token, &cached) {
            Ok(verified) => return Ok(verified),
            Err(rejection) if rejection.needs_key_refresh() => {}
            Err(rejection) => return Err(VerifyError::Rejected(rejection)),
        }

        // The issuer may have a new key. The token is verified again even if the refresh fails.
        let _ = self.cache.refresh_on_demand(&cached).await;
        let refreshed = self.cached_keys()?;
        match self.verify_with(token, &refreshed) {
            // The token may be signed by a new key that could not be fetched.
            Err(rejection) if rejection.needs_key_refresh() && self.cache.is_failing() => {
                Err(VerifyError::KeysUnavailable)
            }
            result => result.map_err(VerifyError::Rejected),
        }
    }

    /// Like [`Verifier::verify`], but never waits. An unknown signing key triggers a background
    /// refresh.
    ///
    /// # Errors
    /// Fails if the token is invalid. If its signing key is not cached, its validity is unknown,
    /// and the error is [`VerifyError::KeysUnavailable`].
    pub fn verify_cached(&self, token: &[u8]) -> Result<VerifiedToken, VerifyError> {
        let cached = self.cached_keys()?;

        match self.verify_with(token, &cached) {
            Err(rejection) if rejection.needs_key_refresh() => {
                // Dropping the handle detaches the refresh task.
                drop(self.cache.refresh_on_demand(&cached));
                Err(VerifyError::KeysUnavailable)
            }
            result => result.map_err(VerifyError::Rejected),
        }
    }

    fn cached_keys(&self) -> Result<Arc<CachedKeys>, VerifyError> {
        self.cache.cached().ok_or(VerifyError::KeysUnavailable)
    }

    fn verify_with(&self, token: &[u8], cached: &CachedKeys) -> Result<VerifiedToken, TokenError> {
        verify(token, &cached.keys, &self.settings.rules)
    }

    /// Checks that the issuer's signing keys are available, for the readiness endpoint.
    ///
    /// # Errors
    /// Returns [`NO_KEYS`] if the cache is empty or has expired.
    pub fn readiness(&self) -> Result<(), &'static str> {
        self.cached_keys().map(drop).map_err(|_| NO_KEYS)
    }

    /// Waits for the first JWKS load, with a timeout, and returns whether keys are available.
    pub async fn wait_for_keys(&self) -> bool {
        // The extra second lets the download reach its own timeout first. However the wait ends,
        // the cache has the answer.
        let timeout = FETCH_TIMEOUT + Duration::from_secs(1);
        let _ = tokio::time::timeout(timeout, self.cache.wait_for_first_load()).await;
        self.cache.cached().is_some()
    }
}
