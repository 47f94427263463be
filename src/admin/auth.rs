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
    pub(super) fn set_token(&self, token: Option<&str>) {
        self.token_hash
            .store(token.map(|token| Arc::new(Sha256::digest(token).into())));
    }

    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let Some(expected) = self.token_hash.load_full() else {
            let detail = "This endpoint is disabled because `admin.token` is not set. Only health \
                 checks and /metrics work without a token.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
        };
        let is_correct =
            |token| verify_slices_are_equal(&Sha256::digest(token), &*expected).is_ok();
        if !bearer_token(headers).ok().flatten().is_some_and(is_correct) {
            let detail = "The admin token is missing or incorrect. Send the value of `admin.token` \
                 as `Authorization: Bearer TOKEN`.";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, detail));
        }
        // Reject requests from other sites, even with a valid token. DNS rebinding is not a threat,
        // because browsers never attach a bearer token automatically, so any `Host` is accepted.
        if is_cross_origin(headers) {
            let detail = "Cross-origin requests are not allowed. Use the console at /ui/, or \
                 remove the `Origin` header.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
        }
        Ok(())
    }
}

/// Prefers `Sec-Fetch-Site`, which stays correct behind a proxy that rewrites `Host`. Browsers send
/// that header only to HTTPS and loopback addresses, so the fallback compares `Origin` with `Host`.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin";
    }
    let authority = origin
        .to_str()
        .ok()
        .and_then(|origin| origin.split_once("://"))
        .map(|(_, authority)| authority);
    let (Some(authority), Some(host)) = (authority, headers.get(header::HOST)) else {
        return true;
    };
    host != authority
}

/// Middleware that rejects and logs requests that fail [`Auth::check`].
pub(super) async fn require_token(
    State(auth): State<Arc<Auth>>,
    Extension(peer): Extension<SocketAddr>,
    request: Request,
) -> Result<Request, ApiError> {
    auth.check(request.headers()).inspect_err(|error| {
        auth.rejections
            .log(peer, request.method(), request.uri().path(), error.status)
    })?;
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
