//! Keeps one Redis node connected.
//!
//! A [`Supervisor`] task connects, sends heartbeats, and reconnects with a jittered backoff. It
//! runs the [preflight checks](preflight) after connecting, periodically, and after a refusal.
//!
//! The task publishes a [`ConnectionState`]. Store operations read it, and report their refusals,
//! through a [`SupervisedNode`]. What an operation does depends on the state:
//!
//! | State | Entered when | A claim | Any other operation |
//! |---|---|---|---|
//! | `Reconnecting` | The task starts, or the connection is lost. | Waits | Waits |
//! | `Up` | The preflight checks pass. | Is sent | Is sent |
//! | `Rechecking` | A refusal shows a lost permission or primary role. | Waits | Is sent |
//! | `Down` | An attempt to connect fails, or the node proves unusable. | Fails | Fails |
//!
//! An operation waits only until its own deadline. `Reconnecting` lasts for one attempt to connect.
//! If that fails, the task keeps trying, and the state stays `Down` until it succeeds.
//!
//! In `Rechecking`, the preflight checks run at once. Any other refusal, such as a lack of memory,
//! leaves the state `Up`, and only makes the next heartbeat run them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use oncegate_core::data_loss::new_store::MAX_RECONNECT_DELAY;
use redis::RedisError;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::sentinel::Sentinels;
use crate::{
    store::{
        RedisEndpoint, StoreError,
        backend::redis::{
            conn::{
                HEARTBEAT_INTERVAL, MAX_MISSED_HEARTBEATS, NodeConnections,
                connect::{self, ConnectOptions, Drivers},
                errors::{TopologyKind, was_dropped},
            },
            preflight::{self, NodeError},
            setting_warning::SettingWarning,
        },
        error::{Refusal, RefusalCause, RefusalKind},
    },
    telemetry::LogLimiter,
};

const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The longest delay for Sentinel and Cluster, where a replica may be promoted at any time.
const MAX_FAILOVER_BACKOFF: Duration = Duration::from_millis(250);
const _: () = assert!(MAX_FAILOVER_BACKOFF.as_millis() <= MAX_RECONNECT_DELAY.as_millis());

/// One heartbeat in this many runs the preflight checks instead of a ping.
const HEARTBEATS_PER_PREFLIGHT: u32 = 10;

/// A handle to a node that reconnects automatically. Dropping it stops the supervisor and closes
/// the connections.
pub(crate) struct SupervisedNode {
    /// Names the node in messages.
    pub(crate) description: String,
    /// Shared with the task. This handle only adds refusals, and the task makes all other changes.
    state: Arc<watch::Sender<ConnectionState>>,
    /// Shared with the task. This handle sets it, and the next heartbeat clears it and runs the
    /// preflight checks.
    preflight_requested: Arc<AtomicBool>,
    write_error_log: LogLimiter<60>,
    _task: AbortOnDropHandle<()>,
}

impl SupervisedNode {
    pub(crate) fn start(target: Target, options: ConnectOptions) -> Self {
        let preflight_requested = Arc::new(AtomicBool::new(false));
        let state = Arc::new(watch::Sender::new(ConnectionState::Reconnecting));
        let description = target.describe();

        let supervisor = Supervisor {
            target,
            options,
            state: Arc::clone(&state),
            preflight_requested: Arc::clone(&preflight_requested),
            error_log: LogLimiter::new(),
            logged_warnings: Vec::new(),
            last_endpoint: None,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(supervisor.run()));

        Self {
            description,
            state,
            preflight_requested,
            write_error_log: LogLimiter::new(),
            _task: task,
        }
    }

