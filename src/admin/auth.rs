//! The admin API's bearer tokens: generates one, and authorizes requests with them.

use std::{io, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::{
    Extension,
    extract::{Request, State},
};
use http::{HeaderMap, Method, StatusCode, header};
use oncegate_core::idempotency::identity::caller::bearer_token;
use sha2::{Digest, Sha256};

use super::{
    Settings,
    audit::RejectionLog,
    error::ApiError,
    operator::{Operator, Role},
};

struct Token {
    /// Hashes are compared so that timing reveals neither the token's content nor its length.
    hash: [u8; 32],
    role: Role,
}

/// Checks requests against the current values of `admin.token` and `admin.read_token`.
#[derive(Default)]
pub(super) struct Auth {
    tokens: ArcSwap<Vec<Token>>,
    rejections: RejectionLog,
}

impl Auth {
    /// Replaces the tokens. Without any, every request fails [`Self::check`].
    pub(super) fn set_tokens(&self, settings: &Settings) {
        let mut tokens = Vec::new();
        for (token, role) in [
            (&settings.read_token, Role::Read),
            (&settings.token, Role::Admin),
        ] {
            if let Some(token) = token {
                let hash = Sha256::digest(token).into();
                tokens.push(Token { hash, role });
            }
        }
        self.tokens.store(Arc::new(tokens));
    }

    /// Checks that a request may use the endpoints that need a token, and returns its role.
    ///
    /// # Errors
    /// Fails with 401 if the token is missing or incorrect. Fails with 403 if no token is
    /// configured, the token does not allow `method`, or the request comes from another site.
    pub(super) fn check(&self, method: &Method, headers: &HeaderMap) -> Result<Role, ApiError> {
        if self.tokens.load().is_empty() {
            let detail = "This endpoint is disabled because `admin.token` is not set. Only health \
                          checks and /metrics work without a token.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
        }

        let Some(role) = self.role(headers) else {
            let detail = "The admin token is missing or incorrect. Send the value of `admin.token` \
                          as `Authorization: Bearer TOKEN`.";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, detail));
        };

        if !role.allows(method) {
            let detail = "`admin.read_token` allows only GET requests. Use the admin token.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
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

        Ok(role)
    }

    /// Returns the role of the token in `headers`, or `None` if it is missing or incorrect.
    fn role(&self, headers: &HeaderMap) -> Option<Role> {
        let hash = Sha256::digest(bearer_token(headers).ok()??);

        self.tokens
            .load()
            .iter()
            .find(|token| verify_slices_are_equal(&hash, &token.hash).is_ok())
            .map(|token| token.role)
    }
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
    mut request: Request,
) -> Result<Request, ApiError> {
    match auth.check(request.method(), request.headers()) {
        Ok(role) => {
            request.extensions_mut().insert(Operator { peer, role });
            Ok(request)
        }
        Err(error) => {
            let role = auth.role(request.headers());
            let path = request.uri().path();
            auth.rejections
                .log(peer, role, request.method(), path, error.status);
            Err(error)
        }
    }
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
