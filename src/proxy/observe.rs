//! Counts what traffic shows. The module `report` decides what the counts mean.
//!
//! Nothing here returns a value that a request acts on, and an execution is examined only after
//! the store's write. An observation therefore cannot change an outcome.

mod duplicates;
mod durations;
pub(super) mod missed_when;
pub(crate) mod peers;
pub(crate) mod route;
pub(crate) mod running;
pub(crate) mod shadow;
pub(crate) mod tally;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use oncegate_core::{
    idempotency::{
        Admission, ClaimRequest, IdempotencyKey, PassthroughReason, Rejection, RequestDetails,
        RouteName, WallMillis, effect::Effect, policy::Mode, shadow::UnmatchedPaths,
    },
    routes::{Route, RouteTable},
};
use parking_lot::Mutex;

pub(super) use self::route::RouteObservations;
use self::{
    duplicates::{RecentExecutions, Started},
    peers::Peers,
    running::RunningCalls,
};
use super::{ConfigSnapshot, request::RequestContext};
use crate::{
    fault::Cause,
    telemetry::{
        metrics::{RouteEvent, Sample},
        timestamp,
    },
};

/// What this instance has observed since its startup.
#[derive(Default)]
pub(crate) struct Observations {
    /// Like a route's metrics, these outlast reloads. Requests find them in their snapshot.
    routes: Mutex<HashMap<(RouteName, Mode), Arc<RouteObservations>>>,
    executions: RecentExecutions,
    pub(crate) calls: RunningCalls,
    unmatched: Mutex<UnmatchedPaths>,
    bypassed: Mutex<DayCount>,
    pub(crate) peers: Peers,
}

/// What [`Observations::record_execution`] needs to know about a request.
#[derive(Default)]
pub(super) struct ObservedRequest {
    /// `None` if the request cannot be a suspected duplicate.
    started: Option<Started>,
    details: Option<Arc<RequestDetails>>,
}

impl Observations {
    /// Returns the observations of each route in `table`, by index.
    pub(super) fn of_routes(&self, table: &RouteTable) -> Vec<Arc<RouteObservations>> {
        let mut routes = self.routes.lock();
        table
            .all()
            .map(|route| (route.name.clone(), route.policy.mode))
            .map(|key| Arc::clone(routes.entry(key).or_default()))
            .collect()
    }

    /// Counts a request that has been routed. `has_key` matters only if it is passed through.
    pub(super) fn record_request(
        &self,
        context: &RequestContext,
        admission: &Admission,
        has_key: bool,
    ) {
        let (request, route) = (&context.inbound.parts, context.route());
        context.config.set_matched(route);

        // Paths may contain secrets, so listing them requires `log.path`.
        if context.config.settings.log_path && route.is_fallback() {
            let mut unmatched = self.unmatched.lock();
            unmatched.add(request.method.as_str(), request.uri.path());
        }

        match admission {
            Admission::Passthrough(reason) => record_passthrough(context, *reason, has_key),
            Admission::Reject(Rejection::KeyMissing) => {
                let observations = context.config.observations(route);
                observations.record_without_key(&request.headers);
            }
            Admission::Protect(_)
            | Admission::Reject(_)
            | Admission::Shadow(_)
            | Admission::NeedsBody => {}
        }
    }

    /// Copies what is needed of a request that is about to execute.
    pub(super) fn prepare(
        &self,
        route: &Route,
        key: &IdempotencyKey,
        claim: &ClaimRequest,
        is_caller_verified: bool,
    ) -> ObservedRequest {
        // A verified caller keeps its ID when its credential changes, and all equal requests share
        // a `request-hash` key. In both cases, another caller's equal request is not a retry.
        let is_comparable = !is_caller_verified && !key.is_request_hash();

        ObservedRequest {
            started: is_comparable.then(|| self.executions.start(route, key, claim)),
            details: claim.details.clone(),
        }
    }

