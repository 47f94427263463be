//! Derives the one list of findings, which decides both the colors and `oncegate report --check`.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use oncegate_core::{
    idempotency::{
        RecordId, WallMillis,
        policy::{Mode, response_conditions::ReleaseCause, risk::Risk},
    },
    routes::{AllOff, Route},
};

use super::{
    Instance, checks,
    document::{
        Party,
        Severity::{self, Error, Note, Warning},
    },
    evidence::{self, Evidence},
    traffic::Traffic,
    untrusted_proxy::UntrustedProxy,
};
use crate::{
    answer::Answer,
    fault::Fault,
    proxy::{
        cause,
        observe::route::{ChangedHeaders, FieldCount},
    },
    runtime::{boot_time::BootTime, descriptors},
    store::checks::unresolved::UnknownCount,
    telemetry::metrics::RouteEvent,
    upstream::{CheckAnswer, CheckResult},
};

/// How long a probe or a late response has to resolve an unknown outcome. The alert
/// `OncegateOutcomeUnknown` waits as long.
const MAX_UNKNOWN_AGE: Duration = Duration::from_mins(15);

/// How long a data loss remains an error.
const DATA_LOSS_PERIOD: Duration = Duration::from_hours(24);

/// Fewer inconclusive verifications in a row may be due to a restart of the upstream.
pub(super) const MIN_INCONCLUSIVE: u32 = 3;

/// A reference or a stamp is reported once this many executions have lacked it.
const MIN_WITHOUT_FIELD: u64 = 10;

pub(super) struct Finding<'a> {
    pub(super) kind: Kind<'a>,
    pub(super) severity: Severity,
    pub(super) routes: BTreeSet<&'a str>,
}

/// The findings that name each route. Searching all findings for each route would be quadratic.
pub(super) struct ByRoute<'a>(HashMap<&'a str, Vec<&'a Finding<'a>>>);

impl<'a> ByRoute<'a> {
    pub(super) fn new(findings: &'a [Finding<'a>]) -> Self {
        let mut by_route: HashMap<_, Vec<_>> = HashMap::new();
        for finding in findings {
            for route in &finding.routes {
                by_route.entry(*route).or_default().push(finding);
            }
        }
        Self(by_route)
    }

    pub(super) fn of(&self, route: &str) -> impl Iterator<Item = &'a Finding<'a>> {
        self.0.get(route).into_iter().flatten().copied()
    }
}