    /// Waits until the attempt to connect has ended, so that startup can report a misconfigured
    /// node. Any other failure of that attempt gives `Ok`.
    pub(super) async fn wait_for_startup(&self) -> Result<(), String> {
        let mut watcher = self.state.subscribe();
        let Ok(state) = watcher.wait_for(|state| !state.is_connecting()).await else {
            // The channel cannot close while `self` exists.
            return Ok(());
        };

        match &*state {
            ConnectionState::Down(NodeError::Unusable(refusal)) => {
                Err(format!("{} cannot be used: {refusal}", self.description))
            }
            ConnectionState::Down(NodeError::Unreachable(_) | NodeError::NotReady(_))
            | ConnectionState::Up(_)
            | ConnectionState::Rechecking(..)
            | ConnectionState::Reconnecting => Ok(()),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.connections_if_up().is_some()
    }

    pub(crate) fn connections_if_up(&self) -> Option<Arc<NodeConnections>> {
        match &*self.state.borrow() {
            ConnectionState::Up(conns) => Some(Arc::clone(conns)),
            ConnectionState::Rechecking(..)
            | ConnectionState::Reconnecting
            | ConnectionState::Down(_) => None,
        }
    }

    /// Returns the connections for any operation but a claim. Waits until `deadline` while the
    /// state is `Reconnecting`.
    pub(crate) async fn wait_for_connections(
        &self,
        deadline: Instant,
    ) -> Result<Arc<NodeConnections>, StoreError> {
        let state = self
            .wait_while(deadline, ConnectionState::is_connecting)
            .await;
        state.into_connections()
    }

    /// Returns the connections for a claim. Waits until `deadline` while the state is
    /// `Reconnecting` or `Rechecking`.
    pub(super) async fn wait_until_up(
        &self,
        deadline: Instant,
    ) -> Result<Arc<NodeConnections>, StoreError> {
        let state = self
            .wait_while(deadline, ConnectionState::awaits_preflight)
            .await;
        state.into_connections_if_up()
    }

    async fn wait_while(
        &self,
        deadline: Instant,
        is_pending: fn(&ConnectionState) -> bool,
    ) -> ConnectionState {
        let mut watcher = self.state.subscribe();
        // On a timeout, the current state determines the caller's error.
        let _ = timeout_at(deadline, watcher.wait_for(|state| !is_pending(state))).await;
        self.state.borrow().clone()
    }

    /// Schedules the preflight checks after Redis has refused a command.
    pub(super) fn report_refusal(&self, refusal: &Refusal) {
        match refusal.kind {
            RefusalKind::DeniedByAcl | RefusalKind::NotAllowed | RefusalKind::Demoted => {
                self.state
                    .send_if_modified(|state| state.add_refusal(refusal));
            }
            RefusalKind::OutOfMemory
            | RefusalKind::WritesBlocked
            | RefusalKind::UnknownScript
            | RefusalKind::Other => self.preflight_at_next_heartbeat(refusal),
        }
    }

    fn preflight_at_next_heartbeat(&self, refusal: &Refusal) {
        let was_requested = self.preflight_requested.swap(true, Ordering::Relaxed);
        // Only the first refusal per heartbeat takes the logging lock.
        if was_requested {
            return;
        }

        if refusal.kind == RefusalKind::WritesBlocked && self.write_error_log.allow() {
            tracing::error!("the store is rejecting new keys: {refusal}");
        }
    }
}

struct Supervisor {
    target: Target,
    options: ConnectOptions,
    state: Arc<watch::Sender<ConnectionState>>,
    preflight_requested: Arc<AtomicBool>,
    error_log: LogLimiter<60, NodeError>,
    logged_warnings: Vec<SettingWarning>,
    /// The endpoint of the latest connection attempt, for logs.
    last_endpoint: Option<RedisEndpoint>,
}

enum Check {
    Ping,
    Preflight,
}

impl Supervisor {
    async fn run(mut self) {
        loop {
            let (conns, mut drivers) = self.connect_with_backoff().await;
            self.log_recovery();
            let conns = Arc::new(conns);
            self.state
                .send_replace(ConnectionState::Up(Arc::clone(&conns)));

            let failure = self.wait_for_failure(&conns, &mut drivers).await;
            self.log_failure(&failure);
            let next_state = match failure {
                NodeError::Unreachable(_) | NodeError::NotReady(_) => ConnectionState::Reconnecting,
                NodeError::Unusable(_) => ConnectionState::Down(failure),
            };
            self.state.send_replace(next_state);

            // Dropping the tasks that do the I/O closes the connections, which fails all pending
            // commands.
            drop(drivers);
        }
    }

    async fn connect_with_backoff(&mut self) -> (NodeConnections, Drivers) {
        let max_backoff = match self.options.kind {
            TopologyKind::Standalone => MAX_RECONNECT_DELAY,
            TopologyKind::Sentinel | TopologyKind::Cluster => MAX_FAILOVER_BACKOFF,
        };

        let mut delay = INITIAL_BACKOFF;
        loop {
            let failure = match self.connect().await {
                Ok(established) => return established,
                Err(failure) => failure,
            };
            self.log_failure(&failure);
            self.state.send_replace(ConnectionState::Down(failure));

            sleep(jittered(delay)).await;
            delay = (delay * 2).min(max_backoff);
        }
    }

