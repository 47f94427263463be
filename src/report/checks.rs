//! What checks of the store, the API and the process show, whether or not a request has noticed.

use std::time::Duration;

use super::document::{Party, Severity};
use crate::{
    fault::Fault,
    proxy::{
        Proxy,
        observe::{running::SLOW_CALL, tally::RECENT_MINUTES},
    },
    runtime::descriptors,
    store::checks::{
        suspension::SuspendReason,
        unresolved::UnknownCount,
        usage::{FILLING_RATIO, NEARLY_FULL_RATIO},
    },
    upstream::{CheckAnswer, CheckResult, Upstream},
};

/// A shorter outage of the API is only a warning, because every deploy can cause one.
const LONG_OUTAGE: Duration = Duration::from_mins(1);

/// How long a check that passes again is still reported.
const MEMORY: Duration = Duration::from_mins(RECENT_MINUTES as u64);

/// The admin API supplies the results that need a reply from the store.
pub(crate) struct Checks {
    pub(crate) failed: Vec<FailedCheck>,
    pub(crate) unknown: UnknownCount,
}

pub(crate) enum FailedCheck {
    Readiness(Fault),
    Suspended(SuspendReason),
    /// A check that would fail `/readyz` if a route enforced. No client notices it.
    WhileNotEnforcing(Box<Self>),
    StoreUsage {
        ratio: f64,
    },
    /// This outlasts the shortage, because a report can be fetched only with a free descriptor.
    Descriptors {
        age: Duration,
    },
    /// The API is down because this health check leads back to oncegate.
    Loop(CheckResult),
    /// The latest connection to an API without `health_uri` has failed.
    ApiConnection,
    ApiDown {
        duration: Duration,
        result: Option<CheckResult>,
        waiters: u64,
    },
    /// Requests wait for a short outage to end, so there may be no failed answer that shows it.
    ApiWasDown {
        age: Duration,
    },
    SlowCalls {
        count: u64,
        oldest: Duration,
        waiters: u64,
    },
}

impl FailedCheck {
    pub(super) fn fault(&self) -> Fault {
        match self {
            Self::Readiness(fault) => *fault,
            Self::Suspended(reason) => reason.fault(),
            Self::WhileNotEnforcing(check) => check.fault(),
            Self::StoreUsage { .. } => Fault::StoreFilling,
            Self::Descriptors { .. } => Fault::OutOfDescriptors,
            Self::Loop(_) => Fault::Loop,
            Self::ApiConnection | Self::ApiDown { .. } | Self::ApiWasDown { .. } => {
                Fault::ApiUnreachable
            }
            Self::SlowCalls { .. } => Fault::ApiSlow,
        }
    }

    pub(super) fn is_store_outage(&self) -> bool {
        if let Self::WhileNotEnforcing(check) = self {
            return check.is_store_outage();
        }
        matches!(self, Self::Readiness(fault) if fault.party() == Party::Store)
    }

    pub(super) fn severity(&self) -> Severity {
        match *self {
            Self::Readiness(_) | Self::Suspended(_) | Self::Descriptors { .. } | Self::Loop(_) => {
                Severity::Error
            }
            Self::StoreUsage { ratio } if ratio >= NEARLY_FULL_RATIO => Severity::Error,
            Self::ApiDown { duration, .. } if duration >= LONG_OUTAGE => Severity::Error,
            Self::StoreUsage { .. } | Self::ApiDown { .. } => Severity::Warning,
            Self::ApiConnection | Self::SlowCalls { .. } => Severity::Warning,
            Self::WhileNotEnforcing(_) => Severity::Warning,
            Self::ApiWasDown { .. } => Severity::Note,
        }
    }
}

impl Checks {
    /// Adds the checks that read only this process's memory.
    pub(super) fn add_local(&mut self, proxy: &Proxy, upstream: &Upstream) {
        let failed = &mut self.failed;

        let exhaustion = descriptors::time_since_exhaustion().filter(|age| *age <= MEMORY);
        failed.extend(exhaustion.map(|age| FailedCheck::Descriptors { age }));

        // A full store that is only a warning must not hide the error about its usage.
        let is_full = failed
            .iter()
            .any(|check| check.fault() == Fault::StoreFull && check.severity() == Severity::Error);
        let ratio = proxy.store.measured_usage().unwrap_or_default();
        if ratio >= FILLING_RATIO && !is_full {
            failed.push(FailedCheck::StoreUsage { ratio });
        }

        let waiters = proxy.in_flight.waiters() as u64;
        failed.extend(check_api(upstream, waiters));

        let calls = running_calls(proxy);
        if let Some(&oldest) = calls.iter().max().filter(|age| **age >= SLOW_CALL) {
            failed.push(FailedCheck::SlowCalls {
                count: calls.len() as u64,
                oldest,
                // An outage already counts the waiters.
                waiters: if upstream.is_down() { 0 } else { waiters },
            });
        }
    }
}

fn check_api(upstream: &Upstream, waiters: u64) -> Option<FailedCheck> {
    let Some(availability) = upstream.availability() else {
        let has_failed = upstream.is_unreachable();
        return has_failed.then_some(FailedCheck::ApiConnection);
    };
    // No health check can run without a descriptor, so the results may be old.
    if descriptors::are_exhausted() {
        return None;
    }

    let Some(duration) = availability.outage_duration() else {
        let age = availability.time_since_outage()?;
        return (age < MEMORY).then_some(FailedCheck::ApiWasDown { age });
    };

    // Every address is down, so one shows the cause. `oncegate doctor` has the others.
    Some(match unhealthy_addresses(upstream).into_iter().next() {
        Some(result) if result.answer == CheckAnswer::Loop => FailedCheck::Loop(result),
        result => FailedCheck::ApiDown {
            duration,
            result,
            waiters,
        },
    })
}

pub(super) fn unhealthy_addresses(upstream: &Upstream) -> Vec<CheckResult> {
    let availability = upstream.availability();
    let all = availability.map_or_default(|checks| checks.results());

    let unhealthy = all.iter().filter(|result| result.needs_attention(&all));
    unhealthy.cloned().collect()
}

/// Returns how long each call to the upstream has been running.
pub(super) fn running_calls(proxy: &Proxy) -> Vec<Duration> {
    let mut starts = proxy.in_flight.running_since();
    starts.extend(proxy.observations.calls.running_since());
    starts.iter().map(|start| start.elapsed()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_an_error_after_a_minute() {
        let down = |seconds| FailedCheck::ApiDown {
            duration: Duration::from_secs(seconds),
            result: None,
            waiters: 0,
        };

        assert_eq!(down(59).severity(), Severity::Warning);
        assert_eq!(down(60).severity(), Severity::Error);
    }

    #[test]
    fn store_is_an_error_from_70_percent() {
        let severity = |ratio| FailedCheck::StoreUsage { ratio }.severity();

        assert_eq!(severity(0.699), Severity::Warning);
        assert_eq!(severity(0.7), Severity::Error);
    }
}
