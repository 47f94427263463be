//! Converts the SQLSTATE code of a statement that the server has rejected.
//!
//! The codes are listed at <https://www.postgresql.org/docs/current/errcodes-appendix.html>. The
//! first two characters of a code are its *class*.

use tokio_postgres::error::SqlState;

use crate::store::{StoreError, checks::suspension::SuspendReason};

const INVALID_TRANSACTION_STATE: &str = "25";
const INVALID_SCHEMA_NAME: &str = "3F";
const SERIALIZATION_FAILURE_OR_DEADLOCK: &str = "40";
const MISSING_OBJECT_OR_PRIVILEGE: &str = "42";
const INSUFFICIENT_RESOURCES: &str = "53";

/// Converts an [SQLSTATE code](https://www.postgresql.org/docs/current/errcodes-appendix.html). A
/// code with a meaning of its own takes precedence over its class, the first two characters.
pub(super) fn to_store_error(code: &str, message: &str) -> StoreError {
    let state = SqlState::from_code(code);
    if state == SqlState::LOCK_NOT_AVAILABLE {
        // Another writer has locked the row, so a retry may succeed.
        return StoreError::Busy;
    }
    if state == SqlState::DISK_FULL {
        return StoreError::Suspended(SuspendReason::Full);
    }

    // `Busy` and `Refused` say that the statement had no effect. `Indeterminate` leaves that open.
    let class = code.get(..2);
    match class {
        Some(SERIALIZATION_FAILURE_OR_DEADLOCK) => StoreError::Busy,
        Some(
            INVALID_TRANSACTION_STATE
            | INVALID_SCHEMA_NAME
            | MISSING_OBJECT_OR_PRIVILEGE
            | INSUFFICIENT_RESOURCES,
        ) => StoreError::Refused(message.into()),
        // This includes class 08, with which a pooler reports a lost server connection.
        Some(_) | None => StoreError::Indeterminate(message.into()),
    }
}
