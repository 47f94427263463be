//! Polls one Redis node for its stored configuration, signs of data loss, and memory usage.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{RedisError, cmd};
use tokio::time::timeout_at;

use super::{
    LossMonitor,
    config_check::NodeConfig,
    data_loss::LossCause,
    metadata_keys::{CheckArgs, CheckReply, Keyspace, MetadataKeys},
    node_state::info_number,
};
use crate::{
    idempotency::{NamingDigest, RecordId},
    runtime::boot_time::since_boot,
    store::{
        StoreError,
        admission::SuspendReason,
        config_check::{ConfigMatch, DataLoss, LowCapacity},
        redis::{
            conn::{
                errors::{self, to_store_error},
                node::NodeConnections,
                routed::{Redirect, RedirectTracker, RoutedConnection},
            },
            ops::tombstone,
            redis_key_for,
            topology::Topology,
        },
    },
};

/// How long to delay claims on an empty store, which may be new or may have lost its data. Only instances that used it
/// earlier can detect a loss, and they need up to two seconds to reconnect and one more to poll.
const EMPTY_STORE_GRACE: Duration = Duration::from_secs(4);
/// A first contact later than this after startup suggests an outage, in which the store may have lost data.
const LATE_CONNECT_THRESHOLD: Duration = Duration::from_secs(1);
/// The smallest `connected_clients` that suggests a second instance, excluding this instance's worker connections.
const SHARED_CLIENT_COUNT: u64 = 4;
const SHARED_CLUSTER_CLIENT_COUNT: u64 = 5;
/// Maximum number of slots to try while slots are migrating away from the node.
const MAX_SLOT_ATTEMPTS: usize = 24;

/// The parameters of a poll. See [`CheckArgs`] for the fields.
pub(crate) struct PollRequest<'a> {
    pub(crate) digests: &'a [NamingDigest],
    pub(crate) accept_change: bool,
    pub(crate) may_write: bool,
    pub(crate) complete_change: bool,
}

/// The result of polling one node.
pub(crate) struct PollResult {
    pub(crate) config_match: ConfigMatch,
    pub(crate) grace_period: Duration,
    pub(crate) data_loss: Option<DataLoss>,
    pub(crate) low_capacity: Option<LowCapacity>,
    /// Whether the metadata was absent and this poll did not create it.
    pub(crate) metadata_missing: bool,
}

impl LossMonitor {
    /// Polls one node and updates its state.
    pub(crate) async fn poll(
        &self,
        conns: &NodeConnections,
        topology: &Topology,
        request: &PollRequest<'_>,
    ) -> Result<PollResult, StoreError> {
        // Use a separate tracker in a cluster: a redirect for a metadata key must not reroute the caller's claim.
        let (conns, redirects) =
            if self.single_primary { (conns.clone(), RedirectTracker::default()) } else { conns.for_operation(false) };
        let conns = &conns;
        let endpoint = self.node_key(conns);
        let poll_lock = Arc::clone(&self.state().node(endpoint).poll_lock);
        let _guard = poll_lock.lock().await;
        let until = tokio::time::Instant::now() + self.store_timeout * 3 / 4;
        // An abandoned poll must not arrive after the next one, or its counter would appear to be a rollback.
        let mut connection = conns.ordered_connection();
        let sent_at = since_boot();
        let info: String = cmd("INFO").query_async(&mut connection).await.map_err(to_store_error)?;
        let keyspace = topology.keyspace(conns).await;
        let (low_capacity, reconnected) = {
            let mut state = self.state();
            let node_state = state.node(endpoint);
            if let Some(loss) = node_state.detect_loss(&info, sent_at, self.allow_eviction) {
                node_state.suspect_loss(loss, self.quarantine);
            }
            (node_state.check_capacity(&info), !node_state.is_verified(conns.id()))
        };
        // After a reconnect, verify the most recent claim. This detects a rollback that lost only writes made since the
        // last poll.
        let last_claim_exists = reconnected && self.has_last_claim(conns, &mut connection, &keyspace, topology).await?;
        let (replies, reported_loss) =
            self.poll_metadata(conns, &mut connection, &redirects, topology, request).await?;
        let mut grace_period = replies.iter().map(|(_, reply)| reply.grace_period).max().unwrap_or_default();
        let is_new_store = replies.iter().all(|(_, reply)| reply.is_new);
        let may_have_peers = self.has_other_clients(conns, &info) || self.opened_at.elapsed() > LATE_CONNECT_THRESHOLD;
        // An empty node in an existing cluster needs no delay, because the per-slot marker keys reveal any data loss.
        if is_new_store && may_have_peers && !last_claim_exists && (self.single_primary || self.state().is_new_cluster)
        {
            grace_period = grace_period.max(EMPTY_STORE_GRACE);
        }
        // Use this poll's counter value to detect rollbacks only once it is replicated, because a failover can lose an
        // unreplicated value without losing any claims. The wait is bounded, so that missing replicas do not fail the
        // configuration check.
        let replicated = conns.replica_error().is_none()
            && timeout_at(until, conns.wait_for_replicas()).await.is_ok_and(|confirmed| confirmed.is_ok());
        let confirmed = replicated.then(since_boot);
        Ok(self.apply_poll(
            conns,
            &keyspace,
            request.digests,
            replies,
            reported_loss,
            low_capacity,
            grace_period,
            confirmed,
        ))
    }