    async fn connect(&mut self) -> Result<(NodeConnections, Drivers), NodeError> {
        let endpoint = self.target.endpoint().await?;
        self.last_endpoint = Some(endpoint.clone());

        let (conns, drivers) = match NodeConnections::connect(&endpoint, &self.options).await {
            Ok(established) => established,
            Err(error) => return Err(explain_connect_error(error, &endpoint, &self.options).await),
        };

        self.run_preflight(&conns).await?;
        Ok((conns, drivers))
    }

    async fn run_preflight(&mut self, conns: &NodeConnections) -> Result<(), NodeError> {
        let check_server = preflight::check_server(conns, &self.options);
        let warnings = match timeout(self.options.timeout, check_server).await {
            Ok(checked) => checked?,
            Err(_) => return Err(timed_out()),
        };

        // `check_commands` also waits for the replicas. If one is missing, that wait alone may take
        // twice `store.timeout` or more. The node must stay up in that case, hence the long limit.
        let commands_timeout = self.options.timeout * 5;
        let check_commands = preflight::check_commands(conns, &self.options);
        let write_error = match timeout(commands_timeout, check_commands).await {
            Ok(checked) => checked?,
            Err(_) => {
                let text = "Redis replies to INFO, but not to writes";
                return Err(NodeError::NotReady(text.into()));
            }
        };
        // The node stays up while Redis temporarily rejects writes, because replays still work.
        conns.set_write_error(write_error);

        conns.warnings.lock().clone_from(&warnings);
        for warning in warnings {
            if !self.logged_warnings.contains(&warning) {
                self.logged_warnings.push(warning);
                tracing::warn!(redis = %self.describe(), "{warning}");
            }
        }
        Ok(())
    }

    /// Sends heartbeats and repeats the preflight checks until the connections must be replaced.
    /// Returns the cause, which is one of these:
    ///
    /// - The Sentinels report another primary, or the address check has found one.
    /// - A connection has closed.
    /// - The preflight checks find the node unusable.
    /// - A [`Check`] fails [`MAX_MISSED_HEARTBEATS`] times in a row for a transient reason.
    async fn wait_for_failure(
        &mut self,
        conns: &NodeConnections,
        drivers: &mut Drivers,
    ) -> NodeError {
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick is immediate.
        heartbeat.tick().await;

        let mut changes = self.state.subscribe();
        // A refusal may have been reported before this subscription, so the loop must look at the
        // current state too.
        changes.mark_changed();

        let mut heartbeat_count = 0;
        let mut failed_checks = 0;
        loop {
            let check = tokio::select! {
                failure = self.target.wait_for_new_address(&conns.endpoint) => return failure,
                failure = self.wait_until_superseded(conns) => return failure,
                _ = drivers.join_next() => {
                    return NodeError::Unreachable("the connection was closed".to_owned());
                }
                _ = changes.changed() => {
                    // Refusals are counted only in `Rechecking`. A change to any other state came
                    // from this task, and needs no check.
                    let refusal_count = changes.borrow_and_update().refusal_count();
                    if refusal_count == 0 {
                        continue;
                    }
                    Check::Preflight
                }
                _ = heartbeat.tick() => {
                    heartbeat_count += 1;
                    self.choose_heartbeat_check(heartbeat_count, conns)
                }
            };

            let result = match check {
                Check::Ping => self.ping(conns).await,
                Check::Preflight => self.repeat_preflight(conns).await,
            };
            let Err(failure) = result else {
                failed_checks = 0;
                continue;
            };
            failed_checks += 1;
            if failure.is_unusable() || failed_checks >= MAX_MISSED_HEARTBEATS {
                return failure;
            }
        }
    }

    async fn wait_until_superseded(&self, conns: &NodeConnections) -> NodeError {
        let Some(check) = &self.options.address_check else {
            return std::future::pending().await;
        };

        check.wait_until_superseded(&conns.run_id).await;
        NodeError::Unreachable("its address now leads to another server".to_owned())
    }

    fn choose_heartbeat_check(&self, number: u32, conns: &NodeConnections) -> Check {
        let was_requested = self.preflight_requested.swap(false, Ordering::Relaxed);
        let is_rechecking = self.state.borrow().refusal_count() > 0;
        let is_due = number.is_multiple_of(HEARTBEATS_PER_PREFLIGHT);
        // Only the preflight checks can find out that Redis accepts writes again.
        let rejects_writes = conns.write_error().is_some();

        if was_requested || is_rechecking || is_due || rejects_writes {
            Check::Preflight
        } else {
            Check::Ping
        }
    }

