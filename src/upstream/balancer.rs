//! Chooses the upstream address for a request, and learns from the result.
//!
//! A request first gets one address from [`Balancer::choose`]. If it cannot reuse a connection to
//! that address, it tries the [`Balancer::candidates`] in order, until one provides a connection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::Response;
use oncegate_core::idempotency::policy::declares_not_executed;
use parking_lot::Mutex;

use super::{
    Availability, ConnectError, Connection, Destination, Endpoint, SendError, SendState, Settings,
    UpstreamBody, dns::Resolver, passive_health::SkipState,
};

/// An address can become `Failing` after this many consecutive missing answers or gateway errors.
/// Fewer can be caused by a restart or by one request.
const MAX_FAILURES: u32 = 3;

/// The upstream's addresses, their health, and whose turn it is.
#[derive(Debug)]
pub(super) struct Balancer {
    pub(super) resolver: Resolver,
    /// It exists without health checks too, because a reload can remove them while requests wait.
    pub(super) availability: Arc<Availability>,
    has_health_checks: bool,
    turn: AtomicUsize,
    /// Held while deciding whether one more address may become `Failing`, so that concurrent
    /// failures cannot exceed the limit in [`Balancer::record_failure`].
    failing_limit_lock: Mutex<()>,
}

impl Balancer {
    /// Keeps what `previous`, the balancer from before a reload, knows from DNS and health checks.
    pub(super) fn new(settings: &Settings, previous: Option<&Self>) -> Self {
        Self {
            resolver: Resolver::new(settings, previous.map(|old| &old.resolver)),
            availability: previous.map_or_default(|old| Arc::clone(&old.availability)),
            has_health_checks: settings.health_uri.is_some(),
            turn: AtomicUsize::new(0),
            failing_limit_lock: Mutex::default(),
        }
    }

    /// Returns the state of the health checks, or `None` without `health_uri`.
    pub(super) fn availability(&self) -> Option<&Arc<Availability>> {
        self.has_health_checks.then_some(&self.availability)
    }

    /// Returns how often the health checks have marked any address down.
    pub(super) fn times_down(&self) -> u64 {
        self.availability().map_or(0, |checks| checks.times_down())
    }

    fn is_up(&self, endpoint: &Endpoint) -> bool {
        self.availability()
            .is_none_or(|checks| checks.is_up(endpoint))
    }

    /// Returns the address to try first, unless `destination` has an order of its own.
    pub(super) fn choose(&self, destination: &Destination, now: Instant) -> Option<Arc<Endpoint>> {
        match destination {
            Destination::Any | Destination::Up => self.take_turn(now),
            Destination::UpAfterWait | Destination::Probed { .. } | Destination::Trial { .. } => {
                None
            }
        }
    }

    /// Returns the next address in round-robin order that is up, if any. It must also be due for
    /// a recovery test if it is skipped, unless the upstream has no other address.
    fn take_turn(&self, now: Instant) -> Option<Arc<Endpoint>> {
        let endpoints = self.resolver.current();
        if let [only] = endpoints.as_slice() {
            return self.is_up(only).then(|| Arc::clone(only));
        }

        for _ in 0..endpoints.len() {
            let turn = self.turn.fetch_add(1, Relaxed);
            let endpoint = &endpoints[turn % endpoints.len()];
            if !self.is_up(endpoint) {
                continue;
            }

            let may_try = !endpoint.passive_health.is_skipped()
                || endpoint.passive_health.claim_recovery_test(now);
            if may_try {
                return Some(Arc::clone(endpoint));
            }
        }
        None
    }

    /// Returns the addresses of `destination`, in the order to try them.
    pub(super) async fn candidates(
        &self,
        destination: &Destination,
        chosen: Option<&Arc<Endpoint>>,
    ) -> Result<Vec<Arc<Endpoint>>, ConnectError> {
        let mut candidates = match destination {
            Destination::Any | Destination::Up => self.by_health(chosen).await?,
            Destination::UpAfterWait => self.availability.up_in_turn(),
            Destination::Probed { endpoint, .. } | Destination::Trial { endpoint, .. } => {
                vec![Arc::clone(endpoint)]
            }
        };

        candidates.retain(|endpoint| self.may_use(endpoint, destination));
        if candidates.is_empty() {
            return Err(ConnectError::Down);
        }

        candidates.sort_by_cached_key(|endpoint| !self.is_up(endpoint));
        Ok(candidates)
    }

