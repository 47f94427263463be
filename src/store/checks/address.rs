//! Detects *two stores*: two servers behind one address that both accept writes, and do not share
//! them. A retry that reaches the other server would execute again.
//!
//! A backend reports the server process of each new connection before it uses that connection, and
//! drops its connections to any other. The first server, and each change of server, suspends claims
//! until a [`Comparison`] has ruled out two stores.
//!
//! One comparison suffices if it does not contradict the report, as after a restart or a failover.
//! Otherwise [`CONFIRMATIONS`] must agree, because a single one can miss a server by chance.

mod comparison;

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

use self::comparison::Verdict;
pub(in crate::store) use self::comparison::{
    Address, Comparison, Target, TestConnection, TestReply, VALUE_TTL_SECONDS,
};
use super::{
    identity::Validity,
    suspension::{SuspendReason, Suspensions},
};
use crate::store::{OpenError, backend::finding::Finding};

/// How many comparisons in a row must find the same store, once one has found another.
const CONFIRMATIONS: u32 = 3;

/// The least time between the starts of two such comparisons.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(2);

/// How often a new connection tests whether the address has moved to another server.
const MOVE_INTERVAL: Duration = Duration::from_mins(1);

const CAUSE: &str = "there are two stores behind one address: store.url has reached two servers \
     that both accept writes and do not share them, so retries would execute again";
const REMEDY: &str = "run a single primary; see docs/reference/two-stores.md";

/// Returns the finding of `oncegate doctor`, if there are two stores.
pub(in crate::store) async fn diagnose(comparison: &Comparison) -> Option<Finding> {
    let verdict = comparison.run().await;
    (verdict == Verdict::TwoStores).then(|| Finding::error("store address", CAUSE, REMEDY))
}

#[derive(Default)]
struct State {
    /// The ID of the only server process that the backend may use.
    server: Option<String>,
    /// Whether a suspicion has arisen since the latest comparison started.
    has_new_suspicion: bool,
    missing_confirmations: u32,
}

impl State {
    fn needs_comparison(&self) -> bool {
        self.has_new_suspicion || self.missing_confirmations > 0
    }

    fn is_superseded(&self, server: &str) -> bool {
        self.server.as_deref() != Some(server)
    }

    fn discard_confirmations(&mut self) {
        if self.missing_confirmations > 0 {
            self.missing_confirmations = CONFIRMATIONS;
        }
    }
}

/// Collects a backend's reports, and suspends claims accordingly.
pub(crate) struct AddressCheck {
    suspensions: Arc<Suspensions>,
    unmarked_until: Arc<Validity>,
    /// Claims are suspended and resumed under this lock, so no verdict overrides a newer report.
    state: watch::Sender<State>,
}

impl AddressCheck {
    pub(in crate::store) fn new(
        suspensions: &Arc<Suspensions>,
        unmarked_until: &Arc<Validity>,
    ) -> Arc<Self> {
        Arc::new(Self {
            suspensions: Arc::clone(suspensions),
            unmarked_until: Arc::clone(unmarked_until),
            state: watch::Sender::default(),
        })
    }

    /// Reports that the backend is about to use the primary `server`.
    pub(in crate::store) fn reached(&self, server: &str) {
        self.state.send_modify(|state| {
            if state.is_superseded(server) {
                self.change_server(state, server);
                state.has_new_suspicion = true;
                state.discard_confirmations();
            }
        });
    }

    /// Reports that the backend's new connections have reached different primaries.
    pub(in crate::store) fn suspect(&self) {
        self.state.send_modify(|state| {
            self.suspensions
                .suspend_silently(SuspendReason::AddressUnverified);
            state.has_new_suspicion = true;
            state.discard_confirmations();
        });
    }

    fn change_server(&self, state: &mut State, server: &str) {
        self.suspensions
            .suspend_silently(SuspendReason::AddressUnverified);
        // This server may be marked as moved, although the previous one was not.
        if state.server.is_some() {
            self.unmarked_until.revoke();
        }
        state.server = Some(server.to_owned());
    }

    /// Returns whether another server has been reached since `server`. Its connections must not be
    /// used again, or claims could alternate between the two without a report.
    pub(in crate::store) fn is_superseded(&self, server: &str) -> bool {
        self.state.borrow().is_superseded(server)
    }