    /// Pings the node. If it refuses the ping, the preflight checks determine why.
    async fn ping(&mut self, conns: &NodeConnections) -> Result<(), NodeError> {
        let error = match timeout(self.options.timeout, conns.ping()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error,
            Err(_) => return Err(timed_out()),
        };

        match error {
            // These errors mean that the store is reachable, but declines the command.
            StoreError::Refused(_) | StoreError::Suspended(_) | StoreError::Frozen(_) => {
                self.repeat_preflight(conns).await
            }
            StoreError::Unreachable(_)
            | StoreError::UnsafeClaim(_)
            | StoreError::Busy(_)
            | StoreError::Indeterminate(_)
            | StoreError::NotLoaded(_)
            | StoreError::Corrupt(_) => Err(NodeError::Unreachable(error.to_string())),
        }
    }

    /// Repeats the preflight checks. If they pass in `Rechecking`, the state returns to `Up`,
    /// unless another refusal was added to it while they ran.
    async fn repeat_preflight(&mut self, conns: &NodeConnections) -> Result<(), NodeError> {
        let refusals_before = self.state.borrow().refusal_count();
        self.run_preflight(conns).await?;

        // A change of the state wakes the waiting claims.
        self.state
            .send_if_modified(|state| state.end_recheck(refusals_before));
        Ok(())
    }

    fn log_failure(&self, failure: &NodeError) {
        if !self.error_log.allow_for(failure.clone()) {
            return;
        }

        let redis = self.describe();
        match failure {
            NodeError::NotReady(_) => tracing::error!(redis, "the store is not ready: {failure}"),
            NodeError::Unreachable(_) => {
                tracing::error!(redis, "the store (store.url) cannot be reached: {failure}")
            }
            NodeError::Unusable(_) => tracing::error!(redis, "the store cannot be used: {failure}"),
        }
    }

    fn log_recovery(&self) {
        if self.error_log.reset().is_some() {
            tracing::info!(redis = %self.describe(), "the store is available again");
        }
    }

    /// Returns the node's address for logs, without credentials.
    fn describe(&self) -> String {
        match &self.last_endpoint {
            Some(endpoint) => format!("Redis at {endpoint}"),
            None => self.target.describe(),
        }
    }
}

fn timed_out() -> NodeError {
    NodeError::Unreachable("no reply within store.timeout".to_owned())
}

/// Returns 50-100% of `delay` at random, so that instances do not reconnect simultaneously.
fn jittered(delay: Duration) -> Duration {
    const STEPS: u32 = 256;

    // A failure here only removes the jitter.
    let step = getrandom::u32().unwrap_or_default() % STEPS;
    let jitter = delay * step / (2 * STEPS);
    delay / 2 + jitter
}

/// The refusals that have been reported since the state was last [`ConnectionState::Up`].
#[derive(Clone, Debug)]
struct Refusals {
    /// A claim fails with this error if its deadline passes in `Rechecking`.
    first: Refusal,
    /// If this grows while the preflight checks run, their result may be outdated, so they run
    /// again.
    count: u64,
}

#[derive(Clone, Debug)]
enum ConnectionState {
    Up(Arc<NodeConnections>),
    /// Redis refused a command because of permissions or its role. Claims wait until both are
    /// verified again, because a request could otherwise execute and then fail to store its
    /// response.
    Rechecking(Arc<NodeConnections>, Refusals),
    Reconnecting,
    Down(NodeError),
}

impl ConnectionState {
    fn is_connecting(&self) -> bool {
        match self {
            Self::Reconnecting => true,
            Self::Up(_) | Self::Rechecking(..) | Self::Down(_) => false,
        }
    }

    /// Returns whether the preflight checks are due or running, so that a claim must wait.
    fn awaits_preflight(&self) -> bool {
        match self {
            Self::Reconnecting | Self::Rechecking(..) => true,
            Self::Up(_) | Self::Down(_) => false,
        }
    }

    fn into_connections(self) -> Result<Arc<NodeConnections>, StoreError> {
        if let Self::Rechecking(conns, _) = self {
            return Ok(conns);
        }
        self.into_connections_if_up()
    }