    /// Merges the results of a poll into the shared state.
    #[expect(clippy::too_many_arguments, reason = "the arguments are the results of a single poll")]
    fn apply_poll(
        &self,
        conns: &NodeConnections,
        keyspace: &Keyspace,
        digests: &[NamingDigest],
        replies: Vec<(Option<u16>, CheckReply)>,
        reported_loss: Option<LossCause>,
        low_capacity: Option<LowCapacity>,
        grace_period: Duration,
        confirmed: Option<Duration>,
    ) -> PollResult {
        let mut state = self.state();
        let now = Instant::now();
        state.digests = digests.to_vec();
        let loss = replies.iter().find_map(|(_, reply)| reply.loss);
        if loss.is_some() {
            state.recent_claims.retain(|(id, _)| !keyspace.contains(&redis_key_for(&self.namespace, id)));
        }
        let quarantine_left = replies.iter().map(|(_, reply)| reply.quarantine_left).max().unwrap_or_default();
        let configs: Vec<_> = replies.iter().filter_map(|(_, reply)| NodeConfig::from_reply(reply, digests)).collect();
        let generation = state.cluster_config.generation();
        if self.single_primary {
            state.mismatch = configs.iter().all(|config| config.digest_index.is_none());
        } else if configs.iter().any(|config| config.digest_index.is_none() && config.generation >= generation) {
            state.mismatch = true;
        }
        let node_state = state.node(self.node_key(conns));
        // Clear the loss that this poll reported. A different one detected meanwhile is left for the next poll.
        if node_state.suspected_loss == reported_loss {
            node_state.suspected_loss = None;
        }
        node_state.verified_connection = Some(conns.id());
        node_state.last_polled = Some(now);
        node_state.has_metadata |= !configs.is_empty();
        let metadata_missing = configs.len() < replies.len();
        let config_match =
            configs.first().and_then(|config| config.digest_index).map_or(ConfigMatch::Mismatch, ConfigMatch::Matches);
        node_state.configs = configs;
        for (position, (slot, reply)) in replies.iter().enumerate() {
            if let Some(index) = node_state.metadata_keys.iter().position(|keys| keys.slot == *slot) {
                node_state.metadata_keys[index].update(reply, confirmed);
                // Move the polled keys ahead of those whose slots have migrated away.
                if index > position {
                    let metadata_keys = node_state.metadata_keys.remove(index);
                    node_state.metadata_keys.insert(position, metadata_keys);
                }
            }
        }
        // Stop tracking metadata keys that were not polled, unless an earlier poll read a value from them.
        let polled_count = replies.len();
        let mut position = 0..;
        node_state.metadata_keys.retain(|metadata_keys| {
            position.next().is_some_and(|position| position < polled_count) || metadata_keys.metadata.is_some()
        });
        if let Some(loss) = loss {
            node_state.loss = loss;
            node_state.quarantined_until = Some(now + self.quarantine);
            node_state.unpublished_loss = Some(now).filter(|_| !self.single_primary);
        } else if !quarantine_left.is_zero() {
            if !node_state.is_quarantined() {
                node_state.loss = LossCause::EpochChanged;
            }
            node_state.quarantined_until = node_state.quarantined_until.max(Some(now + quarantine_left));
        }
        if !self.single_primary && !grace_period.is_zero() {
            node_state.grace_until = node_state.grace_until.max(Some(now + grace_period));
        }
        let (quarantined_until, message) =
            (node_state.quarantined_until.filter(|until| now < *until), node_state.loss.message());
        node_state.log_suspension(low_capacity.as_ref());
        if let (Some(until), Keyspace::Slots(slots)) = (quarantined_until, keyspace) {
            state.quarantine_slots(slots, until, &self.namespace);
        }
        let data_loss =
            quarantined_until.map(|until| DataLoss { message: message.to_owned(), quarantine_left: until - now });
        PollResult { config_match, grace_period, data_loss, low_capacity, metadata_missing }
    }

