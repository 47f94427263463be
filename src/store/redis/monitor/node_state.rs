//! The monitor's state for one primary, and the clock, eviction and memory checks on its `INFO` output.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{config_check::NodeConfig, data_loss::LossCause, metadata_keys::MetadataKeys};
use crate::store::{
    RedisEndpoint,
    admission::SuspendReason,
    config_check::LowCapacity,
    redis::{preflight::info_field, topology::target},
};

/// If the Redis clock gains more than this between two polls, records are assumed to have expired early.
const MAX_CLOCK_JUMP: Duration = Duration::from_secs(60);
/// Claims are suspended above this percentage of `maxmemory`, until usage falls to [`RESUME_PERCENT`].
pub(crate) const SUSPEND_PERCENT: u64 = 85;
const RESUME_PERCENT: u64 = 80;
/// Longer than the suspension that follows data loss, so that each loss is logged only once.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(90);

/// The latest observations of one primary.
#[derive(Debug, Default)]
pub(crate) struct NodeState {
    /// `None` outside a cluster.
    pub(crate) endpoint: Option<RedisEndpoint>,
    /// Serializes polls of this node.
    pub(crate) poll_lock: Arc<tokio::sync::Mutex<()>>,
    /// The node's sets of metadata keys. Claims read the first set. Sets whose slots have migrated away come last.
    pub(crate) metadata_keys: Vec<MetadataKeys>,
    /// The configuration found in each set of metadata keys by the last poll.
    pub(crate) configs: Vec<NodeConfig>,
    /// Whether any poll has found metadata on this node.
    pub(crate) has_metadata: bool,
    /// When data loss was detected on this cluster node. Cleared once it is recorded in each slot for other instances.
    pub(crate) unpublished_loss: Option<Instant>,
    pub(crate) last_polled: Option<Instant>,
    /// The ID of the last polled connection. A claim on any other connection triggers a poll first.
    pub(crate) verified_connection: Option<u64>,
    /// A locally detected loss for the next poll to report.
    pub(crate) suspected_loss: Option<LossCause>,
    pub(crate) quarantined_until: Option<Instant>,
    /// The cause of the latest data loss.
    pub(crate) loss: LossCause,
    /// When claims may resume on a cluster node after a configuration change. For a single primary,
    /// `store::config_check` tracks this.
    pub(crate) grace_until: Option<Instant>,
    pub(crate) full: bool,
    /// The Redis clock and the local clock at the last poll.
    clocks: Option<(Duration, Duration)>,
    /// `run_id` and `evicted_keys` at the last poll.
    evicted: Option<(String, u64)>,
    last_logged: Option<(SuspendReason, Instant)>,
    /// When data loss on this node was last logged.
    pub(crate) loss_logged: Option<Instant>,
}

impl NodeState {
    pub(crate) fn new(endpoint: Option<&RedisEndpoint>) -> Self {
        Self { endpoint: endpoint.cloned(), ..Self::default() }
    }

    pub(crate) fn is_verified(&self, connection_id: u64) -> bool {
        self.verified_connection == Some(connection_id)
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        is_in_future(self.quarantined_until)
    }

    /// Suspends claims on this node for the `quarantine` duration, unless no poll has found metadata on this node yet.
    pub(crate) fn suspect_loss(&mut self, cause: LossCause, quarantine: Duration) {
        if self.has_metadata {
            self.suspected_loss = Some(cause);
            self.loss = cause;
            self.quarantined_until = Some(Instant::now() + quarantine);
        }
    }

    /// Returns the reason that claims are suspended on this node, if any.
    pub(crate) fn suspend_reason(&self) -> Option<SuspendReason> {
        let reasons = [
            (SuspendReason::DataLoss, self.is_quarantined()),
            (SuspendReason::ConfigUnverified, !self.has_metadata),
            (SuspendReason::ConfigChanging, is_in_future(self.grace_until)),
            (SuspendReason::Full, self.full),
        ];
        reasons.into_iter().find_map(|(reason, active)| active.then_some(reason))
    }