    pub(super) fn may_use(&self, endpoint: &Endpoint, destination: &Destination) -> bool {
        if let Destination::Probed { times_down, .. } = destination
            && *times_down != self.times_down()
        {
            return false;
        }

        !destination.needs_up() || self.is_up(endpoint)
    }

    /// Returns all addresses in the order to try them: `first`, which [`Self::take_turn`] has
    /// returned, then those that are `InUse`, then `Failing`, then `Unreachable`.
    async fn by_health(
        &self,
        first: Option<&Arc<Endpoint>>,
    ) -> Result<Vec<Arc<Endpoint>>, ConnectError> {
        let mut candidates = self.resolver.resolved().await?;

        // This is the round-robin order, which the stable sort keeps among equally healthy
        // addresses.
        let start = self.turn.load(Relaxed) % candidates.len();
        candidates.rotate_left(start);

        // `first` sorts before all others, and `SkipState` sorts from best to worst. The sort keys
        // are cached because the states can change during the sort.
        candidates.sort_by_cached_key(|endpoint| {
            let is_first = first.is_some_and(|first| Arc::ptr_eq(first, endpoint));
            let rank = if is_first { 0 } else { 1 };
            (rank, endpoint.passive_health.current())
        });
        Ok(candidates)
    }

    /// Records the `result` of [`Connection::send`] for `endpoint`, an address of `destination`.
    ///
    /// A gateway can accept connections while the application behind it is dead. Only the results
    /// of requests reveal that, so an address whose requests keep failing is skipped. Do not pass a
    /// failure of the client's upload, which says nothing about the address.
    pub(super) fn record_result(
        &self,
        endpoint: &Endpoint,
        destination: &Destination,
        result: Result<&Response<UpstreamBody>, &SendError>,
    ) {
        if result.map_or(true, |response| response.status().is_server_error()) {
            bring_check_forward(endpoint, destination);
        }

        let has_failed = match result {
            Ok(response) => is_gateway_error(response),
            Err(error) => match error.state {
                SendState::HeadIncomplete | SendState::ResponseLost => true,
                // The upstream did not process the request, which can safely be resent. That counts
                // as neither a failure nor a success.
                SendState::NeverWritten | SendState::Refused => return,
            },
        };

        if has_failed {
            self.record_failure(endpoint, Instant::now());
        } else {
            endpoint.passive_health.record_success();
        }
    }

    /// Records a missing answer or a gateway error from `endpoint`, which becomes `Failing` if that
    /// keeps happening.
    ///
    /// At most half of the reachable addresses become `Failing`. The failures may have a cause that
    /// all addresses share, or the requests themselves may cause them. Skipping more addresses
    /// would then not help.
    fn record_failure(&self, endpoint: &Endpoint, now: Instant) {
        let consecutive_failures = endpoint.passive_health.record_failure();
        if consecutive_failures < MAX_FAILURES {
            return;
        }

        let _guard = self.failing_limit_lock.lock();
        let all = self.resolver.current();
        let count = |state| {
            let states = all.iter().map(|other| other.passive_health.current());
            states.filter(|other| *other == state).count()
        };
        let failing = count(SkipState::Failing);
        let reachable = failing + count(SkipState::InUse);
        let max_failing = reachable / 2;
        if failing >= max_failing {
            return;
        }

        let was_in_use = endpoint.passive_health.begin_skip(SkipState::Failing, now);
        if was_in_use {
            tracing::warn!(
                address = %endpoint,
                "skipping an upstream address that keeps giving no answer or returning gateway \
                 errors"
            );
        }
    }
}

/// Asks for an early health check after a protected request has failed. Other requests do not, or
/// a visitor who exceeds the API's rate limit would make the checks exceed it too.
pub(super) fn bring_check_forward(endpoint: &Endpoint, destination: &Destination) {
    if destination.is_restricted() {
        endpoint.check_requested.notify_one();
    }
}

/// Returns how long connecting to `endpoint` may take.
///
/// Half of `time_left` is kept for the `next` address, if there is one. The exception is a `next`
/// that is skipped while `endpoint` is not, because it is less likely to work.
pub(super) fn time_for_attempt(
    endpoint: &Endpoint,
    next: Option<&Arc<Endpoint>>,
    time_left: Duration,
) -> Duration {
    let has_fallback = next.is_some_and(|next| {
        !next.passive_health.is_skipped() || endpoint.passive_health.is_skipped()
    });
    if has_fallback {
        time_left / 2
    } else {
        time_left
    }
}

