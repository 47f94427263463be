//! Checks the store and the process for the report.

use std::time::Duration;

use oncegate_core::idempotency::WallMillis;

use super::readiness::NotReady;
use crate::{
    fault::Fault,
    report::{Checks, Condition, INCIDENT_PERIOD, Kind, Notice, Severity, UNKNOWN_REMEDY},
    runtime::descriptors,
    store::{
        Store,
        checks::{
            unresolved::{LatestCount, UnknownCount},
            usage::FILLING_RATIO,
        },
    },
    telemetry::timestamp,
};

/// How long a probe or a late response has to resolve an unknown outcome. The alert
/// `OncegateOutcomeUnknown` waits as long.
const MAX_UNKNOWN_AGE: Duration = Duration::from_secs(15 * 60);

/// How long a lack of file descriptors remains a problem. The report itself needs one, so it can be
/// fetched only once some are free again.
const EXHAUSTION_PERIOD: Duration = Duration::from_secs(15 * 60);

/// `reasons` says why the instance is not ready.
pub(super) async fn check(store: &Store, unknown: &LatestCount, reasons: &[NotReady]) -> Checks {
    let problems = [
        out_of_descriptors(),
        reasons.iter().copied().find_map(store_unavailable),
        data_loss(store.last_data_loss(), timestamp::now()),
        unresolved(unknown.get()),
    ];

    let store_usage = store.measured_usage();
    let mut conditions: Vec<_> = reasons.iter().copied().filter_map(outage).collect();
    if conditions
        .iter()
        .all(|outage| outage.fault != Fault::StoreFull)
    {
        conditions.extend(store_usage.and_then(filling));
    }

    Checks {
        store_name: store.name,
        store_usage,
        unknown_records: unknown.current_number(store).await,
        is_draining: reasons.contains(&NotReady::Draining),
        conditions,
        problems: problems.into_iter().flatten().collect(),
        notes: store
            .durability_risks()
            .into_iter()
            .map(not_durable)
            .collect(),
    }
}

fn outage(reason: NotReady) -> Option<Condition> {
    let (fault, detail) = match reason {
        NotReady::Draining => return None,
        NotReady::StoreUnreachable => (Fault::StoreUnreachable, None),
        NotReady::NoDescriptorForStore => (Fault::OutOfDescriptors, None),
        NotReady::StoreRefused => (Fault::StoreError, None),
        NotReady::StoreNoResponse => (Fault::StoreSlow, None),
        NotReady::Suspended(reason) => (reason.fault(), Some(reason.logged_cause().phrase)),
        NotReady::NoSigningKeys => (Fault::NoSigningKeys, None),
    };

    Some(Condition {
        fault,
        severity: Severity::Problem,
        detail: detail.map(str::to_owned),
    })
}

fn filling(ratio: f64) -> Option<Condition> {
    let percent = ratio * 100.0;

    (ratio >= FILLING_RATIO).then(|| Condition {
        fault: Fault::StoreFilling,
        severity: Severity::Warning,
        detail: Some(format!(
            "it is {percent:.0}% full, and new keys will be refused before it reaches its limit"
        )),
    })
}

fn out_of_descriptors() -> Option<Notice> {
    let elapsed = descriptors::time_since_exhaustion().filter(|time| *time <= EXHAUSTION_PERIOD)?;

    let ago = elapsed.as_secs();
    let limit = descriptors::limit().map_or("that of the system".to_owned(), |max| max.to_string());
    let message = format!(
        "oncegate ran out of file descriptors {ago} s ago, and could not accept or open \
         connections; its limit is {limit}"
    );
    Some(Notice::new(Kind::OutOfDescriptors, message).remedy(descriptors::REMEDY))
}

fn store_unavailable(reason: NotReady) -> Option<Notice> {
    if let NotReady::Draining | NotReady::NoSigningKeys = reason {
        return None;
    }

    let message = format!("new keys are refused ({})", reason.description());
    let problem = Notice::new(Kind::StoreUnavailable, message)
        .remedy("run `oncegate doctor`, and see docs/troubleshooting.md");
    Some(problem)
}

fn not_durable(risk: String) -> Notice {
    Notice::new(Kind::StoreNotDurable, risk).remedy("correct this before you go live")
}

fn data_loss(detected_at: Option<WallMillis>, now: WallMillis) -> Option<Notice> {
    let detected_at = detected_at.filter(|time| now.since(*time) <= INCIDENT_PERIOD)?;

    let message = format!(
        "the store was found to have lost records at {}",
        timestamp::rfc3339_seconds(detected_at)
    );
    let remedy = "retries of earlier requests execute again, so check the API for duplicates";
    Some(Notice::new(Kind::DataLoss, message).remedy(remedy))
}

fn unresolved(unknown: UnknownCount) -> Option<Notice> {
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
    Some(Notice::new(Kind::Unresolved, message).remedy(UNKNOWN_REMEDY))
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
