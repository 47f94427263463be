//! Finds the primaries that new connections to `store.url` reach, and tests whether they share
//! their writes.
//!
//! 1. Open up to [`SAMPLE_SIZE`] connections in turn to each host, and to each of its DNS
//!    addresses. Standbys and unreachable servers do not count.
//! 2. If that reaches several primaries, write a test value to each. A store that is marked as
//!    moved does not count.
//! 3. If one server lacks a value after [`SETTLE_TIME`], and two still accept writes, they are two
//!    stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
    vec,
};

use async_trait::async_trait;
use futures_util::future::join_all;
use tokio::{
    net::lookup_host,
    time::{Instant, sleep, timeout},
};

use crate::store::checks::identity::{Identity, random_id};

/// How many connections try each [`Target`]. An even balancer hides a second server once in 2,048
/// samples. One that prefers a server by nine to one does so in 28% of them.
const SAMPLE_SIZE: u32 = 12;

/// How long a test value may take to reach the other server, or a failover to stop the old primary.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The least time that a server gets, so that a slow one is not taken for a stopped one.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a server keeps a test value, in seconds.
pub(in crate::store) const VALUE_TTL_SECONDS: u32 = 60;

/// The address in `store.url`.
#[async_trait]
pub(in crate::store) trait Address: Send + Sync {
    /// Returns its hosts and ports. A host that contains `/` is a Unix socket.
    fn hosts(&self) -> Vec<(String, u16)>;

    /// Opens a connection to `target`. Returns it with the ID of its server process, or `None` if
    /// it fails or does not lead to a primary.
    async fn open(&self, target: Target<'_>) -> Option<(String, Box<dyn TestConnection>)>;

    /// Closes the backend's idle connections, which may be all that a server allows.
    fn close_idle(&self) {}
}

/// One host of an [`Address`].
#[derive(Clone, Copy)]
pub(in crate::store) struct Target<'a> {
    pub(in crate::store) host: &'a str,
    pub(in crate::store) port: u16,
    /// The address to use instead of resolving `host`.
    pub(in crate::store) ip: Option<IpAddr>,
}

/// A connection on which test values are written.
#[async_trait]
pub(in crate::store) trait TestConnection: Send + Sync {
    /// Stores the test value `new`, and looks for the `earlier` ones. Returns `None` if that fails,
    /// or if the server lacks the replicas that a claim needs.
    async fn write(&self, new: &str, earlier: &[String]) -> Option<TestReply>;
}

/// The result of [`TestConnection::write`].
pub(in crate::store) struct TestReply {
    /// The ID of the server process. Behind a pooler, it can differ for each write.
    pub(in crate::store) server: String,
    /// The stored ID settings.
    pub(in crate::store) settings: Option<Vec<u8>>,
    /// How many of the earlier values the server has.
    pub(in crate::store) found: usize,
}

/// What new connections reach.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    NoServer,
    /// The server process with this ID is the only one that counts.
    OneServer(String),
    /// Several servers accept writes, and each sees those of the others.
    SharedWrites,
    TwoStores,
}

/// At most one connection for each ID of a server process.
type Connections = BTreeMap<String, Box<dyn TestConnection>>;

/// A stored test value, and how many of the earlier ones its server has.
struct TestWrite {
    value: String,
    found: usize,
}

/// Compares the servers behind an address. It keeps no connection between two runs.
pub(in crate::store) struct Comparison {
    pub(super) address: Box<dyn Address>,
    /// The limit for a DNS lookup, for a test write, and for all failed connections to one target.
    timeout: Duration,
}

impl Comparison {
    pub(in crate::store) fn new(address: impl Address + 'static, store_timeout: Duration) -> Self {
        Self {
            address: Box::new(address),
            timeout: store_timeout.max(MIN_TIMEOUT),
        }
    }

