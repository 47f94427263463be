//! Why no connection to PostgreSQL was opened, and whether that may end by itself.

use std::{error::Error as _, io};

use tokio_postgres::{Error, error::DbError};

use crate::{telemetry::log::with_sources, tls};

/// Why no connection was opened. The messages contain no secrets.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// The server did not reply.
    #[error("{0}")]
    Unreachable(String),
    /// The server takes no connections for now, for example because it has too many.
    #[error("{0}")]
    Busy(String),
    /// The server is read-only, and another one may be or become the primary.
    #[error("{0}")]
    ReadOnly(String),
    /// The server rejected the login or the TLS handshake.
    #[error("{0}")]
    Rejected(String),
    /// The server or its schema failed a check.
    #[error("{0}")]
    Unusable(String),
}

impl ConnectError {
    /// Returns whether the failure may end without a change of configuration.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Busy(_) | Self::ReadOnly(_) => true,
            Self::Rejected(_) | Self::Unusable(_) => false,
        }
    }

    /// Combines the errors of several hosts into one with this `message`. Its kind is the first of
    /// these that any host had: `Rejected`, `Busy`, `Unreachable`, `ReadOnly`, `Unusable`.
    fn combine(errors: &[Self], message: String) -> Self {
        if errors
            .iter()
            .any(|error| matches!(error, Self::Rejected(_)))
        {
            Self::Rejected(message)
        } else if errors.iter().any(|error| matches!(error, Self::Busy(_))) {
            Self::Busy(message)
        } else if errors
            .iter()
            .any(|error| matches!(error, Self::Unreachable(_)))
        {
            // This outranks the kinds below, which a standby also causes. The host that is down may
            // be the primary, and may come back.
            Self::Unreachable(message)
        } else if errors
            .iter()
            .any(|error| matches!(error, Self::ReadOnly(_)))
        {
            Self::ReadOnly(message)
        } else {
            Self::Unusable(message)
        }
    }
}

/// Decides what an error during the login or the checks says about the server.
pub(super) fn classify(error: &Error) -> ConnectError {
    if let Some(advice) = tls::explain_error(error, "store.tls") {
        return ConnectError::Rejected(advice);
    }

    let message = describe_error(error);
    match error.as_db_error() {
        Some(reply) if !is_rejection(reply) => ConnectError::Busy(message),
        None if is_network_failure(error) => ConnectError::Unreachable(message),
        // The client can also give up by itself. For example, the server may ask for a password
        // that is not configured, or may not offer TLS.
        Some(_) | None => ConnectError::Rejected(format!("{message}; check store.url")),
    }
}

/// Returns whether the server's `reply` rejects the role or the database.
fn is_rejection(reply: &DbError) -> bool {
    const INVALID_AUTHORIZATION: &str = "28";
    const UNKNOWN_DATABASE: &str = "3D";
    const MISSING_PRIVILEGE: &str = "42";

    // The first two characters of an SQLSTATE code are its class.
    let class = reply.code().code().get(..2);
    if let Some(INVALID_AUTHORIZATION | UNKNOWN_DATABASE | MISSING_PRIVILEGE) = class {
        return true;
    }

    // PgBouncer uses one code for all of its errors, so only its message can tell.
    reply.message().contains("authentication failed")
}

fn is_network_failure(error: &Error) -> bool {
    error.is_closed()
        || error
            .source()
            .is_some_and(|source| source.is::<io::Error>())
}

/// Formats an error without the server's `DETAIL`, which can quote a row.
pub(super) fn describe_error(error: &Error) -> String {
    match error.as_db_error() {
        Some(reply) => reply.message().to_owned(),
        None => with_sources(error),
    }
}
