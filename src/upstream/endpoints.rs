//! The current addresses of `upstream.url`, and the order in which requests use them.
//!
//! A background task looks up each host name. Each address is an `Endpoint` with its own
//! connections, so an address that disappears from DNS gets no further request, however busy its
//! connections are.
//!
//! A request first gets one address from [`Endpoints::take_turn`]. If it cannot reuse a connection
//! to that address, it tries the [`Endpoints::candidates`] in order, until one provides a
//! connection.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::{
    net::lookup_host,
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    ConnectError, Endpoint, Settings, Target, host_name::HostName, passive_health::SkipState,
};
use crate::runtime::descriptors;

/// The time between DNS lookups. The system resolver does not report the TTL of its answers.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time between DNS lookups if connections ask for them. Any client may be able to cause that.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_millis(100);

/// How long addresses stay in use while DNS lookups fail. The time is limited because a DNS outage
/// cannot be told apart from a deleted name.
const MAX_ADDRESS_AGE: Duration = Duration::from_secs(30);

/// An address can become `Failing` after this many consecutive missing answers or gateway errors.
/// Fewer can be caused by a restart or by one request.
const MAX_FAILURES: u32 = 3;

/// All addresses of the upstream. Dropping it stops the DNS lookups.
#[derive(Debug)]
pub(super) struct Endpoints {
    table: Arc<Table>,
    turn: AtomicUsize,
    lookup_tasks: Vec<LookupTask>,
}

/// The task that looks up the host name of `target`.
#[derive(Debug)]
struct LookupTask {
    target: Target,
    name: Arc<HostName>,
    _task: AbortOnDropHandle<()>,
}

/// The addresses, shared with the lookup tasks that update them.
#[derive(Debug, Default)]
struct Table {
    endpoints: ArcSwap<Vec<Arc<Endpoint>>>,
    /// One entry for each name that has been looked up.
    last_lookups: watch::Sender<Vec<LastLookup>>,
    /// Held while deciding whether one more address may become `Failing`, so that concurrent
    /// failures cannot exceed the limit in [`Endpoints::record_failure`].
    failing_limit_lock: Mutex<()>,
}

#[derive(Debug)]
struct LastLookup {
    target: Target,
    error: Option<String>,
}

impl Endpoints {
    /// Starts a lookup task for each host name, which requires a runtime. Until its first answer, a
    /// name has the addresses that it has in `previous`, the endpoints from before a reload.
    pub(super) fn new(settings: &Settings, previous: Option<&Self>) -> Self {
        let old_endpoints = previous.map(Self::all).unwrap_or_default();
        let mut known = Vec::new();
        let mut named = Vec::new();
        for target in &settings.targets {
            let endpoint = |address| Endpoint::new(target, address, settings);
            match target {
                Target::Unix(_) => known.push(endpoint(None)),
                Target::Tcp { host, port } | Target::Tls { host, port } => {
                    if let Ok(ip) = host.parse::<IpAddr>() {
                        known.push(endpoint(Some(SocketAddr::new(ip, *port))));
                    } else {
                        let name = previous
                            .and_then(|old| old.name_of(target))
                            .unwrap_or_else(|| Arc::new(HostName::new(settings)));
                        for old in old_endpoints.iter().filter(|old| old.target == *target) {
                            known.push(endpoint(old.address).listed_by(&name));
                        }
                        named.push((target, name, host.clone(), *port));
                    }
                }
            }
        }
        let table = Arc::new(Table {
            endpoints: ArcSwap::from_pointee(known.into_iter().map(Arc::new).collect()),
            ..Table::default()
        });

        let mut lookup_tasks = Vec::new();
        for (target, name, host, port) in named {
            let lookup = move || lookup_host((host.clone(), port));
            let resolving = Arc::clone(&table).keep_resolved(
                target.clone(),
                Arc::clone(&name),
                settings.clone(),
                lookup,
            );
            lookup_tasks.push(LookupTask {
                target: target.clone(),
                name,
                _task: AbortOnDropHandle::new(tokio::spawn(resolving)),
            });
        }

        Self {
            table,
            turn: AtomicUsize::new(0),
            lookup_tasks,
        }
    }

