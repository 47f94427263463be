//! Verifies a route's probe against real traffic (`probe.verify`).
//!
//! Directly after an execution has succeeded, its probe must find it. A probe that does not, for
//! example because it reads a search index, could also miss an operation whose outcome is unknown,
//! and the retry would be a duplicate. Its "not executed" is therefore trusted only if it has found
//! an operation, and missed none in the last hour.
//!
//! An operation in another state counts as found, because an API may answer 201 while a payment is
//! pending. The probe does not say "not executed" about it, so it causes no duplicate.

use std::{sync::Arc, time::Duration};

use http::HeaderMap;
use oncegate_core::{
    idempotency::{Claim, ProbePlan, RecordId, State, probe::control::Control},
    routes::Route,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Failure, Probed, Proof, Subject, read_subject, run_for_client};
use crate::{
    proxy::{ConfigSnapshot, Proxy, protect::operation::Operation, request::InboundHead},
    runtime::boot_time::BootTime,
    telemetry::metrics::{ProbeVerdict, RouteEvent},
    upstream::WaitState,
};

/// The shortest time between two verifications of a route.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// How long a probe is distrusted after a miss, and how long the report shows a failed control.
const FAILURE_MEMORY: Duration = Duration::from_secs(3600);

/// Whether a probe has shown that it can say "not executed" about an operation that does not exist.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Absence {
    /// No control has given a verdict other than "executed".
    #[default]
    Untested,
    /// A control said "not executed".
    Shown,
    /// A control was inconclusive. For example, it got a list that may have further pages, and
    /// so could not rule the operation out.
    NotShown,
}

/// What this instance has learnt about one route's probe, under its current settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    last_started: Option<BootTime>,
    pub(crate) has_found: bool,
    /// Whether a verification has found its operation in the state of a success.
    pub(crate) has_confirmed: bool,
    last_miss: Option<Miss>,
    last_failed_control: Option<BootTime>,
    /// The number of verifications since the last find or miss.
    pub(crate) inconclusive_in_a_row: u32,
    /// The latest verdict of a control, other than "executed".
    pub(crate) absence: Absence,
}

/// A verification that did not find its operation.
#[derive(Clone, Copy, Debug)]
struct Miss {
    at: BootTime,
    record_id: RecordId,
}

impl History {
    /// Returns the record of the latest miss, if that was in the hour before `now`.
    pub(crate) fn recent_miss(&self, now: BootTime) -> Option<RecordId> {
        let miss = self.last_miss?;
        (now.since(miss.at) < FAILURE_MEMORY).then_some(miss.record_id)
    }

    /// Returns whether the control of a verification or of a retry's probe has said "executed" in
    /// the hour before `now`.
    pub(crate) fn has_failed_control(&self, now: BootTime) -> bool {
        self.last_failed_control
            .is_some_and(|time| now.since(time) < FAILURE_MEMORY)
    }

    fn is_due(&self, now: BootTime) -> bool {
        self.last_started
            .is_none_or(|started| now.since(started) >= INTERVAL)
    }

    /// Returns whether a verification is due. If so, the next one is due an interval from `now`.
    fn try_start(&mut self, now: BootTime) -> bool {
        let is_due = self.is_due(now);
        if is_due {
            self.last_started = Some(now);
        }
        is_due
    }

    fn reason_to_distrust(&self, now: BootTime) -> Option<&'static str> {
        if self.recent_miss(now).is_some() {
            Some("a check of this probe has missed an executed operation in the last hour")
        } else if !self.has_found {
            Some("no check of this probe has found an operation yet on this instance")
        } else {
            None
        }
    }
}

/// This instance's verifications, with one entry for each route and each version of its probe
/// settings.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    entries: Mutex<Vec<Entry>>,
}

#[derive(Debug)]
struct Entry {
    route: Arc<Route>,
    history: History,
}

