//! Knows which Redis node serves each partition, for standalone Redis, Sentinel and Cluster.

pub(super) mod cluster;
pub(super) mod discovery;
mod sender;
pub(super) mod sentinel;
pub(super) mod slots;
pub(super) mod supervisor;

use std::sync::Arc;

use futures_util::future::try_join_all;
use oncegate_core::idempotency::RecordId;
use redis::{cmd, pipe};
use sha2::{Digest, Sha256};
use tokio::{runtime::Handle, time::Instant};

pub(super) use self::sender::{CommandPurpose, CommandSender, Replies};
use self::{
    cluster::Cluster,
    sender::Destination,
    sentinel::Sentinels,
    supervisor::{SupervisedNode, Target},
};
use super::{
    conn::{Size, connect::ConnectOptions},
    partition::{PARTITIONS, Partition},
};
use crate::store::{
    Location, OpenError, Settings, StoreError, backend::listing::ScanPosition,
    checks::address::AddressCheck,
};

const LAYOUT_HASH_LEN: usize = 8;

/// The partitions, and the nodes that serve them.
pub(super) struct Router {
    nodes: Nodes,
    pub(super) partitions: [Partition; PARTITIONS],
    pub(super) settings: Settings,
}

enum Nodes {
    Standalone(Arc<SupervisedNode>),
    /// After a failover, this node reconnects to the primary that the Sentinels have elected.
    Sentinel(Arc<SupervisedNode>),
    Cluster(Box<Cluster>),
}

impl Nodes {
    /// Starts connecting in the background.
    fn start(
        settings: &Settings,
        workers: &Arc<[Handle]>,
        address_check: Option<Arc<AddressCheck>>,
    ) -> Result<Self, OpenError> {
        let options = ConnectOptions {
            workers: Arc::clone(workers),
            ..ConnectOptions::for_redis(settings)
        };

        match &settings.location {
            Location::Redis(address) => {
                let target = Target::Fixed(address.endpoint.clone());
                let options = ConnectOptions {
                    address_check,
                    ..options
                };
                let node = SupervisedNode::start(target, options);
                Ok(Self::Standalone(Arc::new(node)))
            }
            Location::Sentinel(address) => {
                let sentinel_options = ConnectOptions::for_sentinels(settings);
                let sentinels =
                    Sentinels::start(&address.sentinels, &address.master, sentinel_options);
                let node = SupervisedNode::start(Target::Sentinels(sentinels), options);
                Ok(Self::Sentinel(Arc::new(node)))
            }
            Location::Cluster(address) => {
                let cluster = Cluster::start(&address.seeds, options);
                Ok(Self::Cluster(Box::new(cluster)))
            }
            Location::Memory | Location::File(_) | Location::Postgres(_) => {
                let text = "store.url is not a Redis URL";
                Err(OpenError::Unusable(text.to_owned()))
            }
        }
    }
}

/// A node that accepts writes, and the partitions that it was last known to serve.
pub(super) struct Primary<'a> {
    pub(super) node: Arc<SupervisedNode>,
    pub(super) partitions: Vec<&'a Partition>,
}

pub(super) struct ScanStep {
    pub(super) keys: Vec<Vec<u8>>,
    /// The position of the next step, or `None` after the last primary.
    pub(super) next: Option<ScanPosition>,
}

impl Router {
    /// Connects to the configured deployment. Each worker thread, whose runtime is in `workers`,
    /// gets its own connection to each primary.
    ///
    /// # Errors
    /// Fails only if a node is misconfigured. An unreachable node is retried in the background.
    pub(super) async fn connect(
        settings: &Settings,
        workers: &Arc<[Handle]>,
        address_check: Option<Arc<AddressCheck>>,
    ) -> Result<Self, OpenError> {
        let nodes = Nodes::start(settings, workers, address_check)?;
        let connected = match &nodes {
            Nodes::Standalone(node) | Nodes::Sentinel(node) => node.wait_for_startup().await,
            Nodes::Cluster(cluster) => cluster.wait_for_startup().await,
        };
        connected.map_err(OpenError::Unusable)?;

        let partitions = std::array::from_fn(|number| Partition::new(&settings.namespace, number));
        Ok(Self {
            nodes,
            partitions,
            settings: settings.clone(),
        })
    }

    pub(super) fn partition_of(&self, id: &RecordId) -> &Partition {
        &self.partitions[Partition::number_of(id)]
    }

    /// Returns a sender for the primary that serves `key`. It also works for the other keys of the
    /// same partition, because they share a cluster slot.
    pub(super) fn sender<'a>(&'a self, key: &'a str) -> CommandSender<'a> {
        self.sender_to(Destination::Key(key))
    }

    /// Returns a sender for commands that concern one server. It follows no redirects.
    pub(super) fn sender_to_node<'a>(&'a self, node: &'a Arc<SupervisedNode>) -> CommandSender<'a> {
        self.sender_to(Destination::Node(node))
    }

