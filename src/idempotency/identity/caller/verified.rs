//! Caller identities that the `jwt` and `tls` modules or the upstream have verified.

use std::{fmt, sync::Arc};

use crate::idempotency::identity::digest::Digest;

/// The verified credentials of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifiedIdentity {
    /// The claims of the verified Bearer token.
    pub token: Option<VerifiedToken>,
    /// The identity in the connection's client certificate.
    pub certificate: Option<CertificateName>,
    /// The result of the `forward-auth` lookup.
    pub upstream: Option<UpstreamIdentity>,
}

/// A hash of the ID that the upstream reported for a caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct UpstreamIdentity(pub(crate) [u8; 32]);

impl UpstreamIdentity {
    /// Hashes `id`: a header value, the content of a JSON string, or the digits of a JSON integer.
    pub fn new(id: &str) -> Self {
        let mut digest = Digest::new("oncegate/upstream-identity/v1");
        digest.part(id.as_bytes());
        Self(digest.finish())
    }
}

impl fmt::Debug for UpstreamIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UpstreamIdentity(…)")
    }
}

/// An unambiguous encoding of the identity in a verified client certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateName(pub Arc<[u8]>);

impl fmt::Debug for CertificateName {
    /// Omits the name, which may be personal data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateName(…)")
    }
}

/// The claims of a verified JWT.
#[derive(Clone, PartialEq, Eq)]
pub struct VerifiedToken {
    /// The `iss` claim, or an empty string if it is absent.
    pub issuer: String,
    /// The names and values of the claims that can identify a caller.
    pub claims: Vec<(String, ClaimValue)>,
}

/// The value of a JWT claim that can identify a caller. `7` and `"7"` are different callers.
#[derive(Clone, PartialEq, Eq)]
pub enum ClaimValue {
    /// A non-empty string.
    Text(String),
    /// An integer, in decimal.
    Integer(String),
}

impl VerifiedToken {
    /// Returns the JWT claim `name`, if it is present and can identify a caller.
    pub fn claim(&self, name: &str) -> Option<&ClaimValue> {
        self.claims.iter().find(|(claim, _)| claim == name).map(|(_, value)| value)
    }
}

impl ClaimValue {
    /// Returns a name for the value's type. It is hashed into record IDs and must not change.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Text(_) => "text",
            Self::Integer(_) => "whole",
        }
    }

    pub(super) fn text(&self) -> &str {
        match self {
            Self::Text(text) | Self::Integer(text) => text,
        }
    }
}

impl fmt::Debug for VerifiedToken {
    /// Omits the claims, which may be personal data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VerifiedToken(…)")
    }
}

impl fmt::Debug for ClaimValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())
    }
}
