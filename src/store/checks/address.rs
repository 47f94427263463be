//! Detects *two stores*: two servers behind one address that both accept writes, and do not share
//! them. A retry that reaches the other server would execute again.
//!
//! A backend reports the server process of each new connection before it uses that connection. The
//! first server, and each change of server, suspends claims until a [`Comparison`] has ruled out
//! two stores. No claim is therefore used between a suspicion and its confirmation.
//!
//! A restart or a failover changes the server too, but leaves only one that accepts writes. The
//! suspension then lasts only as long as it takes to open [`SAMPLE_SIZE`] connections.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    identity::{Identity, Validity, random_id},
    suspension::{SuspendReason, Suspensions},
};
use crate::store::{OpenError, backend::finding::Finding};

/// How many connections look for a second server. An even balancer hides it once in 2,048 samples.
const SAMPLE_SIZE: u32 = 12;

/// How long a test value may take to reach the other server, or a failover to stop the old primary.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// How long keyed requests are refused after two stores were last seen. Clients may still be
/// retrying keys that only the other server knows.
const REFUSAL_TIME: Duration = Duration::from_mins(5);

/// The least time that a test write gets, so that a slow server is not taken for a stopped one.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a server keeps a test value, in seconds.
pub(in crate::store) const VALUE_TTL_SECONDS: u32 = 60;

const CAUSE: &str = "there are two stores behind one address: store.url has reached two servers \
     that both accept writes and do not share them, so retries would execute again";
const REMEDY: &str = "run a single primary; see docs/reference/two-stores.md";

/// The address in `store.url`.
#[async_trait]
pub(crate) trait Address: Send + Sync {
    /// Opens a connection, and returns it with the ID of its server process. Returns `None` if it
    /// fails or does not lead to a primary.
    async fn open(&self) -> Option<(String, Arc<dyn TestConnection>)>;
}

/// A connection on which test values are written.
#[async_trait]
pub(crate) trait TestConnection: Send + Sync {
    /// Stores the test value `new`, and looks for the `earlier` ones. Returns `None` if that fails,
    /// or if the server lacks the replicas that a claim needs.
    async fn write(&self, new: &str, earlier: &[String]) -> Option<TestReply>;
}

/// The result of [`TestConnection::write`].
pub(crate) struct TestReply {
    /// The ID of the server process. Behind a pooler, it can differ for each write.
    pub(crate) server: String,
    /// The stored ID settings.
    pub(crate) settings: Option<Vec<u8>>,
    /// How many of the earlier values the server has.
    pub(crate) found: usize,
}

/// At most one connection for each ID of a server process.
pub(in crate::store) type Connections = BTreeMap<String, Arc<dyn TestConnection>>;

/// Collects a backend's reports, and suspends claims accordingly.
pub(crate) struct AddressCheck {
    suspensions: Arc<Suspensions>,
    unmarked_until: Arc<Validity>,
    latest_server: Mutex<Option<String>>,
    /// The connections that the next comparison must include.
    suspects: Mutex<Connections>,
    wake: Notify,
}

impl AddressCheck {
    pub(in crate::store) fn new(
        suspensions: &Arc<Suspensions>,
        unmarked_until: &Arc<Validity>,
    ) -> Arc<Self> {
        Arc::new(Self {
            suspensions: Arc::clone(suspensions),
            unmarked_until: Arc::clone(unmarked_until),
            latest_server: Mutex::default(),
            suspects: Mutex::default(),
            wake: Notify::new(),
        })
    }

    /// Reports that a connection has reached the primary `server`. `open` returns the backend's
    /// connections, including that one.
    pub(in crate::store) fn reached(&self, server: &str, open: impl FnOnce() -> Connections) {
        let mut latest = self.latest_server.lock();
        if latest.as_deref() != Some(server) {
            // This server may be marked as moved, although the previous one was not.
            if latest.is_some() {
                self.unmarked_until.revoke();
            }
            *latest = Some(server.to_owned());
            self.suspect(open());
        }
    }

    pub(in crate::store) fn is_latest(&self, server: &str) -> bool {
        self.latest_server.lock().as_deref() == Some(server)
    }

