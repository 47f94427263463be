//! Keeps one Redis node connected, with heartbeats, periodic preflight checks and jittered
//! reconnect backoff. A *preflight check* verifies the server's role, settings and permissions.
//!
//! Operations wait for the first reconnect attempt, up to their own deadline. Once that attempt has
//! failed, they fail immediately until the node is back.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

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
                errors::{self, TopologyKind},
            },
            preflight::{self, NodeError, SettingWarning},
        },
    },
    telemetry::LogLimiter,
};

/// The first reconnect delay, which doubles after each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A lower cap for Sentinel and Cluster, where a replica may be promoted at any time.
const MAX_FAILOVER_BACKOFF: Duration = Duration::from_millis(250);
const HEARTBEATS_PER_PREFLIGHT: u32 = 10;

/// A handle to a node that reconnects automatically. Dropping it stops the supervisor and closes
/// the connections.
pub(crate) struct SupervisedNode {
    /// Names the node in messages.
    pub(crate) description: String,
    state: Arc<watch::Sender<ConnectionState>>,
    /// Makes the next heartbeat run the preflight checks.
    recheck_requested: Arc<AtomicBool>,
    write_error_log: LogLimiter<60>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone, Debug)]
enum ConnectionState {
    Up(Arc<NodeConnections>),
    /// Redis rejected a command because of permissions or its role. Claims wait until both are
    /// verified again, because a request could otherwise execute and then fail to store its
    /// response.
    Rechecking(Arc<NodeConnections>, Rejections),
    /// The first connection attempt after startup or a disconnect is in progress.
    Reconnecting,
    Down(NodeError),
}

/// The rejected commands that triggered a new check of the node's role and permissions.
#[derive(Clone, Debug)]
struct Rejections {
    /// The first error message.
    text: String,
    /// Lets a preflight check detect rejections that arrived while it was running.
    count: u64,
}

impl SupervisedNode {
    /// Spawns the supervisor task, which keeps reconnecting until the handle is dropped.
    pub(crate) fn start(target: Target, options: ConnectOptions) -> Self {
        let recheck_requested = Arc::new(AtomicBool::new(false));
        let state = Arc::new(watch::Sender::new(ConnectionState::Reconnecting));
        let description = target.describe();
        let supervisor = Supervisor {
            target,
            options,
            state: Arc::clone(&state),
            recheck_requested: Arc::clone(&recheck_requested),
            error_log: LogLimiter::new(),
            logged_warnings: Vec::new(),
            current: None,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(supervisor.run()));
        Self {
            description,
            state,
            recheck_requested,
            write_error_log: LogLimiter::new(),
            _task: task,
        }
    }

