//! Verifies JWT Bearer tokens for routes with `scope = ["jwt:CLAIM"]`.
//!
//! In this module, a *claim* is a field of a token, such as `sub`, and a *key* verifies signatures.
//! [`oncegate_core::idempotency::identity::caller`] derives the caller from the verified claims.

mod key_set;
mod refresh;
mod verify;

use std::{path::PathBuf, sync::Arc, time::Duration};

use oncegate_core::idempotency::identity::caller::VerifiedToken;

use self::refresh::KeyCache;
pub(crate) use self::{
    key_set::KeySet,
    refresh::{FETCH_TIMEOUT, NO_KEYS},
    verify::{ClaimRules, Secret, TokenError, unverified_claims, unverified_jwks_claims, verify},
};
use crate::tls;

/// The validated `[jwt]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// What verifies a token's signature.
    pub trust: Trust,
    /// The required issuer and audience.
    pub rules: ClaimRules,
}

/// What verifies signatures. It also determines the accepted algorithms, so that a token cannot
/// have a public key used as an HMAC secret (RFC 8725 §2.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The issuer's public keys.
    Jwks(JwksSource),
    /// A secret that the issuer signs with.
    Secret(Secret),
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

/// Verifies tokens against a secret, or a JWKS that is refreshed in the background.
#[derive(Debug)]
pub struct Verifier {
    rules: ClaimRules,
    keys: Keys,
}

#[derive(Debug)]
enum Keys {
    Jwks(Arc<KeyCache>),
    Secret(Secret),
}

/// An error verifying a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::From)]
pub enum VerifyError {
    /// The token is invalid.
    #[from]
    Rejected(TokenError),
    /// The JWKS could not be loaded, so the token's validity is unknown.
    KeysUnavailable,
}

impl Verifier {
    /// Creates a verifier and starts loading its keys. Must be called inside a Tokio runtime.
    pub fn new(settings: Settings) -> Arc<Self> {
        let Settings { trust, rules } = settings;
        let keys = match trust {
            Trust::Jwks(source) => Keys::Jwks(KeyCache::start(source)),
            Trust::Secret(secret) => Keys::Secret(secret),
        };
        Arc::new(Self { rules, keys })
    }

    /// Returns a verifier for reloaded settings. If the JWKS location is unchanged, it shares this
    /// verifier's cache and triggers a refresh.
    pub fn reconfigure(&self, settings: Settings) -> Arc<Self> {
        if let (Keys::Jwks(cache), Trust::Jwks(source)) = (&self.keys, &settings.trust)
            && cache.source() == source
        {
            cache.refresh_now();
            return Arc::new(Self {
                rules: settings.rules,
                keys: Keys::Jwks(Arc::clone(cache)),
            });
        }

        Self::new(settings)
    }

    /// Returns whether the last JWKS refresh failed.
    pub fn is_failing(&self) -> bool {
        match &self.keys {
            Keys::Jwks(cache) => cache.is_failing(),
            Keys::Secret(_) => false,
        }
    }

    /// Verifies `token` and returns its claims.
    ///
    /// An unknown signing key triggers a JWKS refresh, which can take [`FETCH_TIMEOUT`]. These
    /// refreshes are limited to one per 30 seconds across all callers.
    ///
    /// # Errors
    /// Fails if the token is invalid or the keys are unavailable.
    pub async fn verify(&self, token: &[u8]) -> Result<VerifiedToken, VerifyError> {
        let cache = match &self.keys {
            Keys::Jwks(cache) => cache,
            Keys::Secret(secret) => return Ok(secret.verify(token, &self.rules)?),
        };

        let cached = cache.cached().ok_or(VerifyError::KeysUnavailable)?;
        match verify(token, &cached.keys, &self.rules) {
            Ok(verified) => return Ok(verified),
            Err(rejection) if rejection.needs_key_refresh() => {}
            Err(rejection) => return Err(VerifyError::Rejected(rejection)),
        }

        // The issuer may have a new key. The token is verified again even if the refresh fails.
        let _ = cache.refresh_on_demand(&cached).await;
        let refreshed = cache.cached().ok_or(VerifyError::KeysUnavailable)?;
        match verify(token, &refreshed.keys, &self.rules) {
            // The token may be signed by a new key that could not be fetched.
            Err(rejection) if rejection.needs_key_refresh() && cache.is_failing() => {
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
        let cache = match &self.keys {
            Keys::Jwks(cache) => cache,
            Keys::Secret(secret) => return Ok(secret.verify(token, &self.rules)?),
        };

        let cached = cache.cached().ok_or(VerifyError::KeysUnavailable)?;
        match verify(token, &cached.keys, &self.rules) {
            Err(rejection) if rejection.needs_key_refresh() => {
                // Dropping the handle detaches the refresh task.
                drop(cache.refresh_on_demand(&cached));
                Err(VerifyError::KeysUnavailable)
            }
            result => result.map_err(VerifyError::Rejected),
        }
    }

    /// Checks that the issuer's signing keys are available, for the readiness endpoint.
    ///
    /// # Errors
    /// Returns [`NO_KEYS`] if the cache is empty or has expired.
    pub fn readiness(&self) -> Result<(), &'static str> {
        match &self.keys {
            Keys::Jwks(cache) => cache.cached().map(drop).ok_or(NO_KEYS),
            Keys::Secret(_) => Ok(()),
        }
    }

    /// Waits for the first JWKS load, with a timeout, and returns whether keys are available.
    pub async fn wait_for_keys(&self) -> bool {
        if let Keys::Jwks(cache) = &self.keys {
            // The extra second lets the download reach its own timeout first. However the wait
            // ends, the cache has the answer.
            let timeout = FETCH_TIMEOUT + Duration::from_secs(1);
            let _ = tokio::time::timeout(timeout, cache.wait_for_first_load()).await;
        }
        self.readiness().is_ok()
    }
}