    /// Suspends claims until the servers of `connections` have been compared.
    pub(in crate::store) fn suspect(&self, connections: Connections) {
        let mut suspects = self.suspects.lock();
        suspects.extend(connections);
        self.suspensions
            .suspend_silently(SuspendReason::AddressUnverified);
        self.wake.notify_one();
    }

    /// Examines the reports so far, and then later ones until the returned task is dropped.
    ///
    /// # Errors
    /// Fails if there are two stores.
    pub(in crate::store) async fn start(
        self: Arc<Self>,
        mut comparison: Comparison,
    ) -> Result<AbortOnDropHandle<()>, OpenError> {
        if self.has_suspects() {
            let has_two_stores = self.examine(&mut comparison).await;
            if has_two_stores {
                return Err(OpenError::Unusable(format!("{CAUSE}; {REMEDY}")));
            }
        }
        Ok(AbortOnDropHandle::new(tokio::spawn(self.watch(comparison))))
    }

    async fn watch(self: Arc<Self>, mut comparison: Comparison) {
        loop {
            self.suspensions.resume(SuspendReason::TwoStores);
            while !self.has_suspects() {
                self.wake.notified().await;
            }

            let mut refuse_until = Instant::now();
            loop {
                let has_two_stores = self.examine(&mut comparison).await;
                if has_two_stores {
                    refuse_until = Instant::now() + REFUSAL_TIME;
                } else if Instant::now() >= refuse_until {
                    break;
                }
                sleep(SETTLE_TIME).await;
            }
        }
    }

    /// Runs `comparison` with the suspects, and returns whether there are two stores.
    async fn examine(&self, comparison: &mut Comparison) -> bool {
        comparison.connections.append(&mut self.suspects.lock());
        let has_two_stores = comparison.finds_two_stores().await;
        if has_two_stores {
            self.suspensions
                .suspend(SuspendReason::TwoStores, &format!("{CAUSE}; {REMEDY}"));
        } else {
            comparison.connections.clear();
        }

        // The lock keeps this from ending the suspension of a newer report.
        let suspects = self.suspects.lock();
        if suspects.is_empty() {
            self.suspensions.resume(SuspendReason::AddressUnverified);
        }
        has_two_stores
    }

    fn has_suspects(&self) -> bool {
        !self.suspects.lock().is_empty()
    }
}

/// Tests whether the servers behind an address share their writes.
pub(in crate::store) struct Comparison {
    address: Arc<dyn Address>,
    /// `store.timeout`.
    timeout: Duration,
    /// They stay open while they show two stores, because new ones may all reach the same server.
    connections: Connections,
}

/// A test value, and the reply of the server that stored it.
struct TestWrite {
    value: String,
    reply: TestReply,
}

impl Comparison {
    pub(in crate::store) fn new(address: Arc<dyn Address>, timeout: Duration) -> Self {
        Self {
            address,
            timeout,
            connections: Connections::new(),
        }
    }

    /// Returns the finding of `oncegate doctor`, if there are two stores.
    pub(in crate::store) async fn diagnose(mut self) -> Option<Finding> {
        let has_two_stores = self.finds_two_stores().await;
        has_two_stores.then(|| Finding::error("store address", CAUSE, REMEDY))
    }

    async fn finds_two_stores(&mut self) -> bool {
        let Some(writes) = self.write_to_two_servers(&[]).await else {
            return false;
        };
        let values = writes.map(|write| write.value);

        for delay in [Duration::ZERO, SETTLE_TIME] {
            sleep(delay).await;
            let Some(writes) = self.write_to_two_servers(&values).await else {
                return false;
            };
            if writes.iter().all(|write| write.reply.found == values.len()) {
                return false;
            }
        }
        true
    }

    /// Writes a test value to each of two servers that are not marked as moved. Returns `None` if
    /// neither the open connections nor a sample of new ones lead to two.
    async fn write_to_two_servers(&mut self, earlier: &[String]) -> Option<[TestWrite; 2]> {
        let writes = self.write_on_open_connections(earlier).await;
        if writes.is_some() {
            return writes;
        }

        // The connections are opened in turn, and each replaces the one before it to the same
        // server, so that a low connection limit suffices.
        let mut time_left = self.timeout * SAMPLE_SIZE;
        for _ in 0..SAMPLE_SIZE {
            let started = Instant::now();
            let Ok(opened) = timeout(time_left, self.address.open()).await else {
                break;
            };
            time_left = time_left.saturating_sub(started.elapsed());

            let known_servers = self.connections.len();
            self.connections.extend(opened);
            if self.connections.len() > known_servers {
                let writes = self.write_on_open_connections(earlier).await;
                if writes.is_some() {
                    return writes;
                }
            }
        }
        self.write_on_open_connections(earlier).await
    }

