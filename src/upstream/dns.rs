//! Resolves `upstream.url` to its current addresses.
//!
//! A background task resolves each host name. Each address is an `Endpoint` with its own
//! connections, so an address that disappears from DNS gets no further request, however busy its
//! connections are.

pub(super) mod host_name;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use tokio::{
    net::lookup_host,
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use self::host_name::HostName;
use super::{ConnectError, Endpoint, Settings, Target};
use crate::runtime::descriptors;

/// The time between resolutions. The system resolver does not report the TTL of its answers.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time between resolutions if connections ask for them. Any client may be able to cause that.
const MIN_RESOLVE_INTERVAL: Duration = Duration::from_millis(100);

/// How long addresses stay in use while resolutions fail. The time is limited because a DNS outage
/// cannot be told apart from a deleted name.
const MAX_ADDRESS_AGE: Duration = Duration::from_secs(30);

/// All addresses of the upstream. Dropping it stops the tasks that resolve its names.
#[derive(Debug)]
pub(super) struct Resolver {
    table: Arc<Table>,
    tasks: Vec<ResolveTask>,
}

/// The task that resolves the host name of `target`.
#[derive(Debug)]
struct ResolveTask {
    target: Target,
    name: Arc<HostName>,
    _task: AbortOnDropHandle<()>,
}

/// The addresses, shared with the tasks that update them.
#[derive(Debug, Default)]
struct Table {
    endpoints: ArcSwap<Vec<Arc<Endpoint>>>,
    /// One entry for each name that has been resolved.
    last_resolutions: watch::Sender<Vec<LastResolution>>,
}

#[derive(Debug)]
struct LastResolution {
    target: Target,
    error: Option<String>,
}

impl Resolver {
    /// Starts a task for each host name, which requires a runtime. Until its first answer, a
    /// name has the addresses that it has in `previous`, the resolver from before a reload.
    pub(super) fn new(settings: &Settings, previous: Option<&Self>) -> Self {
        let old_endpoints = previous.map_or_default(Self::all);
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

        let mut tasks = Vec::new();
        for (target, name, host, port) in named {
            let resolve = move || lookup_host((host.clone(), port));
            let resolving = Arc::clone(&table).keep_resolved(
                target.clone(),
                Arc::clone(&name),
                settings.clone(),
                resolve,
            );
            tasks.push(ResolveTask {
                target: target.clone(),
                name,
                _task: AbortOnDropHandle::new(tokio::spawn(resolving)),
            });
        }

        Self { table, tasks }
    }

    fn name_of(&self, target: &Target) -> Option<Arc<HostName>> {
        let task = self.tasks.iter().find(|task| task.target == *target)?;
        Some(Arc::clone(&task.name))
    }

    pub(super) fn all(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.table.endpoints.load_full()
    }

    /// Like [`Self::all`], but cheaper, for a caller that drops the result at once.
    pub(super) fn current(&self) -> Guard<Arc<Vec<Arc<Endpoint>>>> {
        self.table.endpoints.load()
    }

    /// Returns a future that completes once a resolution has ended after this call.
    pub(super) fn next_answer(&self) -> impl Future<Output = ()> {
        let mut last_resolutions = self.table.last_resolutions.subscribe();
        async move {
            // The table holds the sender, so waiting cannot fail.
            let _ = last_resolutions.changed().await;
        }
    }

    /// Returns all addresses. If there is none yet, this waits for the first answers from DNS.
    ///
    /// # Errors
    /// Fails if those answers leave the upstream without an address.
    pub(super) async fn resolved(&self) -> Result<Vec<Arc<Endpoint>>, ConnectError> {
        self.wait_for_first_answers().await;
        let endpoints = Vec::clone(&self.current());
        if endpoints.is_empty() {
            return Err(self.table.resolve_error());
        }
        Ok(endpoints)
    }

