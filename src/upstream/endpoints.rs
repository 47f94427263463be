//! The current addresses of `upstream.url`, and the order in which requests use them.
//!
//! A background task looks up each host name. Each address is an `Endpoint` with its own
//! connections, so an address that disappears from DNS gets no further request, however busy its
//! connections are.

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
use tokio::{net::lookup_host, sync::watch};
use tokio_util::task::AbortOnDropHandle;

use super::{ConnectError, Endpoint, Settings, Target, endpoint::Health};

/// The time between DNS lookups. The system resolver does not report a record's TTL.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// The time before a failed lookup is repeated.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long addresses outlive failing lookups. A DNS outage and a deleted name cannot be told
/// apart.
const MAX_ADDRESS_AGE: Duration = Duration::from_secs(30);

/// An address is skipped after this many consecutive lost responses or gateway errors. Fewer can be
/// caused by a restart or by one request.
const MAX_FAILURES: u32 = 3;

#[derive(Debug)]
pub(super) struct Endpoints {
    table: Arc<Table>,
    /// The round-robin counter.
    turn: AtomicUsize,
    lookup_tasks: Vec<AbortOnDropHandle<()>>,
}

/// The addresses, shared with the lookup tasks that update them.
#[derive(Debug, Default)]
struct Table {
    endpoints: ArcSwap<Vec<Arc<Endpoint>>>,
    /// For each name that has been looked up, the error of its last lookup, or `None` if that
    /// succeeded.
    errors: watch::Sender<Vec<(Target, Option<String>)>>,
    /// Held while deciding whether one more failing address may be skipped.
    skip_lock: Mutex<()>,
}

impl Endpoints {
    /// Starts a lookup task for each host name, which requires a runtime.
    pub(super) fn new(settings: &Settings) -> Self {
        let (mut fixed, mut names) = (Vec::new(), Vec::new());
        for target in &settings.targets {
            match target {
                Target::Unix(_) => fixed.push(Endpoint::new(target, None, settings)),
                Target::Tcp { host, port } | Target::Tls { host, port } => match host
                    .parse::<IpAddr>()
                {
                    Ok(ip) => fixed.push(Endpoint::new(target, Some((ip, *port).into()), settings)),
                    Err(_) => names.push((target.clone(), (host.clone(), *port))),
                },
            }
        }
        let table = Arc::new(Table {
            endpoints: ArcSwap::from_pointee(fixed),
            ..Table::default()
        });
        let lookups = names.into_iter().map(|(target, name)| {
            let lookup = move || lookup_host(name.clone());
            AbortOnDropHandle::new(tokio::spawn(Arc::clone(&table).keep_resolved(
                target,
                settings.clone(),
                lookup,
            )))
        });
        Self {
            lookup_tasks: lookups.collect(),
            table,
            turn: AtomicUsize::new(0),
        }
    }

    /// Returns the next address in turn that is up or due for a retry. Only one caller gets each
    /// retry.
    pub(super) fn next(&self, now: Instant) -> Option<Arc<Endpoint>> {
        let endpoints = self.table.endpoints.load();
        if let [only] = endpoints.as_slice() {
            return Some(Arc::clone(only));
        }
        for _ in 0..endpoints.len() {
            let endpoint = &endpoints[self.turn.fetch_add(1, Relaxed) % endpoints.len()];
            if !endpoint.is_down() || endpoint.claim_retry(now) {
                return Some(Arc::clone(endpoint));
            }
        }
        None
    }

    /// Returns all addresses in the order to try them: `first`, then the healthiest. If there is
    /// none yet, waits for the first lookups.
    pub(super) async fn candidates(
        &self,
        first: Option<&Arc<Endpoint>>,
    ) -> Result<Vec<Arc<Endpoint>>, ConnectError> {
        let Table {
            endpoints, errors, ..
        } = &*self.table;
        let name_count = self.lookup_tasks.len();
        // `errors` has one entry per name that has been looked up. The sender is alive, so waiting
        // cannot fail.
        let _ = errors
            .subscribe()
            .wait_for(|errors| errors.len() == name_count || !endpoints.load().is_empty())
            .await;
        let mut all = Vec::clone(&endpoints.load());
        if all.is_empty() {
            let error = errors.borrow().iter().find_map(|(_, error)| error.clone());
            return Err(ConnectError::Resolve(
                error.unwrap_or_else(|| "no addresses".to_owned()),
            ));
        }
        let start = self.turn.load(Relaxed) % all.len();
        all.rotate_left(start);
        let is_first =
            |endpoint: &Arc<Endpoint>| first.is_some_and(|first| Arc::ptr_eq(first, endpoint));
        // `false` sorts before `true`. The keys are cached because the health can change during the
        // sort.
        all.sort_by_cached_key(|endpoint| (!is_first(endpoint), endpoint.health()));
        Ok(all)
    }

