//! Caller identities that the `jwt` and `tls` modules or the upstream have verified.

use super::proof::is_guest_id;
use crate::idempotency::identity::digest::Digest;

/// The verified credentials of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifiedIdentity {
    /// The claims of the verified Bearer token.
    pub token: Option<VerifiedToken>,
    /// The identity in the connection's client certificate.
    pub certificate: Option<ClientCertificate>,
    /// The result of the `forward-auth` lookup.
    pub upstream: Option<UpstreamIdentity>,
}

/// The ID that the upstream reported for a caller.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("UpstreamIdentity(…)")]
pub struct UpstreamIdentity {
    pub(super) hash: [u8; 32],
    pub(super) is_guest: bool,
}

impl UpstreamIdentity {
    /// Hashes `id`: a header value, the content of a JSON string, or the digits of a JSON integer.
    pub fn new(id: &str) -> Self {
        let mut digest = Digest::new("oncegate/upstream-identity/v1");
        digest.part(id.as_bytes());

        Self {
            hash: digest.finish(),
            is_guest: is_guest_id(id.as_bytes()),
        }
    }
}

/// What a verified client certificate says about its holder.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum ClientCertificate {
    /// The hashes of its names, which an ordinary renewal keeps.
    #[debug("Named(…)")]
    Named {
        /// Covers the first URI, or else the subject. It goes into the record ID.
        name: [u8; 32],
        /// Covers the issuer, the subject and all alternative names, because the upstream may tell
        /// callers apart by any of them. It goes into the caller tag.
        all_names: [u8; 32],
    },
    /// It has neither a URI nor a subject, or one of its names is malformed.
    Unnamed,
}

/// The claims of a verified JWT. `Debug` omits them, because they may be personal data.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("VerifiedToken(…)")]
pub struct VerifiedToken {
    /// The `iss` claim, or an empty string if it is absent.
    pub issuer: String,
    /// The names and values of the claims that can identify a caller.
    pub claims: Vec<(String, ClaimValue)>,
}

/// The value of a JWT claim that can identify a caller. `7` and `"7"` are different callers.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum ClaimValue {
    /// A non-empty string.
    #[debug("text")]
    Text(String),
    /// An integer, in decimal.
    #[debug("whole")]
    Integer(String),
}

impl VerifiedToken {
    /// Returns the JWT claim `name`, if it is present and can identify a caller.
    pub(crate) fn claim(&self, name: &str) -> Option<&ClaimValue> {
        let (_, value) = self.claims.iter().find(|(claim, _)| claim == name)?;
        Some(value)
    }
}

impl ClaimValue {
    /// Returns a name for the value's type. These names are hashed into record IDs and caller tags,
    /// so they are frozen: see `docs/upgrading.md`.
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