    fn into_connections_if_up(self) -> Result<Arc<NodeConnections>, StoreError> {
        match self {
            Self::Up(conns) => Ok(conns),
            Self::Rechecking(_, refusals) => Err(StoreError::Refused(refusals.first)),
            Self::Down(error) => Err(error.into()),
            // With `store_down = "bypass"`, `Unreachable` lets a request execute unprotected. That
            // error would be premature here, because the attempt to connect may still succeed.
            Self::Reconnecting => Err(StoreError::Refused(Refusal::new(
                RefusalCause::NotReady,
                "reconnecting to Redis",
            ))),
        }
    }

    /// Moves from `Up` to `Rechecking`, or counts one more refusal there. Returns whether the state
    /// has changed.
    fn add_refusal(&mut self, refusal: &Refusal) -> bool {
        match self {
            Self::Up(conns) => {
                let refusals = Refusals {
                    first: refusal.clone(),
                    count: 1,
                };
                *self = Self::Rechecking(Arc::clone(conns), refusals);
            }
            Self::Rechecking(_, refusals) => refusals.count += 1,
            // Reconnecting runs the preflight checks anyway.
            Self::Reconnecting | Self::Down(_) => return false,
        }
        true
    }

    fn refusal_count(&self) -> u64 {
        match self {
            Self::Rechecking(_, refusals) => refusals.count,
            Self::Up(_) | Self::Reconnecting | Self::Down(_) => 0,
        }
    }

    /// Moves from `Rechecking` to `Up` after the preflight checks have passed, unless a refusal was
    /// added while they ran. `refusals_before` is the count from when they started. Returns whether
    /// the state has changed.
    fn end_recheck(&mut self, refusals_before: u64) -> bool {
        let Self::Rechecking(conns, refusals) = self else {
            return false;
        };
        if refusals.count != refusals_before {
            return false;
        }

        *self = Self::Up(Arc::clone(conns));
        true
    }
}

pub(crate) enum Target {
    Fixed(RedisEndpoint),
    Sentinels(Sentinels),
}

impl Target {
    pub(crate) async fn endpoint(&self) -> Result<RedisEndpoint, NodeError> {
        match self {
            Self::Fixed(endpoint) => Ok(endpoint.clone()),
            Self::Sentinels(sentinels) => sentinels.find_primary().await,
        }
    }

    /// Waits until the primary differs from `current`, and returns the reason to reconnect. Never
    /// completes for a fixed address.
    async fn wait_for_new_address(&self, current: &RedisEndpoint) -> NodeError {
        let Self::Sentinels(sentinels) = self else {
            return std::future::pending().await;
        };

        let primary = sentinels.wait_for_new_primary(current).await;
        NodeError::Unreachable(format!("the Sentinels report a new primary: {primary}"))
    }

    /// Returns a description for messages, without resolving the address.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Fixed(endpoint) => format!("Redis at {endpoint}"),
            Self::Sentinels(sentinels) => {
                format!("Redis primary {} (via Sentinel)", sentinels.master)
            }
        }
    }
}

async fn explain_connect_error(
    error: RedisError,
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
) -> NodeError {
    let error = connect::explain_drop(error, endpoint, options).await;
    match preflight::classify_error(&error, options) {
        NodeError::Unreachable(text) => NodeError::Unreachable(text + hint_for(&error, options)),
        failure @ (NodeError::NotReady(_) | NodeError::Unusable(_)) => failure,
    }
}

/// Returns the likely causes of `error` as a suffix for its message, which may be empty.
fn hint_for(error: &RedisError, options: &ConnectOptions) -> &'static str {
    let uses_tls = options.tls.is_some();

    if uses_tls && error.is_timeout() {
        " (TLS is enabled: check that this is the TLS port)"
    } else if uses_tls && was_dropped(error) {
        " (Redis may have reached maxclients)"
    } else if was_dropped(error) {
        " (Redis may have reached maxclients, or may require TLS: use rediss:// or store.tls)"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn claim_is_not_sent_until_a_recheck_has_passed_after_the_latest_refusal() {
        let mut state = ConnectionState::Up(Arc::new(NodeConnections::closed().await));
        let refusal = Refusal::from("a permission is missing");
        let takes_claims = |state: &ConnectionState| state.clone().into_connections_if_up().is_ok();

        state.add_refusal(&refusal);
        assert!(!takes_claims(&state));

        // This recheck may have tested the permission before Redis refused another command.
        let refusals_before = state.refusal_count();
        state.add_refusal(&refusal);
        state.end_recheck(refusals_before);
        assert!(!takes_claims(&state));

        state.end_recheck(state.refusal_count());
        assert!(takes_claims(&state));
    }
}
