//! Checks a route's probe against real traffic (`probe.verify`).
//!
//! Directly after an execution has succeeded, its probe must find it. A probe that does not, for example because it
//! reads a search index, could also miss an operation whose outcome is unknown, and the retry would be a duplicate.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Lookup, read_subject};
use crate::{
    idempotency::{Claim, ProbePlan, State, acquire::ProbeOutcome},
    proxy::operation::Operation,
    routes::Route,
    runtime::boot_time::BootTime,
    telemetry::metrics::ProbeVerdict,
};

/// The shortest time between two checks of a route.
const INTERVAL: Duration = Duration::from_secs(10);

/// How long a miss keeps a route from executing again.
const DISTRUST_AFTER_MISS: Duration = Duration::from_secs(3600);

/// This instance's checks, with one entry for each route and each version of its probe settings.
#[derive(Debug, Default)]
pub(in crate::proxy) struct ProbeChecks(Mutex<Vec<(Arc<Route>, History)>>);

#[derive(Debug, Default)]
struct History {
    last_started: Option<BootTime>,
    has_found: bool,
    last_missed: Option<BootTime>,
}

impl History {
    fn is_due(&self, now: BootTime) -> bool {
        self.last_started.is_none_or(|started| now.since(started) >= INTERVAL)
    }

    fn try_start(&mut self, now: BootTime) -> bool {
        let is_due = self.is_due(now);
        if is_due {
            self.last_started = Some(now);
        }
        is_due
    }

    fn distrust(&self, now: BootTime) -> Option<&'static str> {
        if self.last_missed.is_some_and(|missed| now.since(missed) < DISTRUST_AFTER_MISS) {
            Some("a check of this probe has missed an executed operation in the last hour")
        } else {
            (!self.has_found).then_some("no check of this probe has found an operation yet on this instance")
        }
    }
}

impl ProbeChecks {
    /// Returns why a "not executed" from the probe of `route` must not be acted on, if that is so.
    pub(super) fn distrust(&self, route: &Arc<Route>) -> Option<&'static str> {
        self.with_history(route, |history| history.distrust(BootTime::now()))
    }

    fn with_history<T>(&self, route: &Arc<Route>, access: impl FnOnce(&mut History) -> T) -> T {
        let mut entries = self.0.lock();
        let index = entries.iter().position(|(known, _)| has_same_probe(known, route)).unwrap_or_else(|| {
            entries.push((Arc::clone(route), History::default()));
            entries.len() - 1
        });
        access(&mut entries[index].1)
    }
}

/// Returns whether a check of one route also holds for the other. Setting `settle` keeps the results, so that an
/// operator can watch them first.
fn has_same_probe(one: &Route, other: &Route) -> bool {
    let without_settle = |plan: &ProbePlan| ProbePlan { settle: None, ..plan.clone() };
    std::ptr::eq(one, other)
        || (one.name == other.name
            && one.policy.stamp == other.policy.stamp
            && one.policy.probe().map(without_settle) == other.policy.probe().map(without_settle))
}

/// Prepares a check of the execution under `claim`, if one is due. It runs when the returned sender reports success.
pub(in crate::proxy) fn prepare(operation: &Operation<'_>, claim: &Claim) -> Option<oneshot::Sender<()>> {
    let Operation { context, route, .. } = *operation;
    route.policy.probe().filter(|plan| plan.verify && claim.previous.is_none())?;
    context.proxy.probe_checks.with_history(route, |history| history.is_due(BootTime::now())).then_some(())?;
    let (proxy, config, inbound) =
        (Arc::clone(&context.proxy), Arc::clone(&context.config), Arc::clone(&context.inbound));
    let (route, record_id) = (Arc::clone(route), claim.id);
    // The values are read during the execution, so that the body is not held for as long as a response streams.
    let subject = read_subject(operation, claim.record(State::Claimed).first_attempt());
    let (sender, succeeded) = oneshot::channel();
    tokio::spawn(async move {
        let (subject, plan) = (subject.await?, route.policy.probe()?);
        succeeded.await.ok()?;
        proxy.probe_checks.with_history(&route, |history| history.try_start(BootTime::now())).then_some(())?;
        let mut lookup = Lookup {
            upstream: &config.upstream,
            // A check holds no permit, because another request could be refused or delayed for it.
            permit: None,
            memory: &proxy.memory,
            route: &route,
            head: &inbound.parts,
            rewrite: &|head| inbound.rewrite_other(&proxy, &config, head).ok(),
            trace: None,
        };
        let (name, verdict) = (&route.name, lookup.run(plan, subject).await);
        config.route_metrics(&route).record_probe_check(match verdict {
            Ok(ProbeOutcome::Executed(_)) => {
                proxy.probe_checks.with_history(&route, |history| history.has_found = true);
                ProbeVerdict::Executed
            }
            Ok(_) => {
                proxy.probe_checks.with_history(&route, |history| history.last_missed = Some(BootTime::now()));
                tracing::warn!(
                    %record_id, route = %name,
                    "probe missed an operation that was just executed, so it could cause duplicates; this instance \
                     executes no unknown outcome of the route again for an hour; see docs/guides/probes.md"
                );
                ProbeVerdict::NotExecuted
            }
            Err(error) => {
                tracing::info!(%record_id, route = %name, %error, "check of the probe was inconclusive");
                ProbeVerdict::Inconclusive
            }
        });
        Some(())
    });
    Some(sender)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1000)
    }

    #[test]
    fn checks_are_ten_seconds_apart() {
        let mut history = History::default();
        assert_eq!([1, 10, 11, 20].map(|time| history.try_start(at(time))), [true, false, true, false]);
    }

    #[test]
    fn probe_is_trusted_after_a_find_and_an_hour_without_a_miss() {
        let missed = History { last_missed: Some(at(1)), ..History::default() };
        assert!(History::default().distrust(at(9000)).is_some() && missed.distrust(at(9000)).is_some());
        let found = History { has_found: true, ..missed };
        assert!(found.distrust(at(3600)).is_some() && found.distrust(at(3601)).is_none());
    }
}