impl Verifications {
    /// Returns why a "not executed" from the probe of `route` must not be acted on, or `None` if
    /// the probe can be trusted.
    pub(super) fn reason_to_distrust(&self, route: &Arc<Route>) -> Option<&'static str> {
        self.history(route).reason_to_distrust(BootTime::now())
    }

    pub(crate) fn history(&self, route: &Arc<Route>) -> History {
        self.with_history(route, |history| history.clone())
    }

    fn with_history<T>(&self, route: &Arc<Route>, action: impl FnOnce(&mut History) -> T) -> T {
        let mut entries = self.entries.lock();

        for entry in entries.iter_mut() {
            if has_same_probe(&entry.route, route) {
                return action(&mut entry.history);
            }
        }

        let mut history = History::default();
        let result = action(&mut history);
        entries.push(Entry {
            route: Arc::clone(route),
            history,
        });
        result
    }
}

/// Returns whether a verification of one route also holds for the other. They are then the same
/// route, or two versions of it from before and after a reload that did not affect its probe.
pub(super) fn has_same_probe(one: &Route, other: &Route) -> bool {
    if std::ptr::eq(one, other) {
        return true;
    }

    // An operator first watches the verifications and then adds `probe.settle`, which they do not
    // use. That change must not discard their results.
    let without_settle = |plan: &ProbePlan| ProbePlan {
        settle: None,
        ..plan.clone()
    };
    one.name == other.name
        && one.policy.stamp == other.policy.stamp
        && one.policy.probe().map(without_settle) == other.policy.probe().map(without_settle)
}

/// Records the control of a verification or of a retry's probe, if it had one.
pub(super) fn record_control(
    proxy: &Proxy,
    config: &ConfigSnapshot,
    route: &Arc<Route>,
    control: Option<Control>,
) {
    let Some(control) = control else {
        return;
    };

    proxy
        .verifications
        .with_history(route, |history| match control {
            Control::Executed => history.last_failed_control = Some(BootTime::now()),
            Control::NotExecuted => history.absence = Absence::Shown,
            // This control has not failed: it shows that the probe does not always say "executed".
            Control::Inconclusive => history.absence = Absence::NotShown,
        });

    if control == Control::Executed {
        config
            .route_metrics(route)
            .record(RouteEvent::FailedControl);
    }
}

/// What a verification needs from the client's request, which may end before the verification does.
/// `release_verification` uses it too.
pub(super) struct VerificationContext {
    pub(super) proxy: Arc<Proxy>,
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) route: Arc<Route>,
    pub(super) record_id: RecordId,
    inbound: Arc<InboundHead>,
    caller_headers: HeaderMap,
}

impl VerificationContext {
    pub(super) fn new(operation: &Operation<'_>, claim: &Claim) -> Self {
        let context = operation.context;

        Self {
            proxy: Arc::clone(&context.proxy),
            config: Arc::clone(&context.config),
            route: Arc::clone(operation.route),
            record_id: claim.id,
            inbound: Arc::clone(&context.inbound),
            caller_headers: operation.request.headers.clone(),
        }
    }

    /// Runs the route's probe. It does not count towards `upstream.max_connections`, because a
    /// verification must not cause a client's request to be rejected or delayed.
    pub(super) async fn probe(&self, subject: Subject) -> Probed {
        run_for_client(
            &self.proxy,
            &self.config,
            (&self.inbound, &self.caller_headers),
            &self.route,
            subject,
            None,
            &WaitState::Direct,
        )
        .await
    }

    /// Probes for an operation that has succeeded, and records the result in the history and the
    /// metrics. Does nothing if another verification has started since [`prepare`], or if the
    /// upstream is down.
    async fn verify_success(&self, subject: Subject) {
        if self.config.probe_upstream(&self.route).is_down() {
            return;
        }

        let has_started = self.with_history(|history| history.try_start(BootTime::now()));
        if !has_started {
            return;
        }

        let Probed {
            outcome, control, ..
        } = self.probe(subject).await;
        record_control(&self.proxy, &self.config, &self.route, control);

        let verdict = match outcome {
            Ok(Proof::Executed(_)) => {
                self.with_history(|history| history.has_confirmed = true);
                self.record_find()
            }
            Err(Failure::OtherState(_)) => self.record_find(),
            Ok(Proof::NotExecuted) => self.record_miss(),
            Err(failure) => self.record_inconclusive(&failure),
        };

        let metrics = self.config.route_metrics(&self.route);
        metrics.probe_checks.inc(verdict);
    }

