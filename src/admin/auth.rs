//! The admin bearer token: generates it, and authenticates requests with it.

use std::{io, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwapOption;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::{
    Extension,
    extract::{Request, State},
};
use http::{HeaderMap, StatusCode, header};
use oncegate_core::idempotency::identity::caller::bearer_token;
use sha2::{Digest, Sha256};

use super::{audit::RejectionLog, error::ApiError};

/// Checks requests against the current value of `admin.token`.
#[derive(Default)]
pub(super) struct Auth {
    /// Hashes are compared so that timing reveals neither the token's content nor its length.
    token_hash: ArcSwapOption<[u8; 32]>,
    rejections: RejectionLog,
}

impl Auth {
    /// Replaces the token. Without one, every request fails [`Self::check`].
    pub(super) fn set_token(&self, token: Option<&str>) {
        let hash = token.map(|token| Arc::new(Sha256::digest(token).into()));
        self.token_hash.store(hash);
    }

    /// Checks that a request with these `headers` may use the endpoints that need the token.
    ///
    /// # Errors
    /// Fails with 401 if the token is missing or incorrect, and with 403 if no token is configured
    /// or the request comes from another site.
    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let Some(expected_hash) = self.token_hash.load_full() else {
            let detail = "This endpoint is disabled because `admin.token` is not set. Only health \
                          checks and /metrics work without a token.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
        };

        if !has_token(headers, &expected_hash) {
            let detail = "The admin token is missing or incorrect. Send the value of `admin.token` \
                          as `Authorization: Bearer TOKEN`.";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, detail));
        }

        // A request from another site is rejected even with a valid token.
        //
        // `Host` is not checked against a list of names. Such a check defends against DNS
        // rebinding, in which an attacker's page reaches this API under the attacker's host name.
        // That page would still lack the token, because browsers never attach a bearer token
        // automatically.
        if is_cross_origin(headers) {
            let detail = "Cross-origin requests are not allowed. Use the console at /ui/, or \
                          remove the `Origin` header.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
        }

        Ok(())
    }
}

fn has_token(headers: &HeaderMap, expected_hash: &[u8; 32]) -> bool {
    let Ok(Some(token)) = bearer_token(headers) else {
        return false;
    };

    verify_slices_are_equal(&Sha256::digest(token), expected_hash).is_ok()
}

/// Returns whether a browser may have sent the request for a page of another origin.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };

    // This header is preferred, because it stays correct behind a proxy that rewrites `Host`.
    // Browsers send it only to HTTPS and loopback addresses.
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin";
    }

    let Ok(origin) = origin.to_str() else {
        return true;
    };
    let Some((_scheme, authority)) = origin.split_once("://") else {
        return true;
    };
    headers
        .get(header::HOST)
        .is_none_or(|host| host != authority)
}

pub(super) async fn require_token(
    State(auth): State<Arc<Auth>>,
    Extension(peer): Extension<SocketAddr>,
    request: Request,
) -> Result<Request, ApiError> {
    if let Err(error) = auth.check(request.headers()) {
        let path = request.uri().path();
        auth.rejections
            .log(peer, request.method(), path, error.status);
        return Err(error);
    }

    Ok(request)
}

/// Returns 256 random bits as hexadecimal digits.
///
/// # Errors
/// Fails if the OS random number generator fails.
pub(crate) fn generate_token() -> io::Result<String> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(hex::encode(random))
}
