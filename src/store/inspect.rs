//! Store diagnostics for `oncegate doctor`. They modify no records and are safe to run on a store in use.

use bytes::Bytes;

use super::{BoxError, Location, Rotation, Settings, embedded, postgres, redis};

/// The result of one diagnostic check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check, such as `store memory`.
    pub check: String,
    /// How serious the result is.
    pub severity: CheckStatus,
    /// The observed state.
    pub message: String,
    /// The suggested fix. May be empty.
    pub remedy: String,
}

/// The severity of a [`Finding`], in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckStatus {
    /// No problem was found.
    Ok,
    /// The setup works but is risky.
    Warning,
    /// The setup does not work, or breaks the at-most-once guarantee.
    Error,
    /// The target could not be contacted.
    Unreachable,
}

impl Finding {
    /// Creates a finding for a check that passed.
    #[must_use]
    pub fn ok(check: impl Into<String>, message: impl Into<String>) -> Self {
        Self { check: check.into(), severity: CheckStatus::Ok, message: message.into(), remedy: String::new() }
    }

    /// Creates a finding for a problem.
    #[must_use]
    pub fn problem(
        severity: CheckStatus,
        check: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { check: check.into(), severity, message: message.into(), remedy: remedy.into() }
    }
}

/// Runs the diagnostics for the configured store. Performs blocking I/O for the embedded store.
pub async fn inspect(settings: &Settings) -> Vec<Finding> {
    match &settings.location {
        Location::Memory => vec![Finding::problem(
            CheckStatus::Warning,
            "store",
            "in memory: records are lost when oncegate exits, and retries then execute again",
            "set store.url = \"file:oncegate.db\" for a durable store",
        )],
        Location::File(path) => embedded::inspect(path, settings.max_size),
        Location::Postgres(address) => postgres::inspect(settings, address).await,
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => redis::inspect(settings).await,
    }
}

/// Logs in to each primary with exactly the credentials in `settings`. Does nothing for a store without a server.
///
/// # Errors
/// Returns a message without secrets if a server rejects the credentials or cannot be reached.
pub async fn check_credentials(settings: Settings) -> Result<(), String> {
    let settings = Settings { rotation: Rotation::default(), ..settings };
    if let Location::Postgres(address) = &settings.location {
        return postgres::check_credentials(&settings, address).await;
    }
    redis::check_credentials(&settings).await
}

/// Returns the value of [`Store::swap_settings`](super::Store::swap_settings) without opening the store.
///
/// # Errors
/// Fails if the store cannot be read.
pub async fn read_settings(settings: &Settings) -> Result<Option<Bytes>, BoxError> {
    match &settings.location {
        Location::Memory => Ok(None),
        Location::File(path) => embedded::read_settings(path),
        Location::Postgres(address) => postgres::read_settings(settings, address).await,
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            Box::pin(redis::read_settings(settings)).await
        }
    }
}