/// What a finding is about. `docs/reference/report.md` describes each kind. A `u64` is a count.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Kind<'a> {
    Fault(Fault, Box<Evidence<'a>>),
    ApiRefusing(Vec<&'a Traffic<'a>>),
    DataLoss {
        detected_at: WallMillis,
    },
    Bypassed(u64),
    ReloadFailed,
    Unresolved(UnknownCount),
    /// No outcome is known to be unknown, but the count may have missed some.
    Uncounted,
    #[strum(serialize = "unresolved")]
    LongUnresolved(UnknownCount),
    HealthCheck(CheckResult),
    StoreNotDurable(String),
    AllOff(AllOff),
    UnparsableRequests(u64),
    UntrustedProxy(UntrustedProxy),

    Risk(Risk),
    ShadowDuplicates {
        count: u64,
        has_hashes: bool,
    },
    SuspectedDuplicates(u64),
    ChangedHeader(ChangedHeaders),
    ReplayedOtherBody(u64),
    UndecidedRequests(u64),
    MissedWhen {
        count: u64,
        /// The fields of the conditions that were false.
        fields: BTreeSet<String>,
    },
    UnprotectedMethod(Vec<String>),
    ReferenceMissing(&'a str, FieldCount),
    StampMissing(&'a str, FieldCount),
    ProbeMissed(RecordId),
    ProbeControl,
    ProbeInconclusive(u32),
    ReleasedButExecuted(ReleaseCause),
}

impl Kind<'_> {
    /// Returns `None` if this is too little or too old to be a finding.
    fn severity(&self, now: WallMillis) -> Option<Severity> {
        match self {
            Self::Fault(fault, evidence) => Some(evidence.severity(*fault)),
            Self::ApiRefusing(routes) => (!routes.is_empty()).then_some(Warning),
            Self::DataLoss { detected_at } => {
                (now.since(*detected_at) <= DATA_LOSS_PERIOD).then_some(Error)
            }
            Self::Bypassed(count) | Self::ShadowDuplicates { count, .. } => {
                (*count > 0).then_some(Error)
            }
            Self::Unresolved(unknown) => (unknown.totals.count > 0).then_some(Warning),
            Self::Uncounted => Some(Note),
            Self::UntrustedProxy(proxy) if proxy.has_most_requests => Some(Error),
            // Any client on a private network can cause this, so it must not fail the check.
            Self::UntrustedProxy(_) => Some(Warning),
            // A stranger can cause each of these, so none may fail the check.
            Self::UnparsableRequests(count)
            | Self::SuspectedDuplicates(count)
            | Self::ReplayedOtherBody(count)
            | Self::MissedWhen { count, .. }
            | Self::UndecidedRequests(count) => (*count > 0).then_some(Note),
            Self::ChangedHeader(changed) => (changed.requests > 0).then_some(Note),
            Self::UnprotectedMethod(methods) => (!methods.is_empty()).then_some(Note),
            // A stranger can get doubtful responses, and must not fail the check with them.
            Self::ReferenceMissing(_, count) | Self::StampMissing(_, count) => {
                if count.succeeded >= MIN_WITHOUT_FIELD {
                    return Some(Error);
                }
                (count.succeeded + count.doubtful >= MIN_WITHOUT_FIELD).then_some(Note)
            }
            Self::ProbeInconclusive(count) => (*count >= MIN_INCONCLUSIVE).then_some(Error),
            Self::LongUnresolved(_)
            | Self::ReloadFailed
            | Self::ProbeMissed(_)
            | Self::ProbeControl
            | Self::ReleasedButExecuted(_) => Some(Error),
            // A slow address still gets requests, and nothing else shows that an idle API hangs.
            Self::HealthCheck(result) if result.answer == CheckAnswer::Slow => Some(Warning),
            Self::HealthCheck(_) | Self::StoreNotDurable(_) | Self::AllOff(_) | Self::Risk(_) => {
                Some(Note)
            }
        }
    }

    fn unresolved(checks: &checks::Checks) -> Self {
        let unknown = checks.unknown;
        if unknown.totals.oldest_age > MAX_UNKNOWN_AGE {
            return Self::LongUnresolved(unknown);
        }

        // An outage of the store is a finding of its own, and explains the missing count.
        let is_store_down = checks.failed.iter().any(|check| check.is_store_outage());
        if unknown.totals.count == 0 && !unknown.is_exact() && !is_store_down {
            return Self::Uncounted;
        }
        Self::Unresolved(unknown)
    }
}

impl Instance<'_> {
    /// Returns all findings, with the most urgent first.
    pub(super) fn findings(&self) -> Vec<Finding<'_>> {
        let Self {
            config,
            checks,
            traffic,
            ..
        } = self;
        let mut candidates = Vec::new();

        for (fault, evidence) in
            evidence::collect(traffic, &checks.failed, config.loaded_at, self.now)
        {
            let routes = evidence.routes().map(|traffic| traffic.route).collect();
            candidates.push((Kind::Fault(fault, Box::new(evidence)), routes));
        }

        let refused = Vec::from_iter(traffic.iter().filter(|route| route.is_refused()));
        let routes = refused.iter().map(|traffic| traffic.route).collect();
        candidates.push((Kind::ApiRefusing(refused), routes));

        for kind in self.general_candidates() {
            candidates.push((kind, BTreeSet::new()));
        }
        for route in config.routes.routes.iter().chain([&config.routes.defaults]) {
            for kind in self.route_candidates(route) {
                candidates.push((kind, BTreeSet::from([&*route.name.0])));
            }
        }

        let mut findings = Vec::from_iter(candidates.into_iter().filter_map(|(kind, routes)| {
            Some(Finding {
                severity: kind.severity(self.now)?,
                kind,
                routes,
            })
        }));
        findings.sort_by_key(|finding| Reverse(finding.urgency()));
        findings
    }

    fn general_candidates(&self) -> Vec<Kind<'_>> {
        let Self { proxy, config, .. } = self;

        let data_loss = proxy.store.last_data_loss();
        let mut kinds = Vec::from_iter(data_loss.map(|detected_at| Kind::DataLoss { detected_at }));
        let risks = proxy.store.durability_risks();
        kinds.extend(risks.into_iter().map(Kind::StoreNotDurable));

        // Both exceptions are findings of their own, which explain the failed health checks.
        if !config.upstream.is_down() && !descriptors::are_exhausted() {
            let results = checks::unhealthy_addresses(&config.upstream);
            kinds.extend(results.into_iter().map(Kind::HealthCheck));
        }

        if proxy.metrics.has_last_reload_failed() {
            kinds.push(Kind::ReloadFailed);
        }
        let proxies = proxy.observations.peers.untrusted_proxies(self.now);
        kinds.extend(UntrustedProxy::find(proxies, &config.settings).map(Kind::UntrustedProxy));
        kinds.extend(config.routes.all_off().map(Kind::AllOff));
        kinds.extend([
            Kind::unresolved(&self.checks),
            Kind::Bypassed(proxy.observations.bypassed_in_last_day(self.now)),
            Kind::UnparsableRequests(proxy.metrics.unparsable_requests.get()),
        ]);
        kinds
    }

    fn route_candidates<'a>(&self, route: &'a Arc<Route>) -> Vec<Kind<'a>> {
        let mode = self.traffic[route.index].mode;
        let counts = self.config.observations(route).counts();
        let metrics = self.config.route_metrics(route);

        let mut kinds = Vec::new();
        if mode != Mode::Off {
            kinds.extend(Risk::of(&route.policy).into_iter().map(Kind::Risk));
        }
        // Without any here, those of another instance are the finding `other-instance`.
        if self.counts[route.index].get("accepted_repeats") > 0
            && let Some(total) = self.total(route, Mode::Shadow)
        {
            kinds.push(Kind::ShadowDuplicates {
                count: total.get("accepted_repeats"),
                has_hashes: total.get("repeated_hashes") > 0,
            });
        }
        kinds.extend([
            Kind::SuspectedDuplicates(metrics.count(RouteEvent::SuspectedDuplicate)),
            Kind::ChangedHeader(counts.changed_headers),
            Kind::ReplayedOtherBody(metrics.count(RouteEvent::ReplayedOtherBody)),
            Kind::UndecidedRequests(metrics.count(RouteEvent::Undecided)),
            self.missed_when(route),
            Kind::UnprotectedMethod(counts.unprotected_methods.0),
        ]);

        for field in &route.own_fields.references {
            let missing = counts.references.missing(field);
            kinds.extend(missing.map(|count| Kind::ReferenceMissing(field, count)));
        }
        if let Some(field) = &route.own_fields.stamp {
            let missing = counts.stamps.missing(field);
            kinds.extend(missing.map(|count| Kind::StampMissing(field, count)));
        }

        if mode == Mode::Enforce && route.policy.probe().is_some() {
            let (probe, now) = (self.proxy.verifications.history(route), BootTime::now());
            kinds.extend(probe.recent_miss(now).map(Kind::ProbeMissed));
            kinds.extend(probe.has_failed_control(now).then_some(Kind::ProbeControl));
            kinds.push(Kind::ProbeInconclusive(probe.inconclusive_in_a_row));

            let causes = self.proxy.release_verifications.wrong_causes(route);
            kinds.extend(causes.into_iter().map(Kind::ReleasedButExecuted));
        }
        kinds
    }

    fn missed_when(&self, route: &Route) -> Kind<'static> {
        let config = self.config;
        let (mut count, mut fields) = (0, BTreeSet::new());

        for (index, tally) in config.observations(route).missed_when.read(self.now) {
            // A reload may have corrected the condition.
            if tally.last_at >= config.loaded_at
                && let Some(condition) = route.matcher.when.get(index)
            {
                count += tally.count();

                // Even a literal value may be a secret.
                let text = condition.to_string();
                let field = text.split('=').next().unwrap_or_default();
                fields.insert(field.trim_end_matches('~').to_owned());
            }
        }
        Kind::MissedWhen { count, fields }
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "few kinds have these")]
impl Finding<'_> {
    pub(super) fn name(&self) -> &'static str {
        match &self.kind {
            Kind::Fault(fault, _) => fault.into(),
            Kind::Risk(risk) => risk.into(),
            kind => kind.into(),
        }
    }

    pub(super) fn party(&self) -> Option<Party> {
        match &self.kind {
            Kind::Fault(fault, _) => Some(fault.party()),
            Kind::ApiRefusing(_) => Some(Party::Api),
            Kind::HealthCheck(result) if result.answer == CheckAnswer::Slow => Some(Party::Api),
            Kind::ReloadFailed => Some(Party::Oncegate),
            Kind::DataLoss { .. } => Some(Party::Store),
            _ => None,
        }
    }

    /// Returns whether this finding of `route` already tells of its requests that got `answer`.
    pub(super) fn covers(&self, route: &Traffic<'_>, answer: &Answer) -> bool {
        match &self.kind {
            Kind::Fault(fault, _) => route.is_relevant(answer) && answer.fault() == Some(*fault),
            Kind::ApiRefusing(_) => route.is_relevant(answer) && answer.is_general_refusal(),
            Kind::UnprotectedMethod(_) => answer.cause == Some(cause::UNPROTECTED_METHOD),
            Kind::UndecidedRequests(_) => answer.cause == Some(cause::UNDECIDED),
            _ => false,
        }
    }

    fn evidence(&self) -> Option<&Evidence<'_>> {
        match &self.kind {
            Kind::Fault(_, evidence) => Some(evidence),
            _ => None,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.severity == Note && self.evidence().is_some_and(|evidence| evidence.has_stopped)
    }

    /// A failing route fails the check even after its causes have ended, so that cron misses none.
    pub(super) fn fails_check(&self) -> bool {
        self.severity == Error || self.evidence().is_some_and(|evidence| evidence.fails_route)
    }

    /// Among equally severe findings, a failed check is the likely cause of the others.
    fn urgency(&self) -> impl Ord + use<> {
        let check = self.evidence().map(Evidence::check_severity);
        let requests = self.evidence().map(|evidence| evidence.requests().count());
        (self.severity, check, !self.has_ended(), requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::checks::unresolved::UnknownTotals;

    #[test]
    fn data_loss_is_an_error_for_a_day() {
        let loss = Kind::DataLoss {
            detected_at: WallMillis(0),
        };

        assert_eq!(loss.severity(WallMillis(86_400_000)), Some(Error));
        assert_eq!(loss.severity(WallMillis(86_400_001)), None);
    }

    #[test]
    fn unknown_outcome_is_an_error_after_15_minutes() {
        for (age, severity, title) in [
            (900, Warning, "at least 2 unknown outcomes to resolve"),
            (
                901,
                Error,
                "at least 2 outcomes are unknown, and the oldest is 15m 1s old",
            ),
        ] {
            let totals = UnknownTotals {
                count: 2,
                oldest_age: Duration::from_secs(age),
                ..UnknownTotals::default()
            };
            let kind = Kind::unresolved(&checks::Checks {
                failed: Vec::new(),
                unknown: UnknownCount {
                    totals,
                    unreadable: 0,
                    is_complete: false,
                },
            });
            assert_eq!(kind.severity(WallMillis(0)), Some(severity));

            let report = Finding {
                kind,
                severity,
                routes: BTreeSet::new(),
            }
            .report(WallMillis(0));
            assert_eq!((&*report.kind, &*report.title), ("unresolved", title));
        }
    }
}
