//! The `oncegate doctor` check for records whose outcome is unknown.

use std::time::Duration;

pub use crate::store::unresolved::UnknownTotals;
use crate::store::{
    self, Location,
    inspect::{CheckStatus, Finding},
    open, unresolved,
};

/// Reads the index on the server, which works even if no instance is running. Returns `None` if the server is unusable,
/// and for the stores that only the running instance can open.
pub async fn check_store(settings: &store::Settings) -> Option<Finding> {
    match settings.location {
        Location::Memory | Location::File(_) => None,
        // Opening it would create the schema. Without stored settings, no instance has enforced a key.
        Location::Postgres(_) if !matches!(open::read_settings(settings).await, Ok(Some(_))) => None,
        Location::Postgres(_) | Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
            // Nothing needs to be replicated, and waiting for replicas would leave a key behind.
            let store = open(&store::Settings { wait_replicas: 0, ..settings.clone() }).await.ok()?;
            let (totals, is_complete) = unresolved::count(&store).await;
            Some(finding(totals, is_complete))
        }
    }
}

/// Describes `totals`. `is_complete` states whether they include every unknown record.
#[must_use]
pub fn finding(totals: UnknownTotals, is_complete: bool) -> Finding {
    let check = "unknown outcomes";
    match (totals.count, is_complete) {
        (0, true) => Finding::ok(check, "none"),
        // This is the normal state of a store that has never been used.
        (0, false) => Finding::ok(
            check,
            "none indexed, but the index is not built yet; `oncegate keys list --state unknown` checks all records",
        ),
        (count, _) => {
            let format = |time: Duration| humantime::format_duration(Duration::from_secs(time.as_secs()));
            let message = format!(
                "{}{count} unresolved, {} near the end of retention; the oldest is {} old, and the first expires in {}",
                if is_complete { "" } else { "at least " },
                totals.expiring,
                format(totals.oldest_age),
                format(totals.earliest_expiry),
            );
            let remedy = "resolve them before they expire: see `oncegate keys list --state unknown`";
            Finding::problem(CheckStatus::Warning, check, message, remedy)
        }
    }
}