    fn name_of(&self, target: &Target) -> Option<Arc<HostName>> {
        let task = self
            .lookup_tasks
            .iter()
            .find(|task| task.target == *target)?;
        Some(Arc::clone(&task.name))
    }

    pub(super) fn all(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.table.endpoints.load_full()
    }

    /// Returns a future that completes once a DNS lookup has ended after this call.
    pub(super) fn next_lookup(&self) -> impl Future<Output = ()> {
        let mut last_lookups = self.table.last_lookups.subscribe();
        async move {
            // The table holds the sender, so waiting cannot fail.
            let _ = last_lookups.changed().await;
        }
    }

    /// Returns the next address in round-robin order that `is_up`, if any. It must also be due for
    /// a recovery test if it is skipped, unless the upstream has no other address.
    pub(super) fn take_turn(
        &self,
        now: Instant,
        is_up: impl Fn(&Endpoint) -> bool,
    ) -> Option<Arc<Endpoint>> {
        let endpoints = self.table.endpoints.load();
        if let [only] = endpoints.as_slice() {
            return is_up(only).then(|| Arc::clone(only));
        }

        for _ in 0..endpoints.len() {
            let turn = self.turn.fetch_add(1, Relaxed);
            let endpoint = &endpoints[turn % endpoints.len()];
            if !is_up(endpoint) {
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

    /// Returns all addresses in the order to try them: `first`, which [`Self::take_turn`] has
    /// returned, then those that are `InUse`, then `Failing`, then `Unreachable`. If there is no
    /// address yet, this waits for the first DNS lookups.
    ///
    /// # Errors
    /// Fails if those lookups leave the upstream without an address.
    pub(super) async fn candidates(
        &self,
        first: Option<&Arc<Endpoint>>,
    ) -> Result<Vec<Arc<Endpoint>>, ConnectError> {
        self.wait_for_first_lookups().await;
        let mut candidates = Vec::clone(&self.table.endpoints.load());
        if candidates.is_empty() {
            return Err(self.table.resolve_error());
        }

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

    pub(super) async fn wait_for_first_lookups(&self) {
        let name_count = self.lookup_tasks.len();
        let has_address = || !self.table.endpoints.load().is_empty();

        // The table holds the sender, so waiting cannot fail.
        let mut last_lookups = self.table.last_lookups.subscribe();
        let _ = last_lookups
            .wait_for(|lookups| lookups.len() == name_count || has_address())
            .await;
    }

    /// Records a missing answer or a gateway error from `endpoint`, which becomes `Failing` if that
    /// keeps happening.
    ///
    /// At most half of the reachable addresses become `Failing`. The failures may have a cause that
    /// all addresses share, or the requests themselves may cause them. Skipping more addresses
    /// would then not help.
    pub(super) fn record_failure(&self, endpoint: &Endpoint, now: Instant) {
        let consecutive_failures = endpoint.passive_health.record_failure();
        if consecutive_failures < MAX_FAILURES {
            return;
        }

        let _guard = self.table.failing_limit_lock.lock();
        let all = self.table.endpoints.load();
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

impl Table {
    async fn keep_resolved<Lookup, Addresses>(
        self: Arc<Self>,
        target: Target,
        name: Arc<HostName>,
        settings: Settings,
        lookup: impl Fn() -> Lookup,
    ) where
        Lookup: Future<Output = io::Result<Addresses>>,
        Addresses: Iterator<Item = SocketAddr>,
    {
        let mut resolved_at = tokio::time::Instant::now();
        let mut has_lookup_failed = false;

        loop {
            let current = name.begin_lookup();
            let result = tokio::select! {
                result = lookup() => result,
                // A connection does not wait for a slow lookup that nobody has asked for.
                () = name.wanted_after(current), if !current.is_wanted => continue,
            };

            let answer = match result {
                Ok(addresses) => {
                    resolved_at = tokio::time::Instant::now();
                    let addresses: Vec<_> = addresses.collect();
                    self.replace(&target, &name, &addresses, &settings);
                    Ok(addresses)
                }
                Err(error) => {
                    descriptors::observe(&error);
                    if !has_lookup_failed {
                        tracing::warn!(
                            url = %target,
                            %error,
                            "cannot resolve a host in upstream.url"
                        );
                    }
                    if resolved_at.elapsed() >= MAX_ADDRESS_AGE {
                        self.replace(&target, &name, &[], &settings);
                    }
                    Err(error.to_string())
                }
            };
            has_lookup_failed = answer.is_err();
            self.record_lookup(&target, answer.as_ref().err().cloned());
            name.end_lookup(current, answer);

            let delay = if has_lookup_failed {
                LOOKUP_RETRY_DELAY
            } else {
                LOOKUP_INTERVAL
            };
            sleep(MIN_LOOKUP_INTERVAL).await;
            let _ = timeout(delay - MIN_LOOKUP_INTERVAL, name.wanted_after(current)).await;
        }
    }

    /// Sets the addresses of `target`. An address that it already had keeps its connections.
    fn replace(
        &self,
        target: &Target,
        name: &Arc<HostName>,
        addresses: &[SocketAddr],
        settings: &Settings,
    ) {
        let is_obsolete = |endpoint: &Endpoint| {
            let is_listed = endpoint
                .address
                .is_some_and(|address| addresses.contains(&address));
            endpoint.target == *target && !is_listed
        };

        self.endpoints.rcu(|current| {
            let mut endpoints = Vec::clone(current);
            endpoints.retain(|endpoint| !is_obsolete(endpoint));

            for &address in addresses {
                let is_known = endpoints
                    .iter()
                    .any(|known| known.target == *target && known.address == Some(address));
                if !is_known {
                    let endpoint = Endpoint::new(target, Some(address), settings).listed_by(name);
                    endpoints.push(Arc::new(endpoint));
                }
            }
            endpoints
        });
    }

    /// Records the result of a DNS lookup, and wakes the requests that wait for it.
    fn record_lookup(&self, target: &Target, error: Option<String>) {
        self.last_lookups.send_modify(|lookups| {
            lookups.retain(|lookup| lookup.target != *target);
            lookups.push(LastLookup {
                target: target.clone(),
                error,
            });
        });
    }

    fn resolve_error(&self) -> ConnectError {
        let lookups = self.last_lookups.borrow();
        let reason = lookups.iter().find_map(|lookup| lookup.error.clone());
        ConnectError::Resolve(reason.unwrap_or_else(|| "no addresses".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::tests::settings;

    fn target(host: &str) -> Target {
        Target::Tcp {
            host: host.to_owned(),
            port: 80,
        }
    }

    fn fixed(hosts: &[&str]) -> Endpoints {
        let settings = Settings {
            targets: hosts.iter().map(|host| target(host)).collect(),
            ..settings(target(""))
        };
        Endpoints::new(&settings, None)
    }

    /// Takes `count` turns, and returns the last digit of each address, or `-` for a turn without
    /// one. For example, "23" means 10.0.0.2 and then 10.0.0.3.
    fn turns(endpoints: &Endpoints, now: Instant, count: usize) -> String {
        let next_digit = || match endpoints.take_turn(now, |_| true) {
            Some(endpoint) => endpoint.target.authority().pop().unwrap(),
            None => '-',
        };
        std::iter::repeat_with(next_digit).take(count).collect()
    }

    #[test]
    fn unreachable_address_is_skipped_with_growing_delays() {
        let endpoints = fixed(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        let start = Instant::now();
        let first = endpoints.take_turn(start, |_| true).unwrap();

        first
            .passive_health
            .record_unreachable(&ConnectError::ConnectTimeout, start);
        assert_eq!(turns(&endpoints, start, 6), "232323");

        let mut tested_at_seconds = Vec::new();
        for second in 0..100 {
            let chosen = turns(&endpoints, start + Duration::from_secs(second), 6);
            for _recovery_test in chosen.matches('1') {
                tested_at_seconds.push(second);
            }
        }
        // The delay doubles until it reaches its maximum of 30 seconds.
        assert_eq!(tested_at_seconds, [1, 2, 4, 8, 16, 32, 62, 92]);

        first.passive_health.record_reachable();
        assert_eq!(turns(&endpoints, start, 6).matches('1').count(), 2);
    }

    #[test]
    fn failing_addresses_are_skipped_up_to_half_and_until_they_respond() {
        let endpoints = fixed(&["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"]);
        let now = Instant::now();
        let all = endpoints.table.endpoints.load_full();
        let [first, _second, third, fourth, fifth] = all.as_slice() else {
            panic!("there should be five addresses");
        };
        let fail = |endpoint: &Endpoint, times: u32| {
            for _ in 0..times {
                endpoints.record_failure(endpoint, now);
            }
        };

        // Only consecutive failures count.
        fail(first, MAX_FAILURES - 1);
        first.passive_health.record_success();
        fail(first, MAX_FAILURES - 1);
        assert_eq!(turns(&endpoints, now, 5), "12345");

        // All five fail, but only the first two become `Failing`. Connecting does not end that.
        for endpoint in all.iter() {
            fail(endpoint, MAX_FAILURES);
        }
        first.passive_health.record_reachable();
        assert_eq!(turns(&endpoints, now, 3), "345");

        // After a second, each of those two gets one recovery test.
        let after_delay = now + Duration::from_secs(1);
        assert_eq!(turns(&endpoints, after_delay, 8), "12345345");

        // A response from the application makes the first address `Up` again.
        first.passive_health.record_success();
        assert_eq!(turns(&endpoints, now, 4), "1345");

        // Only three addresses remain reachable, so only one may be `Failing`. The second already
        // is, so the third stays up.
        fourth
            .passive_health
            .record_unreachable(&ConnectError::ConnectTimeout, now);
        fifth
            .passive_health
            .record_unreachable(&ConnectError::ConnectTimeout, now);
        fail(third, MAX_FAILURES);
        assert_eq!(turns(&endpoints, now, 2), "13");
    }

    /// The last octets of the addresses that a fake resolver returns, or `None` while it is down.
    type DnsAnswer = Arc<Mutex<Option<Vec<u8>>>>;

    /// Returns the endpoints of one name that resolves to `answer`.
    fn resolved_by(answer: DnsAnswer) -> Endpoints {
        let to_address = |octet| SocketAddr::from(([10, 0, 0, octet], 80));
        let lookup = move || {
            let result = match answer.lock().clone() {
                Some(octets) => Ok(octets.into_iter().map(to_address)),
                None => Err(io::Error::other("DNS is down")),
            };
            std::future::ready(result)
        };

        let table = Arc::new(Table::default());
        let name = Arc::default();
        let resolving = Arc::clone(&table).keep_resolved(
            target("api"),
            Arc::clone(&name),
            settings(target("api")),
            lookup,
        );
        let task = LookupTask {
            target: target("api"),
            name,
            _task: AbortOnDropHandle::new(tokio::spawn(resolving)),
        };
        Endpoints {
            table,
            turn: AtomicUsize::new(0),
            lookup_tasks: vec![task],
        }
    }

    fn addresses(endpoints: &[Arc<Endpoint>]) -> Vec<String> {
        endpoints.iter().map(ToString::to_string).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_follow_dns_and_outlive_a_short_outage() {
        let answer = Arc::new(Mutex::new(Some(vec![1, 2, 2])));
        let endpoints = resolved_by(Arc::clone(&answer));
        let before = endpoints.candidates(None).await.unwrap();
        assert_eq!(addresses(&before), ["10.0.0.1:80", "10.0.0.2:80"]);

        *answer.lock() = Some(vec![3, 2]);
        sleep(Duration::from_secs(6)).await;
        let after = endpoints.candidates(None).await.unwrap();
        assert_eq!(addresses(&after), ["10.0.0.2:80", "10.0.0.3:80"]);
        assert!(
            Arc::ptr_eq(&before[1], &after[0]),
            "an unchanged address keeps its connections"
        );

        *answer.lock() = None;
        sleep(Duration::from_secs(25)).await;
        assert_eq!(endpoints.candidates(None).await.unwrap().len(), 2);

        // The outage has now lasted for longer than `MAX_ADDRESS_AGE`.
        sleep(Duration::from_secs(6)).await;
        let error = endpoints.candidates(None).await.unwrap_err();
        assert!(error.to_string().ends_with("DNS is down"));

        *answer.lock() = Some(vec![4]);
        sleep(Duration::from_secs(2)).await;
        let recovered = endpoints.candidates(None).await.unwrap();
        assert_eq!(addresses(&recovered), ["10.0.0.4:80"]);
    }
}