    /// Waits for the current connection attempt. Fails only if the node is misconfigured.
    pub(super) async fn wait_for_connect(&self) -> Result<(), String> {
        let mut watcher = self.state.subscribe();
        // The channel cannot close while `self` exists.
        match watcher
            .wait_for(|state| !matches!(state, ConnectionState::Reconnecting))
            .await
            .as_deref()
        {
            Ok(ConnectionState::Down(NodeError::Unusable(text))) => {
                Err(format!("{} cannot be used: {text}", self.description))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns whether the node is connected and its role and permissions are verified.
    pub(super) fn is_up(&self) -> bool {
        self.try_get().is_some()
    }

    /// Returns the connections if the node is connected and its role and permissions are verified.
    pub(crate) fn try_get(&self) -> Option<Arc<NodeConnections>> {
        match &*self.state.borrow() {
            ConnectionState::Up(conns) => Some(Arc::clone(conns)),
            ConnectionState::Rechecking(..)
            | ConnectionState::Reconnecting
            | ConnectionState::Down(_) => None,
        }
    }

    /// Returns the connections, waiting until `deadline` if a reconnect is in progress.
    pub(crate) async fn get(&self, deadline: Instant) -> Result<Arc<NodeConnections>, StoreError> {
        let state = self
            .wait_for_state(deadline, |state| {
                !matches!(state, ConnectionState::Reconnecting)
            })
            .await;
        if let ConnectionState::Rechecking(conns, _) = state {
            Ok(conns)
        } else {
            state.into_connections()
        }
    }

    /// Like [`get`](Self::get), but also waits for any pending check of the node's role and
    /// permissions.
    pub(super) async fn get_verified(
        &self,
        deadline: Instant,
    ) -> Result<Arc<NodeConnections>, StoreError> {
        let is_ready = |state: &ConnectionState| {
            !matches!(
                state,
                ConnectionState::Reconnecting | ConnectionState::Rechecking(..)
            )
        };
        self.wait_for_state(deadline, is_ready)
            .await
            .into_connections()
    }

    /// Returns the state once it satisfies `predicate` or the deadline passes.
    async fn wait_for_state(
        &self,
        deadline: Instant,
        predicate: impl FnMut(&ConnectionState) -> bool,
    ) -> ConnectionState {
        let mut watcher = self.state.subscribe();
        // On a timeout, the current state determines the caller's error.
        let _ = timeout_at(deadline, watcher.wait_for(predicate)).await;
        self.state.borrow().clone()
    }

    /// Schedules a preflight check after a rejected command. Permission and role errors trigger it
    /// immediately and block claims until it passes. Other errors defer it to the next heartbeat.
    pub(crate) fn report_rejection(&self, message: &str) {
        if !errors::needs_immediate_recheck(message) {
            // Only the first rejection per heartbeat takes the logging lock.
            let was_requested = self.recheck_requested.swap(true, Ordering::Relaxed);
            if !was_requested && errors::is_write_blocked(message) && self.write_error_log.allow() {
                tracing::error!("the store is rejecting new keys: {message}");
            }
            return;
        }
        self.state.send_if_modified(|state| {
            match state {
                ConnectionState::Up(conns) => {
                    let rejections = Rejections {
                        text: message.to_owned(),
                        count: 1,
                    };
                    *state = ConnectionState::Rechecking(Arc::clone(conns), rejections);
                }
                ConnectionState::Rechecking(_, rejections) => rejections.count += 1,
                // Reconnecting runs the preflight check anyway.
                ConnectionState::Reconnecting | ConnectionState::Down(_) => return false,
            }
            true
        });
    }
}

impl ConnectionState {
    fn into_connections(self) -> Result<Arc<NodeConnections>, StoreError> {
        match self {
            ConnectionState::Up(conns) => Ok(conns),
            ConnectionState::Rechecking(_, rejections) => Err(StoreError::Refused(rejections.text)),
            ConnectionState::Down(error) => Err(error.into()),
            // Only a failed attempt shows that the node is unreachable.
            ConnectionState::Reconnecting => {
                Err(StoreError::Refused("reconnecting to Redis".into()))
            }
        }
    }

    fn rejection_count(&self) -> u64 {
        match self {
            ConnectionState::Rechecking(_, rejections) => rejections.count,
            ConnectionState::Up(_) | ConnectionState::Reconnecting | ConnectionState::Down(_) => 0,
        }
    }
}

struct Supervisor {
    target: Target,
    options: ConnectOptions,
    state: Arc<watch::Sender<ConnectionState>>,
    recheck_requested: Arc<AtomicBool>,
    error_log: LogLimiter<60, NodeError>,
    /// Each warning is logged only once.
    logged_warnings: Vec<SettingWarning>,
    /// The endpoint of the latest connection attempt.
    current: Option<RedisEndpoint>,
}

impl Supervisor {
    async fn run(mut self) {
        let max_backoff = match self.options.kind {
            TopologyKind::Standalone => MAX_BACKOFF,
            TopologyKind::Sentinel | TopologyKind::Cluster => MAX_FAILOVER_BACKOFF,
        };
        loop {
            let mut delay = INITIAL_BACKOFF;
            let (conns, mut drivers) = loop {
                match self.connect().await {
                    Ok(established) => break established,
                    Err(failure) => {
                        self.log_failure(&failure);
                        self.state.send_replace(ConnectionState::Down(failure));
                    }
                }
                sleep(jittered(delay)).await;
                delay = (delay * 2).min(max_backoff);
            };
            if self.error_log.reset().is_some() {
                tracing::info!(redis = %self.describe(), "the store is available again");
            }
            let conns = Arc::new(conns);
            self.state
                .send_replace(ConnectionState::Up(Arc::clone(&conns)));
            let failure = self.wait_for_failure(&conns, &mut drivers).await;
            self.log_failure(&failure);
            self.state.send_replace(match failure {
                NodeError::Unreachable(_) | NodeError::NotReady(_) => ConnectionState::Reconnecting,
                NodeError::Unusable(_) => ConnectionState::Down(failure),
            });
            // Dropping `drivers`, the I/O tasks, resets the connections, which fails all pending
            // commands.
        }
    }

    /// Connects and runs the preflight checks.
    async fn connect(&mut self) -> Result<(NodeConnections, Drivers), NodeError> {
        let endpoint = self.target.endpoint(self.options.timeout).await?;
        self.current = Some(endpoint.clone());
        let (conns, drivers) = match NodeConnections::connect(&endpoint, &self.options).await {
            Ok(established) => established,
            Err(error) => {
                // Redis sends its reason, such as `maxclients`, before it drops a connection.
                // Reconnect to read it.
                let rejection = if error.is_connection_dropped() && !error.is_connection_refusal() {
                    connect::read_rejection(&endpoint, &self.options).await
                } else {
                    None
                };
                return Err(self.classify_connect_error(&rejection.unwrap_or(error)));
            }
        };
        self.run_preflight(&conns).await?;
        Ok((conns, drivers))
    }

    /// Classifies a connection error and appends its likely causes.
    fn classify_connect_error(&self, error: &RedisError) -> NodeError {
        let dropped = error.is_connection_dropped() && !error.is_connection_refusal();
        let hint = match (&self.options.tls, error.is_timeout(), dropped) {
            (Some(_), true, _) => " (TLS is enabled: check that this is the TLS port)",
            (Some(_), _, true) => " (Redis may have reached maxclients)",
            (None, _, true) => {
                " (Redis may have reached maxclients, or may require TLS: use rediss:// or \
                 store.tls)"
            }
            (Some(_) | None, _, _) => "",
        };
        match preflight::classify_error(error, &self.options) {
            NodeError::Unreachable(text) => NodeError::Unreachable(text + hint),
            failure @ (NodeError::NotReady(_) | NodeError::Unusable(_)) => failure,
        }
    }

    /// Checks the server's settings and permissions, and logs the risky settings.
    async fn run_preflight(&mut self, conns: &NodeConnections) -> Result<(), NodeError> {
        let checked = timeout(
            self.options.timeout,
            preflight::check_server(conns, &self.options),
        )
        .await;
        let warnings = checked.map_err(|_| timed_out())??;
        // Allow extra time, because this includes a replica wait that may time out.
        let checked = timeout(
            self.options.timeout * 5,
            preflight::check_commands(conns, &self.options),
        )
        .await;
        let no_reply =
            |_| NodeError::NotReady("Redis replies to INFO, but not to writes".to_owned());
        // `Some` if Redis temporarily rejects writes. The node stays up, because replays still
        // work.
        conns.set_write_error(checked.map_err(no_reply)??);
        for warning in warnings {
            if !self.logged_warnings.contains(&warning) {
                self.logged_warnings.push(warning);
                tracing::warn!(redis = %self.describe(), "{warning}");
            }
        }
        Ok(())
    }

    /// Sends heartbeats and repeats the preflight checks until the connections must be replaced.
    /// Returns the cause.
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
        // A rejection may have been reported before this subscription.
        changes.mark_changed();
        let (mut missed, mut beats) = (0, 0);
        loop {
            let mut needs_preflight = tokio::select! {
                failure = self.target.wait_for_change(self.current.as_ref()) => return failure,
                _ = drivers.join_next() => return NodeError::Unreachable("the connection was closed".to_owned()),
                // Recheck immediately after a rejection. Other state changes come from this task.
                _ = changes.changed() => match changes.borrow_and_update().rejection_count() {
                    0 => continue,
                    _ => true,
                },
                _ = heartbeat.tick() => {
                    beats += 1;
                    let requested = self.recheck_requested.swap(false, Ordering::Relaxed);
                    let rechecking = self.state.borrow().rejection_count() > 0;
                    requested || rechecking || beats % HEARTBEATS_PER_PREFLIGHT == 0 || conns.write_error().is_some()
                }
            };
            let mut alive = true;
            if !needs_preflight {
                match timeout(self.options.timeout, conns.ping()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(
                        StoreError::Refused(_) | StoreError::Suspended(_) | StoreError::Frozen(_),
                    )) => needs_preflight = true,
                    Ok(Err(_)) | Err(_) => alive = false,
                }
            }
            if needs_preflight {
                let rejections_before = self.state.borrow().rejection_count();
                match self.run_preflight(conns).await {
                    Ok(()) => self.finish_recheck(rejections_before),
                    Err(failure @ NodeError::Unusable(_)) => return failure,
                    Err(NodeError::Unreachable(_) | NodeError::NotReady(_)) => alive = false,
                }
            }
            missed = if alive { 0 } else { missed + 1 };
            if missed >= MAX_MISSED_HEARTBEATS {
                return timed_out();
            }
        }
    }

    /// Sets the state back to `Up`, unless Redis rejected more commands during the preflight check.
    fn finish_recheck(&self, rejections_before: u64) {
        self.state.send_if_modified(|state| {
            let ConnectionState::Rechecking(conns, rejections) = state else {
                return false;
            };
            let has_passed = rejections.count == rejections_before;
            if has_passed {
                *state = ConnectionState::Up(Arc::clone(conns));
            }
            has_passed
        });
    }

    /// Logs a failure, repeating an unchanged one at most once per minute.
    fn log_failure(&self, failure: &NodeError) {
        if !self.error_log.allow_for(failure.clone()) {
            return;
        }
        let redis = self.describe();
        match failure {
            NodeError::Unreachable(text) | NodeError::NotReady(text) => {
                tracing::error!(redis, "the store (store.url) cannot be reached: {text}")
            }
            NodeError::Unusable(text) => tracing::error!(redis, "the store cannot be used: {text}"),
        }
    }

    /// Returns the node's address for logs, without credentials.
    fn describe(&self) -> String {
        self.current.as_ref().map_or_else(
            || self.target.describe(),
            |endpoint| format!("Redis at {endpoint}"),
        )
    }
}

fn timed_out() -> NodeError {
    NodeError::Unreachable("no reply within store.timeout".to_owned())
}

/// Returns 50-100% of `delay` at random, so that instances do not reconnect simultaneously.
fn jittered(delay: Duration) -> Duration {
    // A failure here only removes the jitter.
    delay / 2 + delay * (getrandom::u32().unwrap_or_default() % 256) / 512
}

/// The source of a node's address.
pub(crate) enum Target {
    Fixed(RedisEndpoint),
    /// The primary currently reported by the Sentinels.
    Sentinels(Sentinels),
}

impl Target {
    /// Resolves the current address.
    pub(crate) async fn endpoint(
        &self,
        store_timeout: Duration,
    ) -> Result<RedisEndpoint, NodeError> {
        match self {
            Self::Fixed(endpoint) => Ok(endpoint.clone()),
            Self::Sentinels(sentinels) => sentinels.find_primary(store_timeout).await,
        }
    }

    /// Waits until the primary differs from `current`, and returns the reason to reconnect. Never
    /// completes for a fixed address, or if `current` is `None`.
    async fn wait_for_change(&self, current: Option<&RedisEndpoint>) -> NodeError {
        match (self, current) {
            (Self::Sentinels(sentinels), Some(current)) => {
                let primary = sentinels.wait_for_new_primary(current).await;
                NodeError::Unreachable(format!("the Sentinels report a new primary: {primary}"))
            }
            (Self::Fixed(_) | Self::Sentinels(_), _) => std::future::pending().await,
        }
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