    fn record_find(&self) -> ProbeVerdict {
        self.with_history(|history| {
            history.inconclusive_in_a_row = 0;
            history.has_found = true;
        });
        ProbeVerdict::Executed
    }

    fn record_miss(&self) -> ProbeVerdict {
        self.with_history(|history| {
            history.inconclusive_in_a_row = 0;
            history.last_miss = Some(Miss {
                at: BootTime::now(),
                record_id: self.record_id,
            });
        });

        tracing::warn!(
            record_id = %self.record_id, route = %self.route.name,
            "probe missed an operation that the API had just confirmed; either the API did not \
             keep it, or the probe is wrong and could cause duplicates; this instance executes no \
             unknown outcome of the route again for an hour; see \
             docs/troubleshooting.md#a-probe-fails-its-checks"
        );
        ProbeVerdict::NotExecuted
    }

    fn record_inconclusive(&self, error: &Failure) -> ProbeVerdict {
        let in_a_row = self.with_history(|history| {
            history.inconclusive_in_a_row = history.inconclusive_in_a_row.saturating_add(1);
            history.inconclusive_in_a_row
        });

        tracing::warn!(
            record_id = %self.record_id, route = %self.route.name, %error, in_a_row,
            "check of the probe was inconclusive"
        );
        ProbeVerdict::Inconclusive
    }

    fn with_history<T>(&self, action: impl FnOnce(&mut History) -> T) -> T {
        self.proxy.verifications.with_history(&self.route, action)
    }
}

/// Prepares a verification of the execution under `claim`, if one is due.
///
/// If the execution succeeds, send to the returned channel, which starts the verification. Dropping
/// the sender cancels it.
pub(in crate::proxy::protect) fn prepare(
    operation: &Operation<'_>,
    claim: &Claim,
) -> Option<oneshot::Sender<()>> {
    let plan = operation.route.policy.probe()?;

    // Only a first attempt is verified. A takeover has the same key and stamp as an earlier
    // attempt, which may have executed too. The probe could find that one instead.
    let is_takeover = claim.previous.is_some();
    if !plan.verify || is_takeover {
        return None;
    }

    // The next interval begins only in `verify_success`, because this execution may still fail.
    let checks = &operation.context.proxy.verifications;
    let is_due = checks.with_history(operation.route, |history| history.is_due(BootTime::now()));
    if !is_due {
        return None;
    }

    let context = VerificationContext::new(operation, claim);
    let attempt = claim.record(State::Claimed).first_attempt();
    let reading_subject = read_subject(operation, attempt);
    let (sender, success) = oneshot::channel();

    tokio::spawn(async move {
        // The subject is read first, so that the request's body is not kept until the response
        // ends.
        let Some(subject) = reading_subject.await else {
            return;
        };
        let Ok(()) = success.await else {
            return;
        };

        context.verify_success(subject).await;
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

        assert!(history.try_start(at(1)));
        assert!(!history.try_start(at(10)));
        assert!(history.try_start(at(11)));
        assert!(!history.try_start(at(20)));
    }

    #[test]
    fn failed_control_is_remembered_for_an_hour() {
        let history = History {
            last_failed_control: Some(at(1)),
            ..History::default()
        };

        // The hour ends 3600 seconds after the failure at second 1.
        assert!(history.has_failed_control(at(3600)));
        assert!(!history.has_failed_control(at(3601)));
    }

    #[test]
    fn probe_is_trusted_after_a_find_and_an_hour_without_a_miss() {
        // Without a find, the probe is distrusted, even long after a miss.
        let mut history = History::default();
        assert!(history.reason_to_distrust(at(9000)).is_some());

        history.last_miss = Some(Miss {
            at: at(1),
            record_id: RecordId([0; 32]),
        });
        assert!(history.reason_to_distrust(at(9000)).is_some());

        // With a find, it is trusted from one hour after the miss at second 1.
        history.has_found = true;
        assert!(history.reason_to_distrust(at(3600)).is_some());
        assert!(history.reason_to_distrust(at(3601)).is_none());
    }
}