    async fn write_on_open_connections(&self, earlier: &[String]) -> Option<[TestWrite; 2]> {
        let limit = self.timeout.max(MIN_WRITE_TIMEOUT);
        let mut usable: VecDeque<_> = self.connections.values().cloned().collect();
        let mut previous: Option<TestWrite> = None;

        // The connections take several turns, because a pooler chooses a server for each write.
        for _ in 0..SAMPLE_SIZE {
            if usable.len() < 2 {
                break;
            }
            let connection = usable.pop_front()?;
            let value = random_id();
            let Ok(Some(reply)) = timeout(limit, connection.write(&value, earlier)).await else {
                continue;
            };
            let identity = Identity::of(reply.settings.as_deref()).unwrap_or_default();
            if identity.moved.is_some() {
                continue;
            }

            let write = TestWrite { value, reply };
            if let Some(other) = previous
                && other.reply.server != write.reply.server
            {
                return Some([other, write]);
            }
            previous = Some(write);
            usable.push_back(connection);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use super::*;

    const MOMENT: Duration = Duration::from_millis(1);

    #[derive(Clone, Default)]
    struct Server {
        id: &'static str,
        values: Arc<Mutex<Vec<String>>>,
        is_stopped: Arc<AtomicBool>,
    }

    #[async_trait]
    impl Address for Server {
        async fn open(&self) -> Option<(String, Arc<dyn TestConnection>)> {
            Some((self.id.to_owned(), Arc::new(self.clone())))
        }
    }

    #[async_trait]
    impl TestConnection for Server {
        async fn write(&self, new: &str, earlier: &[String]) -> Option<TestReply> {
            if self.is_stopped.load(SeqCst) {
                return None;
            }

            let mut values = self.values.lock();
            values.push(new.to_owned());
            Some(TestReply {
                server: self.id.to_owned(),
                settings: None,
                found: earlier
                    .iter()
                    .filter(|value| values.contains(value))
                    .count(),
            })
        }
    }

    /// Starts a check whose address leads to the first server, and has once reached the second.
    async fn suspicion() -> (Arc<Suspensions>, [Server; 2]) {
        let [usual, other] = ["usual", "other"].map(|id| Server {
            id,
            ..Server::default()
        });
        let suspensions = Arc::default();
        let check = AddressCheck::new(&suspensions, &Arc::new(Validity::unlimited()));
        let connection = other.open().await;
        check.reached(other.id, || Connections::from_iter(connection));

        let comparison = Comparison::new(Arc::new(usual.clone()), MOMENT);
        tokio::spawn(check.watch(comparison));
        sleep(MOMENT).await;
        assert_eq!(suspensions.reason(), Some(SuspendReason::AddressUnverified));
        (suspensions, [usual, other])
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_lasts_until_five_minutes_after_one_server_stops() {
        let (suspensions, [_, other]) = suspicion().await;
        sleep(Duration::from_hours(1) + SETTLE_TIME).await;
        other.is_stopped.store(true, SeqCst);

        sleep(Duration::from_secs(299)).await;
        assert_eq!(suspensions.reason(), Some(SuspendReason::TwoStores));
        sleep(3 * SETTLE_TIME).await;
        assert_eq!(suspensions.reason(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn old_primary_may_stop_a_little_late() {
        let (suspensions, [_, other]) = suspicion().await;
        other.is_stopped.store(true, SeqCst);

        sleep(SETTLE_TIME).await;
        assert_eq!(suspensions.reason(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_must_arrive_in_both_directions() {
        for (is_mutual, expected) in [(true, None), (false, Some(SuspendReason::TwoStores))] {
            let (suspensions, [usual, other]) = suspicion().await;
            other.values.lock().extend_from_slice(&usual.values.lock());
            if is_mutual {
                usual.values.lock().extend_from_slice(&other.values.lock());
            }

            sleep(SETTLE_TIME).await;
            assert_eq!(suspensions.reason(), expected);
        }
    }
}