    pub(in crate::store) async fn wait_until_superseded(&self, server: &str) {
        self.wait_for(|state| state.is_superseded(server)).await;
    }

    async fn wait_for(&self, condition: impl FnMut(&State) -> bool) {
        // The channel cannot close while `self` exists.
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    /// Examines the reports so far, and then later ones until the returned task is dropped.
    ///
    /// # Errors
    /// Fails if there are two stores.
    pub(in crate::store) async fn start(
        self: Arc<Self>,
        comparison: Comparison,
    ) -> Result<AbortOnDropHandle<()>, OpenError> {
        // If these comparisons do not agree, the instance starts with its claims suspended.
        for _ in 0..CONFIRMATIONS {
            if !self.state.borrow().needs_comparison() {
                break;
            }
            let verdict = self.examine(&comparison).await;
            if verdict == Verdict::TwoStores {
                return Err(OpenError::Unusable(format!("{CAUSE}; {REMEDY}")));
            }
        }

        Ok(AbortOnDropHandle::new(tokio::spawn(self.watch(comparison))))
    }

    async fn watch(self: Arc<Self>, comparison: Comparison) {
        loop {
            tokio::select! {
                () = self.wait_for(State::needs_comparison) => {}
                // Claims go on until the verdict, because they still use the same server.
                () = self.wait_for_move(&comparison) => {}
            }
            self.examine(&comparison).await;
        }
    }

    /// Returns once a new connection reaches another primary than the one in use. Every host is
    /// tried, because two instances may each prefer a different one.
    async fn wait_for_move(&self, comparison: &Comparison) {
        loop {
            sleep(MOVE_INTERVAL).await;
            let mut servers = comparison.servers().await;
            if servers.any(|server| self.is_superseded(&server)) {
                return;
            }
        }
    }

    /// Runs `comparison` and applies its verdict. If that needs a confirmation, this then waits
    /// until one is due.
    async fn examine(&self, comparison: &Comparison) -> Verdict {
        let started = Instant::now();
        self.state
            .send_modify(|state| state.has_new_suspicion = false);

        let verdict = comparison.run().await;
        self.state.send_modify(|state| self.apply(&verdict, state));

        if self.state.borrow().missing_confirmations > 0 {
            sleep_until(started + CONFIRMATION_INTERVAL).await;
            comparison.address.close_idle();
        }
        verdict
    }

    fn apply(&self, verdict: &Verdict, state: &mut State) {
        match verdict {
            Verdict::TwoStores => {
                self.suspensions
                    .suspend(SuspendReason::TwoStores, &format!("{CAUSE}; {REMEDY}"));
                state.missing_confirmations = CONFIRMATIONS;
            }
            // The verdict may be out of date.
            Verdict::OneServer(_) | Verdict::SharedWrites if state.has_new_suspicion => {}
            Verdict::OneServer(server) if state.is_superseded(server) => {
                tracing::warn!("store.url now leads to another server; reconnecting");
                self.change_server(state, server);
                state.missing_confirmations = CONFIRMATIONS - 1;
            }
            Verdict::OneServer(_) | Verdict::SharedWrites => {
                state.missing_confirmations = state.missing_confirmations.saturating_sub(1);
            }
            // This contradicts no report, because the server may allow no further connection.
            Verdict::NoServer => state.discard_confirmations(),
        }

        if !state.needs_comparison() {
            self.suspensions.resume(SuspendReason::TwoStores);
            self.suspensions.resume(SuspendReason::AddressUnverified);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use async_trait::async_trait;
    use parking_lot::Mutex;

    use super::{comparison::SETTLE_TIME, *};

    const MOMENT: Duration = Duration::from_millis(100);

    #[derive(Clone, Default)]
    struct Server {
        id: &'static str,
        values: Arc<Mutex<Vec<String>>>,
        is_stopped: Arc<AtomicBool>,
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

    /// Leads to its servers in turn.
    type Balancer = Arc<Mutex<Vec<Server>>>;

    #[async_trait]
    impl Address for Balancer {
        fn hosts(&self) -> Vec<(String, u16)> {
            vec![("127.0.0.1".to_owned(), 1)]
        }

        async fn open(&self, _: Target<'_>) -> Option<(String, Box<dyn TestConnection>)> {
            let mut servers = self.lock();
            let server = servers.first()?.clone();
            servers.rotate_left(1);
            Some((server.id.to_owned(), Box::new(server)))
        }
    }

    struct Fixture {
        check: Arc<AddressCheck>,
        balancer: Balancer,
        old: Server,
        new: Server,
    }

    impl Fixture {
        /// Starts a check that has verified the old server.
        async fn start() -> Self {
            let [old, new] = ["old", "new"].map(|id| Server {
                id,
                ..Server::default()
            });
            let balancer = Arc::new(Mutex::new(vec![old.clone()]));
            let check = AddressCheck::new(&Arc::default(), &Arc::new(Validity::unlimited()));
            check.reached(old.id);

            let comparison = Comparison::new(Arc::clone(&balancer), MOMENT);
            tokio::spawn(Arc::clone(&check).watch(comparison));
            let fixture = Self {
                check,
                balancer,
                old,
                new,
            };
            fixture.expect_after(MOMENT, None).await;
            fixture
        }

        /// Starts a check that is comparing both servers.
        async fn comparing() -> Self {
            let fixture = Self::start().await;
            fixture.lead_to(&[&fixture.old, &fixture.new]);
            fixture.check.reached(fixture.new.id);
            fixture.expect_after(MOMENT, UNVERIFIED).await;
            fixture
        }

        fn lead_to(&self, servers: &[&Server]) {
            *self.balancer.lock() = servers.iter().copied().cloned().collect();
        }

        async fn expect_after(&self, delay: Duration, reason: Option<SuspendReason>) {
            sleep(delay).await;
            assert_eq!(self.check.suspensions.reason(), reason);
        }
    }

    const UNVERIFIED: Option<SuspendReason> = Some(SuspendReason::AddressUnverified);
    const REFUSED: Option<SuspendReason> = Some(SuspendReason::TwoStores);

    #[tokio::test(start_paused = true)]
    async fn refusal_ends_within_15_seconds_although_the_other_server_stays_up() {
        let fixture = Fixture::comparing().await;
        fixture.expect_after(SETTLE_TIME, REFUSED).await;

        fixture.lead_to(&[&fixture.old]);
        fixture.expect_after(Duration::from_secs(15), None).await;
        assert!(fixture.check.is_superseded("new"));
    }

    #[tokio::test(start_paused = true)]
    async fn three_comparisons_in_a_row_must_find_the_same_server() {
        let fixture = Fixture::comparing().await;
        let (old, new) = (&[&fixture.old][..], &[&fixture.new][..]);
        fixture.lead_to(new);
        fixture.expect_after(SETTLE_TIME, REFUSED).await;

        for servers in [new, old, old, &[], old, old] {
            fixture.lead_to(servers);
            fixture.expect_after(CONFIRMATION_INTERVAL, REFUSED).await;
        }

        fixture.check.suspect();
        for reason in [REFUSED, REFUSED, None] {
            fixture.expect_after(CONFIRMATION_INTERVAL, reason).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn moved_address_is_followed_within_75_seconds() {
        let fixture = Fixture::start().await;
        fixture.lead_to(&[]);
        fixture.expect_after(MOVE_INTERVAL, None).await;
        assert!(!fixture.check.is_superseded("old"));

        fixture.lead_to(&[&fixture.new]);
        fixture.expect_after(Duration::from_secs(75), None).await;
        assert!(fixture.check.is_superseded("old"));
    }

    #[tokio::test(start_paused = true)]
    async fn old_primary_may_stop_a_little_late() {
        let fixture = Fixture::comparing().await;
        fixture.old.is_stopped.store(true, SeqCst);

        fixture.expect_after(SETTLE_TIME, None).await;
    }

    #[tokio::test(start_paused = true)]
    async fn writes_must_arrive_in_both_directions() {
        for (is_mutual, expected) in [(true, None), (false, REFUSED)] {
            let fixture = Fixture::comparing().await;
            let Fixture { old, new, .. } = &fixture;
            new.values.lock().extend_from_slice(&old.values.lock());
            if is_mutual {
                old.values.lock().extend_from_slice(&new.values.lock());
            }

            fixture.expect_after(SETTLE_TIME, expected).await;
        }
    }
}