    /// Returns a sender with the defaults for an ordinary command. Its timeout starts now.
    fn sender_to<'a>(&'a self, destination: Destination<'a>) -> CommandSender<'a> {
        let deadline = Instant::now() + self.settings.timeout;
        CommandSender {
            router: self,
            destination,
            deadline,
            purpose: CommandPurpose::Other,
            size: Size::Small,
            required_connection: None,
        }
    }

    /// Returns whether this is a cluster, in which a command must not cover several partitions.
    pub(super) fn is_sharded(&self) -> bool {
        match self.nodes {
            Nodes::Standalone(_) | Nodes::Sentinel(_) => false,
            Nodes::Cluster(_) => true,
        }
    }

    /// Returns the known primaries in address order.
    pub(super) fn primaries(&self) -> Vec<Primary<'_>> {
        match &self.nodes {
            Nodes::Standalone(node) | Nodes::Sentinel(node) => {
                vec![Primary {
                    node: Arc::clone(node),
                    partitions: self.partitions.iter().collect(),
                }]
            }
            Nodes::Cluster(cluster) => cluster.primaries(&self.partitions),
        }
    }

    pub(super) fn primary_of(&self, partition: &Partition) -> Option<Primary<'_>> {
        self.primaries()
            .into_iter()
            .find(|primary| primary.partitions.contains(&partition))
    }

    /// Like [`primaries`](Self::primaries), but fails unless every key has a usable primary.
    pub(super) fn all_primaries(&self) -> Result<Vec<Primary<'_>>, StoreError> {
        if let Nodes::Cluster(cluster) = &self.nodes {
            cluster.check_coverage()?;
        }
        Ok(self.primaries())
    }

    /// Checks that every primary is reachable and accepts writes.
    pub(super) async fn ping(&self) -> Result<(), StoreError> {
        let primaries = self.all_primaries()?;

        let mut pings = Vec::new();
        for primary in &primaries {
            pings
                .extend([Size::Small, Size::Large].map(|size| self.ping_node(&primary.node, size)));
        }
        try_join_all(pings).await?;
        Ok(())
    }

    async fn ping_node(&self, node: &Arc<SupervisedNode>, size: Size) -> Result<(), StoreError> {
        // The ping is treated like a claim, so it fails whenever the node could not take one, for
        // example because replicas are missing.
        let sender = CommandSender {
            purpose: CommandPurpose::Claim,
            size,
            ..self.sender_to_node(node)
        };
        let replies = sender.send(pipe().ping()).await?;

        // A `PING` does not test writes, but the preflight checks do.
        match replies.conns.write_error() {
            Some(text) => Err(StoreError::Refused(text.into())),
            None => Ok(()),
        }
    }

    /// Runs one step of a `SCAN` over each primary in turn. A step visits about `count` keys.
    ///
    /// `position` consists of an index into the primaries, and a `SCAN` cursor on that primary.
    /// Returns `None` if the index is out of range.
    pub(super) async fn scan(
        &self,
        position: ScanPosition,
        count: usize,
    ) -> Result<Option<ScanStep>, StoreError> {
        let primaries = self.all_primaries()?;
        let Some(primary) = primaries.get(usize::from(position.node)) else {
            return Ok(None);
        };

        // A valid namespace contains no glob characters.
        let pattern = format!("{}:*", self.settings.namespace);
        let mut scan = cmd("SCAN");
        scan.arg(position.cursor);
        scan.arg("MATCH").arg(pattern);
        scan.arg("COUNT").arg(count);

        let sender = CommandSender {
            purpose: CommandPurpose::Listing,
            ..self.sender_to_node(&primary.node)
        };
        let (cursor, keys) = sender.command(scan).await?;

        // The cursor 0 means that this primary is done. It also starts the scan of the next one.
        let mut next = ScanPosition { cursor, ..position };
        if cursor == 0 {
            next.node += 1;
        }

        let has_next = usize::from(next.node) < primaries.len();
        Ok(Some(ScanStep {
            keys,
            next: has_next.then_some(next),
        }))
    }

    /// Returns a hash of which server process has which partitions.
    ///
    /// A restart, a failover or a moved partition changes the hash. A [`scan`](Self::scan) that
    /// continues across such a change can miss keys.
    pub(super) async fn layout(&self) -> Result<String, StoreError> {
        let mut hash = Sha256::new();
        for Primary { node, partitions } in self.all_primaries()? {
            let deadline = Instant::now() + self.settings.timeout;
            let conns = node.wait_for_connections(deadline).await?;

            // Redis chooses a new run ID each time its process starts.
            hash.update(conns.run_id.as_bytes());
            for partition in partitions {
                hash.update(&partition.prefix);
            }
        }

        Ok(hex::encode(&hash.finalize()[..LAYOUT_HASH_LEN]))
    }

    /// Requests an immediate refresh of a cluster's slot map, which may be stale after a failure.
    fn refresh_slot_map(&self) {
        if let Nodes::Cluster(cluster) = &self.nodes {
            cluster.refresh();
        }
    }
}