    pub(super) async fn wait_for_first_answers(&self) {
        let name_count = self.tasks.len();
        let has_address = || !self.table.endpoints.load().is_empty();

        // The table holds the sender, so waiting cannot fail.
        let mut last_resolutions = self.table.last_resolutions.subscribe();
        let _ = last_resolutions
            .wait_for(|resolutions| resolutions.len() == name_count || has_address())
            .await;
    }
}

impl Table {
    async fn keep_resolved<Resolving, Addresses>(
        self: Arc<Self>,
        target: Target,
        name: Arc<HostName>,
        settings: Settings,
        resolve: impl Fn() -> Resolving,
    ) where
        Resolving: Future<Output = io::Result<Addresses>>,
        Addresses: Iterator<Item = SocketAddr>,
    {
        let mut resolved_at = Instant::now();
        let mut has_failed = false;

        loop {
            let current = name.begin_resolution();
            let result = tokio::select! {
                result = resolve() => result,
                // A connection does not wait for a slow resolution that nobody has asked for.
                () = name.wanted_after(current), if !current.is_wanted => continue,
            };

            let answer = match result {
                Ok(addresses) => {
                    resolved_at = Instant::now();
                    let addresses: Vec<_> = addresses.collect();
                    self.replace(&target, &name, &addresses, &settings);
                    Ok(addresses)
                }
                Err(error) => {
                    descriptors::observe(&error);
                    if !has_failed {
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
            has_failed = answer.is_err();
            self.record_resolution(&target, answer.as_ref().err().cloned());
            name.end_resolution(current, answer);

            let delay = if has_failed {
                RESOLVE_RETRY_DELAY
            } else {
                RESOLVE_INTERVAL
            };
            sleep(MIN_RESOLVE_INTERVAL).await;
            let _ = timeout(delay - MIN_RESOLVE_INTERVAL, name.wanted_after(current)).await;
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

    /// Records the result of a resolution, and wakes the requests that wait for it.
    fn record_resolution(&self, target: &Target, error: Option<String>) {
        self.last_resolutions.send_modify(|resolutions| {
            resolutions.retain(|resolution| resolution.target != *target);
            resolutions.push(LastResolution {
                target: target.clone(),
                error,
            });
        });
    }

    fn resolve_error(&self) -> ConnectError {
        let resolutions = self.last_resolutions.borrow();
        let reason = resolutions
            .iter()
            .find_map(|resolution| resolution.error.clone());
        ConnectError::Resolve(reason.unwrap_or_else(|| "no addresses".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::upstream::tests::settings;

    fn target(host: &str) -> Target {
        Target::Tcp {
            host: host.to_owned(),
            port: 80,
        }
    }

    /// The last octets of the addresses that a fake resolver returns, or `None` while it is down.
    type DnsAnswer = Arc<Mutex<Option<Vec<u8>>>>;

    /// Returns a resolver for one name that resolves to `answer`.
    fn resolved_by(answer: DnsAnswer) -> Resolver {
        let to_address = |octet| SocketAddr::from(([10, 0, 0, octet], 80));
        let resolve = move || {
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
            resolve,
        );
        let task = ResolveTask {
            target: target("api"),
            name,
            _task: AbortOnDropHandle::new(tokio::spawn(resolving)),
        };
        Resolver {
            table,
            tasks: vec![task],
        }
    }

    fn addresses(endpoints: &[Arc<Endpoint>]) -> Vec<String> {
        endpoints.iter().map(ToString::to_string).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_follow_dns_and_outlive_a_short_outage() {
        let answer = Arc::new(Mutex::new(Some(vec![1, 2, 2])));
        let resolver = resolved_by(Arc::clone(&answer));
        let before = resolver.resolved().await.unwrap();
        assert_eq!(addresses(&before), ["10.0.0.1:80", "10.0.0.2:80"]);

        *answer.lock() = Some(vec![3, 2]);
        sleep(Duration::from_secs(6)).await;
        let after = resolver.resolved().await.unwrap();
        assert_eq!(addresses(&after), ["10.0.0.2:80", "10.0.0.3:80"]);
        assert!(
            Arc::ptr_eq(&before[1], &after[0]),
            "an unchanged address keeps its connections"
        );

        *answer.lock() = None;
        sleep(Duration::from_secs(25)).await;
        assert_eq!(resolver.resolved().await.unwrap().len(), 2);

        // The outage has now lasted for longer than `MAX_ADDRESS_AGE`.
        sleep(Duration::from_secs(6)).await;
        let error = resolver.resolved().await.unwrap_err();
        assert!(error.to_string().ends_with("DNS is down"));

        *answer.lock() = Some(vec![4]);
        sleep(Duration::from_secs(2)).await;
        let recovered = resolver.resolved().await.unwrap();
        assert_eq!(addresses(&recovered), ["10.0.0.4:80"]);
    }
}
