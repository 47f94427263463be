//! Who has sent a request to the admin API, and what they may do.

use std::net::SocketAddr;

use http::Method;

/// What a token allows.
#[derive(Clone, Copy, Debug, strum::AsRefStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Role {
    Read,
    Admin,
}

impl Role {
    pub(super) fn allows(self, method: &Method) -> bool {
        match self {
            Self::Read => method == Method::GET || method == Method::HEAD,
            Self::Admin => true,
        }
    }
}

/// The sender of an authorized request, which has it as an extension.
#[derive(Clone, Copy)]
pub(super) struct Operator {
    pub(super) peer: SocketAddr,
    pub(super) role: Role,
}