    /// Checks `info` for a clock jump or new evictions. `local` is the time since boot at which `INFO` was sent.
    pub(crate) fn detect_loss(&mut self, info: &str, local: Duration, allow_eviction: bool) -> Option<LossCause> {
        let mut loss = None;
        if let Some(server) = info_number(info, "server_time_usec").map(Duration::from_micros) {
            let before = self.clocks.replace((server, local));
            if let Some((server_before, local_before)) = before
                && server.saturating_sub(server_before) > local.saturating_sub(local_before) + MAX_CLOCK_JUMP
            {
                loss = Some(LossCause::ClockJump);
            }
        }
        if let (Some(run_id), Some(count)) = (info_field(info, "run_id"), info_number(info, "evicted_keys")) {
            let before = self.evicted.replace((run_id.to_owned(), count));
            let grown =
                before.map_or(count > 0, |(run_before, before)| count > if run_before == run_id { before } else { 0 });
            // Evictions from before startup do not suspend claims, because `suspect_loss` ignores the first poll.
            if grown && !allow_eviction {
                loss = Some(LossCause::Evicted);
            }
        }
        loss
    }

    /// Updates `full` from the memory usage in `info`.
    pub(crate) fn check_capacity(&mut self, info: &str) -> Option<LowCapacity> {
        let MemoryUsage { used, max } = memory_usage(info)?;
        let limit = if self.full { RESUME_PERCENT } else { SUSPEND_PERCENT };
        self.full = max > 0 && used.saturating_mul(100) > max.saturating_mul(limit);
        self.full.then(|| LowCapacity {
            reason: SuspendReason::Full,
            message: format!(
                "Redis is using {} of {} (maxmemory), and the rest is reserved for running executions: raise \
                 maxmemory, shorten retention, or use a dedicated Redis",
                format_mib(used),
                format_mib(max)
            ),
        })
    }

    /// Logs a cluster node's suspension when it starts, periodically while it lasts, and when it ends.
    pub(crate) fn log_suspension(&mut self, low_capacity: Option<&LowCapacity>) {
        let Some(endpoint) = &self.endpoint else { return };
        let (redis, now) = (target::format_endpoint(endpoint), Instant::now());
        // An unverified node is normal at startup, so it is not logged.
        let Some(reason) = self.suspend_reason().filter(|reason| *reason != SuspendReason::ConfigUnverified) else {
            if let Some((cleared, _)) = self.last_logged.take() {
                if cleared == SuspendReason::DataLoss {
                    self.loss_logged = None;
                }
                tracing::info!(redis, reason = cleared.description(), "claim suspension cleared on a cluster node");
            }
            return;
        };
        if self.last_logged.is_some_and(|(last_logged, when)| last_logged == reason && now - when < LOG_REPEAT_INTERVAL)
        {
            return;
        }
        self.last_logged = Some((reason, now));
        if reason == SuspendReason::DataLoss && !self.should_log_loss() {
            return;
        }
        let message = match (reason, low_capacity) {
            (SuspendReason::DataLoss, _) => self.loss.message(),
            (SuspendReason::Full, Some(low_capacity)) => &low_capacity.message,
            (SuspendReason::Full, None) => "Redis rejected a write because it is out of memory: raise maxmemory",
            _ => {
                tracing::warn!(
                    redis,
                    reason = reason.description(),
                    "new claims suspended on a cluster node: waiting for other instances and nodes to detect its \
                     configuration"
                );
                return;
            }
        };
        tracing::error!(redis, reason = reason.description(), "new claims suspended on a cluster node: {message}");
    }
}

impl NodeState {
    /// Rate-limits data loss messages: returns `true` at most once per [`LOG_REPEAT_INTERVAL`].
    pub(crate) fn should_log_loss(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.loss_logged.is_none_or(|last_logged| now - last_logged >= LOG_REPEAT_INTERVAL);
        if is_due {
            self.loss_logged = Some(now);
        }
        is_due
    }
}

fn is_in_future(when: Option<Instant>) -> bool {
    when.is_some_and(|until| Instant::now() < until)
}

/// A node's memory usage and limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryUsage {
    /// Bytes that count towards `maxmemory`.
    pub(crate) used: u64,
    /// `maxmemory` in bytes, or 0 for no limit.
    pub(crate) max: u64,
}

/// Parses the memory usage from `INFO` output.
pub(crate) fn memory_usage(info: &str) -> Option<MemoryUsage> {
    // Replication and AOF buffers do not count towards `maxmemory`.
    let uncounted = info_number(info, "mem_not_counted_for_evict").unwrap_or_default();
    Some(MemoryUsage {
        used: info_number(info, "used_memory")?.saturating_sub(uncounted),
        max: info_number(info, "maxmemory")?,
    })
}

/// Returns the value of a numeric field in `INFO` output.
pub(crate) fn info_number(info: &str, name: &str) -> Option<u64> {
    info_field(info, name)?.parse().ok()
}

pub(crate) fn format_mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