    /// Records a lost response or a gateway error from `endpoint`, and skips it if that keeps
    /// happening.
    ///
    /// At least half of the reachable addresses stay in use, because the cause may be common to all
    /// of them, or be the requests themselves.
    pub(super) fn record_failure(&self, endpoint: &Endpoint, now: Instant) {
        if endpoint.record_failure() < MAX_FAILURES {
            return;
        }
        let (_guard, all) = (self.table.skip_lock.lock(), self.table.endpoints.load());
        let count = |health| all.iter().filter(|other| other.health() == health).count();
        let failing = count(Health::Failing);
        let reachable = failing + count(Health::Up);
        if failing < reachable / 2 && endpoint.begin_outage(Health::Failing, now) {
            tracing::warn!(
                address = %endpoint,
                "skipping an upstream address that keeps losing responses or returning gateway \
                 errors"
            );
        }
    }
}

impl Table {
    /// Keeps the addresses of `target` up to date.
    async fn keep_resolved<F, A>(
        self: Arc<Self>,
        target: Target,
        settings: Settings,
        lookup: impl Fn() -> F,
    ) where
        F: Future<Output = io::Result<A>>,
        A: Iterator<Item = SocketAddr>,
    {
        let (mut resolved_at, mut was_failing) = (tokio::time::Instant::now(), false);
        loop {
            let error = match lookup().await {
                Ok(addresses) => {
                    resolved_at = tokio::time::Instant::now();
                    self.replace(&target, addresses.collect(), &settings);
                    None
                }
                Err(error) => {
                    if !was_failing {
                        tracing::warn!(url = %target, %error, "cannot resolve a host in upstream.url");
                    }
                    if resolved_at.elapsed() >= MAX_ADDRESS_AGE {
                        self.replace(&target, Vec::new(), &settings);
                    }
                    Some(error.to_string())
                }
            };
            was_failing = error.is_some();
            self.errors.send_modify(|errors| {
                errors.retain(|(other, _)| *other != target);
                errors.push((target.clone(), error));
            });
            tokio::time::sleep(if was_failing {
                LOOKUP_RETRY_DELAY
            } else {
                LOOKUP_INTERVAL
            })
            .await;
        }
    }

    /// Sets the addresses of `target`. One that it already had keeps its connections.
    fn replace(&self, target: &Target, addresses: Vec<SocketAddr>, settings: &Settings) {
        self.endpoints.rcu(|endpoints| {
            let mut endpoints = Vec::clone(endpoints);
            endpoints.retain(|old| {
                old.target != *target || addresses.iter().any(|&new| old.address == Some(new))
            });
            for &address in &addresses {
                if !endpoints
                    .iter()
                    .any(|old| old.target == *target && old.address == Some(address))
                {
                    endpoints.push(Endpoint::new(target, Some(address), settings));
                }
            }
            endpoints
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::upstream::tests::settings;

    fn target(host: &str) -> Target {
        Target::Tcp {
            host: host.to_owned(),
            port: 80,
        }
    }

    fn fixed(hosts: &[&str]) -> Endpoints {
        Endpoints::new(&Settings {
            targets: hosts.iter().map(|host| target(host)).collect(),
            ..settings(target(""))
        })
    }

    /// Returns the last octet of the next `count` addresses.
    fn turns(endpoints: &Endpoints, now: Instant, count: usize) -> String {
        let next = || {
            endpoints
                .next(now)
                .map_or('-', |endpoint| endpoint.target.authority().pop().unwrap())
        };
        std::iter::repeat_with(next).take(count).collect()
    }

    #[test]
    fn unreachable_address_is_skipped_with_growing_delays() {
        let (endpoints, start) = (fixed(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]), Instant::now());
        let first = endpoints.next(start).unwrap();
        first.record_attempt(Some(&ConnectError::ConnectTimeout), start);
        assert_eq!(turns(&endpoints, start, 6), "232323");
        let retries = |second: &u64| {
            turns(&endpoints, start + Duration::from_secs(*second), 6)
                .matches('1')
                .count()
        };
        let seconds: Vec<_> = (0..100)
            .flat_map(|second| vec![second; retries(&second)])
            .collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 32, 62, 92]);
        first.record_attempt(None, start);
        assert_eq!(turns(&endpoints, start, 6).matches('1').count(), 2);
    }