/// Records for `endpoint` whether connecting to it succeeded.
///
/// If the upstream has only one address, that is not skipped, because no other could take its
/// requests. It may already be skipped, from when DNS listed several. Its results are then
/// recorded, so that it can come up again.
pub(super) fn record_reachability(
    endpoint: &Endpoint,
    result: &Result<Connection, ConnectError>,
    address_count: usize,
) {
    let is_only_address = address_count == 1;
    if is_only_address && !endpoint.passive_health.is_skipped() {
        return;
    }

    match result {
        Ok(_) => endpoint.passive_health.record_reachable(),
        Err(error) if error.is_local() => {}
        Err(error) => endpoint
            .passive_health
            .record_unreachable(error, Instant::now()),
    }
}

/// Returns whether `response` probably comes from a gateway whose application has failed. A
/// deliberate rejection does not count, because skipping a busy instance would overload the others.
fn is_gateway_error(response: &Response<UpstreamBody>) -> bool {
    let status = response.status();
    matches!(status.as_u16(), 502..=504) && !declares_not_executed(status, response.headers())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::{Target, tests::settings};

    fn target(host: &str) -> Target {
        Target::Tcp {
            host: host.to_owned(),
            port: 80,
        }
    }

    fn fixed(hosts: &[&str]) -> Balancer {
        let settings = Settings {
            targets: hosts.iter().map(|host| target(host)).collect(),
            ..settings(target(""))
        };
        Balancer::new(&settings, None)
    }

    /// Takes `count` turns, and returns the last digit of each address, or `-` for a turn without
    /// one. For example, "23" means 10.0.0.2 and then 10.0.0.3.
    fn turns(balancer: &Balancer, now: Instant, count: usize) -> String {
        let next_digit = || match balancer.take_turn(now) {
            Some(endpoint) => endpoint.target.authority().pop().unwrap(),
            None => '-',
        };
        std::iter::repeat_with(next_digit).take(count).collect()
    }

    #[test]
    fn unreachable_address_is_skipped_with_growing_delays() {
        let balancer = fixed(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        let start = Instant::now();
        let first = balancer.take_turn(start).unwrap();

        first
            .passive_health
            .record_unreachable(&ConnectError::ConnectTimeout, start);
        assert_eq!(turns(&balancer, start, 6), "232323");

        let mut tested_at_seconds = Vec::new();
        for second in 0..100 {
            let chosen = turns(&balancer, start + Duration::from_secs(second), 6);
            for _recovery_test in chosen.matches('1') {
                tested_at_seconds.push(second);
            }
        }
        // The delay doubles until it reaches its maximum of 30 seconds.
        assert_eq!(tested_at_seconds, [1, 2, 4, 8, 16, 32, 62, 92]);

        first.passive_health.record_reachable();
        assert_eq!(turns(&balancer, start, 6).matches('1').count(), 2);
    }

    #[test]
    fn failing_addresses_are_skipped_up_to_half_and_until_they_respond() {
        let balancer = fixed(&["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"]);
        let now = Instant::now();
        let all = balancer.resolver.all();
        let [first, _second, third, fourth, fifth] = all.as_slice() else {
            panic!("there should be five addresses");
        };
        let fail = |endpoint: &Endpoint, times: u32| {
            for _ in 0..times {
                balancer.record_failure(endpoint, now);
            }
        };

        // Only consecutive failures count.
        fail(first, MAX_FAILURES - 1);
        first.passive_health.record_success();
        fail(first, MAX_FAILURES - 1);
        assert_eq!(turns(&balancer, now, 5), "12345");

        // All five fail, but only the first two become `Failing`. Connecting does not end that.
        for endpoint in all.iter() {
            fail(endpoint, MAX_FAILURES);
        }
        first.passive_health.record_reachable();
        assert_eq!(turns(&balancer, now, 3), "345");

        // After a second, each of those two gets one recovery test.
        let after_delay = now + Duration::from_secs(1);
        assert_eq!(turns(&balancer, after_delay, 8), "12345345");

        // A response from the application makes the first address `Up` again.
        first.passive_health.record_success();
        assert_eq!(turns(&balancer, now, 4), "1345");

        // Only three addresses remain reachable, so only one may be `Failing`. The second already
        // is, so the third stays up.
        fourth
            .passive_health
            .record_unreachable(&ConnectError::ConnectTimeout, now);
        fifth
            .passive_health
            .record_unreachable(&ConnectError::ConnectTimeout, now);
        fail(third, MAX_FAILURES);
        assert_eq!(turns(&balancer, now, 2), "13");
    }
}
