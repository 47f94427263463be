//! The report's findings that concern the store and the process.

use std::time::Duration;

use oncegate_core::idempotency::WallMillis;

use super::readiness::NotReady;
use crate::{
    report::{Finding, INCIDENT_PERIOD, UNKNOWN_REMEDY},
    runtime::descriptors,
    store::checks::unresolved::UnknownCount,
    telemetry::timestamp,
};

/// How long a probe or a late response has to resolve an unknown outcome. The alert
/// `OncegateOutcomeUnknown` waits as long.
const MAX_UNKNOWN_AGE: Duration = Duration::from_secs(15 * 60);

/// How long a lack of file descriptors remains a problem. The report itself needs one, so it can be
/// fetched only once some are free again.
const EXHAUSTION_PERIOD: Duration = Duration::from_secs(15 * 60);

pub(super) fn out_of_descriptors() -> Option<Finding> {
    let elapsed = descriptors::time_since_exhaustion().filter(|time| *time <= EXHAUSTION_PERIOD)?;

    let ago = elapsed.as_secs();
    let limit = descriptors::limit().map_or("that of the system".to_owned(), |max| max.to_string());
    let message = format!(
        "oncegate ran out of file descriptors {ago} s ago, and could not accept or open \
         connections; its limit is {limit}"
    );
    Some(Finding::new("out-of-descriptors", message).remedy(descriptors::REMEDY))
}

pub(super) fn store_unavailable(reason: NotReady) -> Finding {
    let message = format!("new keys are refused ({})", reason.description());
    Finding::new("store-unavailable", message)
        .remedy("run `oncegate doctor`, and see docs/troubleshooting.md")
}

pub(super) fn not_durable(risk: String) -> Finding {
    Finding::new("store-not-durable", risk).remedy("correct this before you go live")
}

pub(super) fn data_loss(detected_at: Option<WallMillis>, now: WallMillis) -> Option<Finding> {
    let detected_at = detected_at.filter(|time| now.since(*time) <= INCIDENT_PERIOD)?;

    let message = format!(
        "the store was found to have lost records at {}",
        timestamp::rfc3339_seconds(detected_at)
    );
    let remedy = "retries of earlier requests execute again, so check the API for duplicates";
    Some(Finding::new("data-loss", message).remedy(remedy))
}

pub(super) fn unresolved(unknown: UnknownCount) -> Option<Finding> {
    let UnknownCount {
        totals,
        is_complete,
    } = unknown;
    if totals.oldest_age <= MAX_UNKNOWN_AGE {
        return None;
    }

    let bound = if is_complete { "" } else { "at least " };
    let outcomes = if totals.count == 1 {
        "outcome is"
    } else {
        "outcomes are"
    };
    let age = humantime::format_duration(Duration::from_secs(totals.oldest_age.as_secs()));
    let message = format!(
        "{bound}{} {outcomes} unknown, and the oldest is {age} old",
        totals.count
    );
    Some(Finding::new("unresolved", message).remedy(UNKNOWN_REMEDY))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::checks::unresolved::UnknownTotals;

    #[test]
    fn data_loss_is_a_problem_for_a_day() {
        let after = |millis| data_loss(Some(WallMillis(0)), WallMillis(millis));

        assert!(
            after(86_400_000)
                .unwrap()
                .message
                .ends_with("1970-01-01T00:00:00Z")
        );
        assert_eq!(after(86_400_001), None);
    }

    #[test]
    fn unknown_outcome_is_a_problem_after_15_minutes() {
        let after = |seconds| {
            let totals = UnknownTotals {
                count: 2,
                oldest_age: Duration::from_secs(seconds),
                ..UnknownTotals::default()
            };
            unresolved(UnknownCount {
                totals,
                is_complete: false,
            })
        };

        assert_eq!(after(900), None);
        assert_eq!(
            after(901).unwrap().message,
            "at least 2 outcomes are unknown, and the oldest is 15m 1s old"
        );
    }
}