    #[test]
    fn failing_addresses_are_skipped_up_to_half_and_until_they_respond() {
        let (endpoints, now) = (
            fixed(&["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"]),
            Instant::now(),
        );
        let all = endpoints.table.endpoints.load_full();
        let fail = |index: usize, count| {
            (0..count).for_each(|_| endpoints.record_failure(&all[index], now))
        };
        fail(0, MAX_FAILURES - 1);
        all[0].record_success();
        fail(0, MAX_FAILURES - 1);
        assert_eq!(turns(&endpoints, now, 5), "12345");
        (0..5).for_each(|index| fail(index, MAX_FAILURES));
        all[0].record_attempt(None, now);
        assert_eq!(turns(&endpoints, now, 3), "345");
        assert_eq!(
            turns(&endpoints, now + Duration::from_secs(1), 8),
            "12345345"
        );
        all[0].record_success();
        assert_eq!(turns(&endpoints, now, 4), "1345");
        // Unreachable addresses cannot take over the requests.
        all[3..]
            .iter()
            .for_each(|endpoint| endpoint.record_attempt(Some(&ConnectError::ConnectTimeout), now));
        fail(2, MAX_FAILURES);
        assert_eq!(turns(&endpoints, now, 2), "13");
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_follow_dns_and_outlive_a_short_outage() {
        let (table, answer) = (
            Arc::new(Table::default()),
            Arc::new(Mutex::new(Some(vec![1, 2, 2]))),
        );
        let source = Arc::clone(&answer);
        let lookup = move || {
            let octets = source
                .lock()
                .clone()
                .ok_or_else(|| io::Error::other("DNS is down"));
            let addresses = |octets: Vec<u8>| {
                octets
                    .into_iter()
                    .map(|octet| SocketAddr::from(([10, 0, 0, octet], 80)))
            };
            std::future::ready(octets.map(addresses))
        };
        let task = tokio::spawn(Arc::clone(&table).keep_resolved(
            target("api"),
            settings(target("api")),
            lookup,
        ));
        let endpoints = Endpoints {
            table,
            turn: AtomicUsize::new(0),
            lookup_tasks: vec![AbortOnDropHandle::new(task)],
        };
        let names = |all: &[Arc<Endpoint>]| all.iter().map(ToString::to_string).collect::<Vec<_>>();

        let before = endpoints.candidates(None).await.unwrap();
        assert_eq!(names(&before), ["10.0.0.1:80", "10.0.0.2:80"]);
        *answer.lock() = Some(vec![3, 2]);
        sleep(Duration::from_secs(6)).await;
        let after = endpoints.candidates(None).await.unwrap();
        assert_eq!(names(&after), ["10.0.0.2:80", "10.0.0.3:80"]);
        assert!(
            Arc::ptr_eq(&before[1], &after[0]),
            "an unchanged address keeps its connections"
        );

        *answer.lock() = None;
        sleep(Duration::from_secs(25)).await;
        assert_eq!(endpoints.candidates(None).await.unwrap().len(), 2);
        sleep(Duration::from_secs(6)).await;
        assert!(
            endpoints
                .candidates(None)
                .await
                .unwrap_err()
                .to_string()
                .ends_with("DNS is down")
        );
        *answer.lock() = Some(vec![4]);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(
            names(&endpoints.candidates(None).await.unwrap()),
            ["10.0.0.4:80"]
        );
    }
}