    /// Records how an execution has ended.
    pub(super) fn record_execution(
        &self,
        config: &ConfigSnapshot,
        route: &Route,
        request: &ObservedRequest,
        effect: Effect,
    ) {
        // Anyone can send requests that fail, so they must not displace or cause any finding.
        if effect == Effect::Failed {
            return;
        }

        let observations = config.observations(route);
        if let Some(details) = &request.details {
            observations.record_fields(route, details, effect);
        }

        if let Some(started) = &request.started {
            let is_suspected = self.executions.insert(started, timestamp::now(), effect);
            if is_suspected {
                config
                    .route_metrics(route)
                    .record(RouteEvent::SuspectedDuplicate);
                observations.warn_of_duplicate(route, &started.id);
            }
        }
    }

    /// Counts a request that is forwarded without a claim, because the store is down.
    pub(super) fn record_bypass(&self) {
        self.bypassed.lock().add(timestamp::now());
    }

    pub(crate) fn bypassed_in_last_day(&self, now: WallMillis) -> u64 {
        self.bypassed.lock().total(now)
    }

    pub(crate) fn busiest_unmatched(&self) -> BTreeMap<String, u64> {
        self.unmatched.lock().busiest()
    }

    /// Returns the metrics of every route that has been in shadow mode.
    pub(super) fn shadow_samples(&self) -> Vec<Sample> {
        self.routes
            .lock()
            .iter()
            .filter(|((_, mode), _)| *mode == Mode::Shadow)
            .flat_map(|((name, _), route)| route.shadow_samples(name))
            .collect()
    }
}

fn record_passthrough(context: &RequestContext, reason: PassthroughReason, has_key: bool) {
    let config = &context.config;
    let (request, route) = (&context.inbound.parts, context.route());
    let observations = config.observations(route);

    if reason == PassthroughReason::Undecided {
        config.route_metrics(route).record(RouteEvent::Undecided);
    }
    let cause = match reason {
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            observations.record_without_key(&request.headers);
            "its route does not read that header; check `key.sources`"
        }
        PassthroughReason::NoCaller => return observations.record_without_key(&request.headers),
        PassthroughReason::Method => {
            if has_key && !request.method.is_safe() {
                observations.record_unprotected_method(&request.method);
            }
            "no route for its path lists its method; add it to `methods`"
        }
        PassthroughReason::Off if route.template().is_none() => {
            "it matches no route; set `log.path = true` to see its path"
        }
        PassthroughReason::Grpc => "gRPC is not supported",
        PassthroughReason::NotObserved => {
            let reason = Cause::no_fault("the body that `when` needs was not read to its end");
            return observations.record_not_observed(route, reason);
        }
        PassthroughReason::Off | PassthroughReason::Preflight => return,
    };
    if !has_key {
        return;
    }

    let method_if_first = context.proxy.metrics.record_ignored_key(&request.method);
    if let Some(method) = method_if_first {
        tracing::warn!(
            method, route = %route.name,
            "a request with an idempotency key was forwarded unprotected, because {cause} (logged \
             once per method)"
        );
    }
}

/// Counts the events of the last 24 hours.
#[derive(Default)]
struct DayCount {
    by_minute: BTreeMap<u64, u64>,
}

impl DayCount {
    const MINUTES: u64 = 24 * 60;

    fn add(&mut self, now: WallMillis) {
        *self.by_minute.entry(now.0 / 60_000).or_default() += 1;
        if self.by_minute.len() as u64 > Self::MINUTES + 1 {
            self.by_minute.pop_first();
        }
    }

    fn total(&self, now: WallMillis) -> u64 {
        let first = (now.0 / 60_000).saturating_sub(Self::MINUTES);
        self.by_minute.range(first..).map(|(_, count)| count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_covers_one_day_in_bounded_memory() {
        let minute = |number: u64| WallMillis(number * 60_000);
        let mut count = DayCount::default();
        for number in 0..=2000 {
            count.add(minute(number));
            count.add(minute(number));
        }

        assert_eq!(count.by_minute.len(), 1441);
        assert_eq!(count.total(minute(2000 + 1440)), 2);
        assert_eq!(count.total(minute(2000 + 1441)), 0);
    }
}