    pub(super) async fn run(&self) -> Verdict {
        let mut connections = Connections::new();
        let mut values = Vec::new();

        // The first round stores the values for which the other two look.
        for delay in [Duration::ZERO, Duration::ZERO, SETTLE_TIME] {
            sleep(delay).await;

            // A lost connection does not show that its server has stopped, so new ones are tried.
            let mut writes = self.write_to_all(&mut connections, &values).await;
            // Two servers of a target suffice, unless they turn out not to count.
            for enough in [2, usize::MAX] {
                if writes.len() >= 2 {
                    break;
                }
                connections.extend(self.sample(enough).await);
                if connections.len() < 2 {
                    let server = connections.into_keys().next();
                    return server.map_or(Verdict::NoServer, Verdict::OneServer);
                }
                writes = self.write_to_all(&mut connections, &values).await;
            }

            if writes.len() < 2 {
                let server = writes.into_keys().next();
                return server.map_or(Verdict::NoServer, Verdict::OneServer);
            }
            if values.is_empty() {
                values.extend(writes.into_values().map(|write| write.value));
            } else if writes.values().all(|write| write.found == values.len()) {
                return Verdict::SharedWrites;
            }
        }
        Verdict::TwoStores
    }

    /// Returns the IDs of the primaries that one new connection to each target reaches.
    pub(super) async fn servers(&self) -> impl Iterator<Item = String> {
        let hosts = self.address.hosts();
        let targets = self.targets(&hosts).await;

        let opened = join_all(targets.map(|target| self.address.open(target))).await;
        opened.into_iter().flatten().map(|(server, _)| server)
    }

    /// Samples all hosts and DNS addresses at once, so that their timeouts do not add up.
    async fn sample(&self, enough: usize) -> Connections {
        let hosts = self.address.hosts();
        let targets = self.targets(&hosts).await;

        let samples = join_all(targets.map(|target| self.sample_target(target, enough))).await;
        samples.into_iter().flatten().collect()
    }

    async fn targets<'a>(&self, hosts: &'a [(String, u16)]) -> vec::IntoIter<Target<'a>> {
        let targets = join_all(hosts.iter().map(|(host, port)| self.resolve(host, *port))).await;
        targets.concat().into_iter()
    }

    async fn resolve<'a>(&self, host: &'a str, port: u16) -> Vec<Target<'a>> {
        let mut ips = BTreeSet::new();
        if !host.contains('/')
            && let Ok(Ok(addresses)) = timeout(self.timeout, lookup_host((host, port))).await
        {
            ips.extend(addresses.map(|address| Some(address.ip())));
        }

        // A name with one address may have another in each answer, so each connection resolves it.
        if ips.len() < 2 {
            ips = BTreeSet::from([None]);
        }
        ips.into_iter()
            .map(|ip| Target { host, port, ip })
            .collect()
    }

    /// Opens connections in turn, until they have reached `enough` servers. Each replaces the one
    /// before it to the same server, so that a low connection limit suffices.
    async fn sample_target(&self, target: Target<'_>, enough: usize) -> Connections {
        let mut connections = Connections::new();
        let mut time_lost = Duration::ZERO;

        for _ in 0..SAMPLE_SIZE {
            let started = Instant::now();
            let opened = self.address.open(target).await;
            if opened.is_none() {
                time_lost += started.elapsed();
            }
            connections.extend(opened);

            if connections.len() >= enough || time_lost >= self.timeout {
                break;
            }
        }
        connections
    }

    /// Writes a test value to each server, and returns the writes by server ID. Closes the
    /// connections on which that fails, or whose store is marked as moved.
    async fn write_to_all(
        &self,
        connections: &mut Connections,
        earlier: &[String],
    ) -> BTreeMap<String, TestWrite> {
        let mut writes = BTreeMap::new();

        // The connections take several turns, because a pooler chooses a server for each write.
        for _ in 0..SAMPLE_SIZE {
            for (id, connection) in std::mem::take(connections) {
                let value = random_id();
                let reply = timeout(self.timeout, connection.write(&value, earlier)).await;
                let Ok(Some(reply)) = reply else {
                    continue;
                };

                let identity = Identity::of(reply.settings.as_deref()).unwrap_or_default();
                if identity.moved.is_none() {
                    let found = reply.found;
                    writes.insert(reply.server, TestWrite { value, found });
                    connections.insert(id, connection);
                }
            }

            if writes.len() >= connections.len() {
                break;
            }
        }
        writes
    }
}