    /// Returns whether this instance's latest claim on the node still exists. Reports data loss if it is missing and
    /// was not released.
    pub(crate) async fn has_last_claim(
        &self,
        conns: &NodeConnections,
        connection: &mut RoutedConnection,
        keyspace: &Keyspace,
        topology: &Topology,
    ) -> Result<bool, StoreError> {
        if self.allow_eviction {
            return Ok(false);
        }
        let redis_key = |id: &RecordId| redis_key_for(&self.namespace, id);
        let candidates: Vec<RecordId> = {
            let state = self.state();
            let on_node = state.unexpired_claims().filter(|id| keyspace.contains(&redis_key(id)));
            on_node.take(if self.single_primary { 1 } else { MAX_SLOT_ATTEMPTS }).collect()
        };
        for id in candidates {
            let ttl: Result<i64, RedisError> = cmd("PTTL").arg(redis_key(&id)).query_async(connection).await;
            match ttl {
                // The slot moved to another node. Try an older claim.
                Err(error) if !self.single_primary && errors::is_redirect(&error) => continue,
                Err(error) => return Err(to_store_error(error)),
                // Only this slot lost its keys, which does not implicate the rest of the node.
                Ok(-2) if self.is_slot_lost(&redis_key(&id), topology).await => {}
                // The key is missing. That is data loss unless it was released in the meantime.
                Ok(-2) => {
                    if !tombstone::exists(conns, &self.namespace, &id).await
                        && self.state().recent_claims.iter().any(|(claimed, _)| *claimed == id)
                    {
                        self.suspect_loss(conns, LossCause::RolledBack);
                    }
                    return Ok(false);
                }
                Ok(_) => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Runs the metadata script on up to two of the node's slots. Returns the replies and the suspected loss that was
    /// reported.
    ///
    /// A slot that has moved is replaced by the next candidate. Two slots are used so that, when one moves, the other's
    /// unchanged metadata still shows that the node lost nothing.
    async fn poll_metadata(
        &self,
        conns: &NodeConnections,
        connection: &mut RoutedConnection,
        redirects: &RedirectTracker,
        topology: &Topology,
        request: &PollRequest<'_>,
    ) -> Result<(Vec<(Option<u16>, CheckReply)>, Option<LossCause>), StoreError> {
        let endpoint = self.node_key(conns);
        let args = {
            let mut state = self.state();
            // If this instance's configuration is wrong, it must not recreate lost metadata with that configuration.
            let (mismatch, cluster_config) = (state.mismatch, state.cluster_config);
            let markers_initialized = self.single_primary || state.markers_initialized;
            let node_state = state.node(endpoint);
            let defers_to_peers = mismatch && (node_state.is_quarantined() || !self.single_primary);
            let mut digests = request.digests.to_vec();
            // The script writes the first settings hash in the list, so put the one that the cluster uses first.
            if let Some((index, _)) =
                cluster_config.active.filter(|(index, _)| !request.accept_change && *index < digests.len())
            {
                digests[..=index].rotate_right(1);
            }
            CheckArgs {
                digests,
                accept_change: request.accept_change,
                generation: cluster_config.generation(),
                complete_change: request.complete_change,
                suspected_loss: node_state.suspected_loss,
                may_write: request.may_write && !defers_to_peers && markers_initialized,
                quarantine: self.quarantine,
                allow_eviction: self.allow_eviction,
            }
        };
        let (mut replies, mut moved_slots) = (Vec::new(), Vec::new());
        for _ in 0..MAX_SLOT_ATTEMPTS {
            let slots = topology.keyspace(conns).await.metadata_slots(&moved_slots);
            let next = slots.into_iter().find(|slot| replies.iter().all(|(polled, _)| polled != slot));
            let (Some(slot), true) = (next, replies.len() < 2) else { break };
            let metadata_keys =
                self.state().begin_poll(endpoint, slot, || MetadataKeys::new(&self.namespace, self.instance_id, slot));
            // Discard any redirect left over from earlier commands.
            let _ = redirects.take();
            match (metadata_keys.check(connection, &args, since_boot()).await, slot) {
                (Ok(reply), _) => replies.push((slot, reply)),
                (Err(error), None) => return Err(error),
                (Err(error), Some(slot)) => match redirects.take() {
                    Some(Redirect::Moved(..) | Redirect::Ask(_) | Redirect::TryAgain) => {
                        moved_slots.push(slot);
                        topology.refresh();
                    }
                    Some(Redirect::Demoted) | None => return Err(error),
                },
            }
        }
        if replies.is_empty() {
            // The node has no slots, or all candidates are migrating.
            return Err(StoreError::Suspended(SuspendReason::ConfigUnverified));
        }
        Ok((replies, args.suspected_loss))
    }

    /// Returns whether the client count suggests that another instance is connected.
    fn has_other_clients(&self, conns: &NodeConnections, info: &str) -> bool {
        let threshold = if self.single_primary { SHARED_CLIENT_COUNT } else { SHARED_CLUSTER_CLIENT_COUNT }
            + conns.worker_connection_count();
        info_number(info, "connected_clients").is_some_and(|count| count >= threshold)
    }
}
