//! Why no connection to PostgreSQL was opened, and whether that may end by itself.

use std::{error::Error as _, io};

use tokio_postgres::{
    Error,
    error::{DbError, SqlState},
};

use crate::{
    runtime::descriptors,
    store::{
        StoreError,
        error::{Refusal, RefusalCause},
    },
    telemetry::log::with_sources,
    tls,
};

const PASSWORD_REMEDY: &str = "check store.password, or the user and password in store.url";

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
    /// The server, the database or the role has reached its limit of connections.
    TooManyConnections,
    /// The server takes no connections for now, for example because it is starting.
    Busy,
    /// The server did not reply. This precedes `ReadOnly` and `Unusable`, which may come from a
    /// standby while the primary is down, because the primary may come back.
    Unreachable,
    /// Like `Unreachable`, but the server may only be slow.
    TimedOut,
    /// The server is read-only, and another one may be or become the primary.
    ReadOnly,
    /// The server or its schema failed a check.
    Unusable,
}

impl ConnectError {
    pub(super) fn new(cause: Cause, message: String) -> Self {
        Self { cause, message }
    }

    /// Returns whether the server was reached, but cannot store records, as a standby cannot.
    pub(super) fn is_failed_check(&self) -> bool {
        match self.cause {
            Cause::ReadOnly | Cause::Unusable => true,
            Cause::Rejected
            | Cause::TooManyConnections
            | Cause::Busy
            | Cause::Unreachable
            | Cause::TimedOut => false,
        }
    }

    /// Returns whether the failure may end without a change of configuration.
    pub(super) fn is_transient(&self) -> bool {
        match self.cause {
            Cause::Unreachable
            | Cause::TimedOut
            | Cause::TooManyConnections
            | Cause::Busy
            | Cause::ReadOnly => true,
            Cause::Rejected | Cause::Unusable => false,
        }
    }

    /// Returns the advice of `oncegate doctor`, which is empty if the message has its own.
    pub(super) fn remedy(&self) -> &'static str {
        match self.cause {
            Cause::Unreachable => {
                "check store.url and that PostgreSQL is running; requests with a key get 503 \
                 until then"
            }
            Cause::TimedOut => {
                "if the port can be reached, check the load on PostgreSQL and its disk, or raise \
                 store.timeout"
            }
            Cause::TooManyConnections => {
                "close other connections, or raise PostgreSQL's max_connections or the role's limit"
            }
            Cause::Busy | Cause::ReadOnly => "requests with a key get 503 until this ends",
            Cause::Rejected | Cause::Unusable => "",
        }
    }

    /// Returns the error of an operation that has no connection at all for this reason.
    pub(super) fn to_store_error(&self) -> StoreError {
        let cause = match self.cause {
            Cause::Unreachable | Cause::TimedOut => {
                return StoreError::Unreachable(self.message.clone().into());
            }
            Cause::Rejected => RefusalCause::Login,
            Cause::TooManyConnections => RefusalCause::TooManyConnections,
            Cause::Busy => RefusalCause::NotReady,
            Cause::ReadOnly => RefusalCause::ReadOnly,
            Cause::Unusable => RefusalCause::Unusable,
        };
        StoreError::Refused(Refusal::new(cause, &self.message))
    }
}

pub(super) fn classify(error: &Error) -> ConnectError {
    if let Some(cause) = error.source().and_then(|source| source.downcast_ref()) {
        descriptors::observe(cause);
    }
    if let Some(advice) = tls::explain_error(error, "store.tls") {
        return ConnectError::new(Cause::Rejected, advice);
    }

    let message = describe_error(error);
    let remedy = match error.as_db_error() {
        Some(reply) if *reply.code() == SqlState::TOO_MANY_CONNECTIONS => {
            return ConnectError::new(Cause::TooManyConnections, message);
        }
        Some(reply) => match remedy_for_rejection(reply) {
            Some(remedy) => remedy,
            None => return ConnectError::new(Cause::Busy, message),
        },
        None if is_network_failure(error) => return ConnectError::new(Cause::Unreachable, message),
        // The client can also give up by itself, and only its message says why. For example, the
        // server may ask for a password that is not configured, or may not offer TLS.
        None if message.contains("password") => PASSWORD_REMEDY,
        None => "check store.url",
    };
    ConnectError::new(Cause::Rejected, format!("{message}; {remedy}"))
}

/// Returns `None` if `reply` does not reject the login.
fn remedy_for_rejection(reply: &DbError) -> Option<&'static str> {
    const INVALID_AUTHORIZATION: &str = "28";
    const UNKNOWN_DATABASE: &str = "3D";
    const MISSING_PRIVILEGE: &str = "42";

    // PgBouncer uses one code for all of its errors, so only its message can tell.
    let code = reply.code();
    if *code == SqlState::INVALID_PASSWORD || reply.message().contains("authentication failed") {
        return Some(PASSWORD_REMEDY);
    }

    // The first two characters of an SQLSTATE code are its class.
    match code.code().get(..2)? {
        INVALID_AUTHORIZATION => Some("check store.url, and that pg_hba.conf admits its user"),
        UNKNOWN_DATABASE => Some("check store.url"),
        MISSING_PRIVILEGE => Some("grant CONNECT on the database to the user in store.url"),
        _ => None,
    }
}

pub(super) fn is_network_failure(error: &Error) -> bool {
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

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn server_that_has_replied_is_not_unreachable() {
        for cause in [
            Cause::Rejected,
            Cause::TooManyConnections,
            Cause::Busy,
            Cause::ReadOnly,
            Cause::Unusable,
        ] {
            let error = ConnectError::new(cause, String::new()).to_store_error();

            assert_matches!(error, StoreError::Refused(_), "{cause:?}");
        }
    }
}
