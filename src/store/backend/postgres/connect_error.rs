//! Why no connection to PostgreSQL was opened, and whether that may end by itself.

use std::{error::Error as _, io};

use tokio_postgres::{Error, error::DbError};

use crate::{telemetry::log::with_sources, tls};

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct ConnectError {
    pub(super) cause: Cause,
    /// This contains no secrets.
    pub(super) message: String,
}

/// The kind of a [`ConnectError`]. If several hosts fail, the cause that is declared first here is
/// reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// The server rejected the login or the TLS handshake.
    Rejected,
    /// The server takes no connections for now, for example because it has too many.
    Busy,
    /// The server did not reply. This precedes `ReadOnly` and `Unusable`, which may come from a
    /// standby while the primary is down, because the primary may come back.
    Unreachable,
    /// The server is read-only, and another one may be or become the primary.
    ReadOnly,
    /// The server or its schema failed a check.
    Unusable,
}

impl ConnectError {
    pub(super) fn new(cause: Cause, message: String) -> Self {
        Self { cause, message }
    }

    /// Returns whether the failure may end without a change of configuration.
    pub(super) fn is_transient(&self) -> bool {
        match self.cause {
            Cause::Unreachable | Cause::Busy | Cause::ReadOnly => true,
            Cause::Rejected | Cause::Unusable => false,
        }
    }
}

pub(super) fn classify(error: &Error) -> ConnectError {
    if let Some(advice) = tls::explain_error(error, "store.tls") {
        return ConnectError::new(Cause::Rejected, advice);
    }

    let message = describe_error(error);
    match error.as_db_error() {
        Some(reply) if !is_rejection(reply) => ConnectError::new(Cause::Busy, message),
        None if is_network_failure(error) => ConnectError::new(Cause::Unreachable, message),
        // The client can also give up by itself. For example, the server may ask for a password
        // that is not configured, or may not offer TLS.
        Some(_) | None => ConnectError::new(Cause::Rejected, format!("{message}; check store.url")),
    }
}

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
