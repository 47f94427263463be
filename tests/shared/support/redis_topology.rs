//! Multi-node Redis setups: a primary with replicas, Sentinel, and Redis Cluster.
//!
//! Nodes use free ports and are killed on drop. Use [`RedisServer`] methods to kill or pause one
//! node, and the types here to fail over or migrate slots.

use std::{
    collections::BTreeSet,
    io::Write,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use super::{
    redis::{RedisServer, default_program, partition_keys},
    upstream::refused_port,
};

/// Arguments for every node: data survives SIGKILL (but not power loss), and replicas sync without
/// delay. `appendfsync no` hands each write to the kernel before acknowledging it, which `everysec`
/// does not guarantee.
const NODE_ARGS: [&str; 8] = [
    "--appendonly",
    "yes",
    "--appendfsync",
    "no",
    "--repl-diskless-sync-delay",
    "0",
    "--repl-ping-replica-period",
    "1",
];

/// Topology changes take seconds to converge, and longer on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls until `check` returns `Some`. Panics on timeout.
#[track_caller]
pub fn wait_for<T>(description: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Some(found) = check() {
            return found;
        }
        thread::sleep(Duration::from_millis(20));
    }
    panic!("timed out waiting for {description}");
}

/// Extracts the bulk strings from a RESP reply.
fn bulk_strings(reply: &str) -> Vec<&str> {
    reply
        .split("\r\n")
        .filter(|line| !line.is_empty() && !line.starts_with(['*', '$']))
        .collect()
}

fn is_primary(server: &RedisServer) -> bool {
    server
        .try_command(&["INFO", "replication"])
        .is_some_and(|info| info.contains("role:master"))
}

/// A primary and its replicas.
pub struct Replicated {
    pub primary: RedisServer,
    pub replicas: Vec<RedisServer>,
}

impl Replicated {
    pub fn start(replicas: usize) -> Self {
        Self::start_with_primary_args(replicas, &[])
    }

    /// Like `start`, with extra `redis-server` arguments for the primary.
    pub fn start_with_primary_args(replicas: usize, primary: &[&str]) -> Self {
        let primary = RedisServer::start_with(&[&NODE_ARGS[..], primary].concat());
        let replicas = (0..replicas).map(|_| replica_of(&primary)).collect();
        let replicated = Self { primary, replicas };
        replicated.wait_in_sync();
        replicated
    }

    /// Returns the primary's URL for `store.url`.
    pub fn url(&self) -> String {
        self.primary.url()
    }

    /// Waits until every replica is connected and in sync.
    pub fn wait_in_sync(&self) {
        wait_in_sync(&self.primary, self.replicas.len());
    }
}

fn replica_of(primary: &RedisServer) -> RedisServer {
    let port = primary.port().to_string();
    RedisServer::start_with(&[&NODE_ARGS[..], &["--replicaof", "127.0.0.1", &port]].concat())
}

fn wait_in_sync(primary: &RedisServer, replicas: usize) {
    wait_for("the replicas to sync", || {
        (replicas_in_sync(primary)? >= replicas).then_some(())
    });
}

/// Counts the online replicas that have acknowledged an offset. `WAIT` does not count a replica
/// before that.
fn replicas_in_sync(primary: &RedisServer) -> Option<usize> {
    let info = primary.try_command(&["INFO", "replication"])?;
    let is_synced = |line: &&str| line.contains("state=online") && !line.contains("offset=0,");
    Some(info.lines().filter(is_synced).count())
}

/// A primary and its replicas, monitored by three Sentinels as `mymaster`.
pub struct Sentinels {
    pub servers: Vec<RedisServer>,
    pub sentinels: Vec<RedisServer>,
}

impl Sentinels {
    pub fn start(replicas: usize) -> Self {
        Self::start_with(replicas, &[])
    }

    /// Like `start`, with extra Sentinel config lines.
    pub fn start_with(replicas: usize, lines: &[&str]) -> Self {
        Self::start_with_primary_args(replicas, &[], lines)
    }

    /// Like `start_with`, with extra `redis-server` arguments for the initial primary.
    pub fn start_with_primary_args(replicas: usize, primary: &[&str], lines: &[&str]) -> Self {
        let Replicated { primary, replicas } =
            Replicated::start_with_primary_args(replicas, primary);
        let monitor = format!("sentinel monitor mymaster 127.0.0.1 {} 2", primary.port());
        let base_config = [
            monitor.as_str(),
            "sentinel down-after-milliseconds mymaster 1000",
            "sentinel failover-timeout mymaster 3000",
            "sentinel parallel-syncs mymaster 2",
        ];
        let sentinels: Vec<_> = (0..3)
            .map(|_| RedisServer::start_sentinel(&[&base_config[..], lines].concat()))
            .collect();
        let mut servers = vec![primary];
        servers.extend(replicas);
        let mut all = Self { servers, sentinels };
        let password = lines
            .iter()
            .find_map(|line| line.strip_prefix("requirepass "));
        for sentinel in &mut all.sentinels {
            sentinel.set_password(password);
            // A busy machine can trigger TILT mode, which suspends failover for 30 seconds. Shorten
            // it, and speed up discovery.
            sentinel.command(&[
                "SENTINEL",
                "DEBUG",
                "tilt-period",
                "1000",
                "info-period",
                "500",
                "publish-period",
                "200",
            ]);
        }
        all.wait_healthy();
        all
    }

    /// Returns the value for `store.url`.
    pub fn url(&self) -> String {
        let addresses: Vec<_> = self
            .sentinels
            .iter()
            .map(|sentinel| format!("127.0.0.1:{}", sentinel.port()))
            .collect();
        format!("redis+sentinel://{}/mymaster/0", addresses.join(","))
    }

    /// Waits until the Sentinels agree on a live primary, and returns its index in `servers`.
    pub fn primary(&self) -> usize {
        wait_for("the Sentinels to agree", || self.agreed_primary())
    }

    fn agreed_primary(&self) -> Option<usize> {
        let mut ports = self.sentinels.iter().filter_map(|sentinel| {
            let reply =
                sentinel.try_command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"])?;
            bulk_strings(&reply).get(1)?.parse::<u16>().ok()
        });
        let port = ports.next()?;
        let index = self
            .servers
            .iter()
            .position(|server| server.port() == port)?;
        (ports.all(|other| other == port) && is_primary(&self.servers[index])).then_some(index)
    }

    /// Waits until all replicas are in sync and each Sentinel has discovered all other nodes.
    pub fn wait_healthy(&self) {
        wait_for("the Sentinels to report a healthy topology", || {
            let primary = self.agreed_primary()?;
            let in_sync = replicas_in_sync(&self.servers[primary])? + 1 >= self.servers.len();
            let is_healthy = |sentinel: &RedisServer| {
                let reply = sentinel
                    .try_command(&["SENTINEL", "MASTER", "mymaster"])
                    .unwrap_or_default();
                let items = bulk_strings(&reply);
                let value_of = |name: &str| {
                    items
                        .iter()
                        .position(|item| *item == name)
                        .map(|index| items[index + 1])
                };
                let replicas = (self.servers.len() - 1).to_string();
                value_of("flags") == Some("master")
                    && value_of("num-slaves") == Some(replicas.as_str())
                    && value_of("num-other-sentinels") == Some("2")
            };
            (in_sync && self.sentinels.iter().all(is_healthy)).then_some(())
        });
    }

    /// Forces a failover and waits for it to complete, retrying if the Sentinels abort it.
    pub fn failover(&self) {
        let before = self.primary();
        wait_for("a failover", || {
            self.begin_failover();
            let deadline = Instant::now() + Duration::from_secs(10);
            while Instant::now() < deadline {
                if self
                    .agreed_primary()
                    .is_some_and(|current| current != before)
                {
                    return Some(());
                }
                thread::sleep(Duration::from_millis(20));
            }
            None
        });
    }

    /// Starts a failover without waiting for it to complete.
    pub fn begin_failover(&self) {
        wait_for("a Sentinel to begin a failover", || {
            let begun = |sentinel: &RedisServer| {
                let reply = sentinel
                    .try_command(&["SENTINEL", "FAILOVER", "mymaster"])
                    .unwrap_or_default();
                reply == "+OK\r\n" || reply.starts_with("-INPROG")
            };
            self.sentinels.iter().any(begun).then_some(())
        });
    }

    /// Waits until a server other than `before` is the primary, and returns its index.
    pub fn wait_switched_from(&self, before: usize) -> usize {
        wait_for("another primary", || {
            self.agreed_primary().filter(|current| *current != before)
        })
    }
}

/// The nodes of a Redis Cluster.
pub struct RedisCluster {
    pub nodes: Vec<RedisServer>,
}

const SLOTS: usize = 16_384;

impl RedisCluster {
    /// Starts `primaries` nodes that share the slots equally, followed by `replicas` replicas per
    /// primary, assigned round-robin.
    pub fn start(primaries: usize, replicas: usize) -> Self {
        Self::start_program(&default_program(), primaries, replicas)
    }

    /// Like `start`, for a test that needs a certain version of Redis.
    pub fn start_program(program: &Path, primaries: usize, replicas: usize) -> Self {
        Self::start_nodes(program, primaries, replicas * primaries, true)
    }

    /// Starts `primaries` nodes that share the slots equally, followed by `spare` nodes without
    /// slots.
    pub fn start_with_spare(primaries: usize, spare: usize) -> Self {
        Self::start_nodes(&default_program(), primaries, spare, false)
    }

    fn start_nodes(program: &Path, primaries: usize, extra_nodes: usize, replicas: bool) -> Self {
        let count = primaries + extra_nodes;
        let nodes: Vec<_> = (0..count).map(|_| cluster_node(program)).collect();
        let cluster = Self { nodes };
        let first = &cluster.nodes[0];
        for (index, node) in cluster.nodes.iter().enumerate() {
            node.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
            if index < primaries {
                let (from, to) = (
                    index * SLOTS / primaries,
                    (index + 1) * SLOTS / primaries - 1,
                );
                node.command(&[
                    "CLUSTER",
                    "ADDSLOTSRANGE",
                    &from.to_string(),
                    &to.to_string(),
                ]);
            }
            if index > 0 {
                cluster.meet(first, node);
            }
        }
        wait_for("the nodes to meet", || {
            let met = |node: &RedisServer| {
                let info = node.command(&["CLUSTER", "INFO"]);
                info.contains(&format!("cluster_known_nodes:{count}\r\n"))
                    && info.contains("cluster_slots_ok:16384")
            };
            cluster.nodes.iter().all(met).then_some(())
        });
        for index in (primaries..count).filter(|_| replicas) {
            let primary = cluster.id(index % primaries);
            wait_for("a node to become a replica", || {
                (cluster.nodes[index].command(&["CLUSTER", "REPLICATE", &primary]) == "+OK\r\n")
                    .then_some(())
            });
        }
        cluster.wait_healthy();
        cluster
    }

    fn meet(&self, first: &RedisServer, node: &RedisServer) {
        let bus = first.command(&["CONFIG", "GET", "cluster-port"]);
        let bus = bulk_strings(&bus)[1].to_owned();
        node.command(&[
            "CLUSTER",
            "MEET",
            "127.0.0.1",
            &first.port().to_string(),
            &bus,
        ]);
    }

    /// Returns the value for `store.url`.
    pub fn url(&self) -> String {
        let addresses: Vec<_> = self
            .nodes
            .iter()
            .map(|node| format!("127.0.0.1:{}", node.port()))
            .collect();
        format!("redis+cluster://{}", addresses.join(","))
    }

    /// Returns the cluster node ID.
    pub fn id(&self, node: usize) -> String {
        bulk_strings(&self.nodes[node].command(&["CLUSTER", "MYID"]))[0].to_owned()
    }

    /// Returns the indexes of the reachable primaries that own slots.
    pub fn primaries(&self) -> Vec<usize> {
        let with_slots = |node: &RedisServer| {
            let nodes = node.try_command(&["CLUSTER", "NODES"])?;
            let own_line = nodes.lines().find(|line| line.contains("myself,master"))?;
            (own_line.split_whitespace().count() > 8).then_some(())
        };
        (0..self.nodes.len())
            .filter(|index| with_slots(&self.nodes[*index]).is_some())
            .collect()
    }

    /// Returns the index of the primary that owns `slot`.
    pub fn owner(&self, slot: u16) -> usize {
        wait_for("the owner of a slot", || {
            self.primaries().into_iter().find(|index| {
                let nodes = self.nodes[*index]
                    .try_command(&["CLUSTER", "NODES"])
                    .unwrap_or_default();
                let own_line = nodes
                    .lines()
                    .find(|line| line.contains("myself"))
                    .unwrap_or_default();
                own_line.split_whitespace().skip(8).any(|range| {
                    let (from, to) = range.split_once('-').unwrap_or((range, range));
                    matches!(
                        (from.parse::<u16>(), to.parse::<u16>()),
                        (Ok(from), Ok(to)) if (from..=to).contains(&slot)
                    )
                })
            })
        })
    }

    /// Returns the hash slot of `key`.
    pub fn slot(&self, key: &str) -> u16 {
        let reply = wait_for("a live node", || {
            self.nodes
                .iter()
                .find_map(|node| node.try_command(&["CLUSTER", "KEYSLOT", key]))
        });
        reply.trim_start_matches(':').trim().parse().unwrap()
    }

    /// Returns the slot of each of oncegate's partitions, in ascending order.
    pub fn partition_slots(&self) -> Vec<u16> {
        partition_keys("oncegate", "epoch")
            .iter()
            .map(|key| self.slot(key))
            .collect()
    }

    /// Returns the slots in which `node` has records.
    pub fn used_slots(&self, node: usize) -> Vec<u16> {
        let slots: BTreeSet<u16> = self.nodes[node]
            .record_keys()
            .iter()
            .map(|key| self.slot(key))
            .collect();
        slots.into_iter().collect()
    }

    /// Waits until `node` has been asked `count` more times for its migrations, as each proxy does
    /// once per second.
    pub fn wait_migration_checks(&self, node: usize, count: usize) {
        let checks = || self.nodes[node].calls("cluster|nodes");
        let expected = checks() + count;
        wait_for("checks of the migrations", || {
            (checks() >= expected).then_some(())
        });
    }

    /// Waits until all live nodes report full slot coverage and all live replicas are in sync.
    pub fn wait_healthy(&self) {
        wait_for("the cluster to become healthy", || {
            let mut live = 0;
            for node in &self.nodes {
                let Some(info) = node.try_command(&["CLUSTER", "INFO"]) else {
                    continue;
                };
                live += 1;
                if !info.contains("cluster_state:ok") || !info.contains("cluster_slots_ok:16384") {
                    return None;
                }
                let replication = node.try_command(&["INFO", "replication"])?;
                if replication.contains("role:slave")
                    && !replication.contains("master_link_status:up")
                {
                    return None;
                }
            }
            let primaries = self.primaries();
            let replicas: usize = primaries
                .iter()
                .filter_map(|index| replicas_in_sync(&self.nodes[*index]))
                .sum();
            let spare = self
                .nodes
                .iter()
                .enumerate()
                .filter(|(index, node)| !primaries.contains(index) && is_primary(node));
            (live > 0 && primaries.len() + replicas + spare.count() >= live).then_some(())
        });
    }

    /// Waits until any primary can fail over. `wait_healthy` is not enough after a failover, when
    /// the old primary may not have become a replica yet. All nodes must be running.
    pub fn wait_replicated(&self) {
        let has_replica =
            |node: &RedisServer| replicas_in_sync(node).is_some_and(|count| count > 0);
        wait_for("every primary to have a replica", || {
            self.nodes
                .iter()
                .filter(|node| is_primary(node))
                .all(has_replica)
                .then_some(())
        });
        self.wait_healthy();
    }

    /// Promotes `replica` with a manual failover and waits for it to complete.
    pub fn failover(&self, replica: usize) {
        wait_for("a replica to take over", || {
            self.nodes[replica].command(&["CLUSTER", "FAILOVER"]);
            thread::sleep(Duration::from_millis(200));
            self.primaries().contains(&replica).then_some(())
        });
    }

    /// Waits until a replica has replaced the failed primary `lost`. `before` lists the previous
    /// primaries.
    pub fn wait_promoted(&self, before: &[usize], lost: usize) {
        wait_for("a replica to take over", || {
            let current = self.primaries();
            let new = current.iter().any(|primary| !before.contains(primary));
            (new && before
                .iter()
                .all(|primary| *primary == lost || current.contains(primary)))
            .then_some(())
        });
    }

    /// Starts migrating `slot`. The current owner still serves existing keys, and `to` serves new
    /// ones.
    pub fn begin_slot_migration(&self, slot: u16, to: usize) {
        let from = self.owner(slot);
        let slot = slot.to_string();
        let (from_id, to_id) = (self.id(from), self.id(to));
        assert_eq!(
            self.nodes[to].command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from_id]),
            "+OK\r\n"
        );
        assert_eq!(
            self.nodes[from].command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &to_id]),
            "+OK\r\n"
        );
    }

    /// Moves the remaining keys of a migrating slot and assigns the slot to `to`.
    pub fn finish_slot_migration(&self, slot: u16, to: usize) {
        let from = self.owner(slot);
        let slot = slot.to_string();
        loop {
            // Small batches leave a slot's keys on both nodes for longer.
            let reply = self.nodes[from].command(&["CLUSTER", "GETKEYSINSLOT", &slot, "8"]);
            let keys = bulk_strings(&reply);
            if keys.is_empty() {
                break;
            }
            self.migrate_keys(from, to, &keys);
        }
        let id = self.id(to);
        let others = self
            .primaries()
            .into_iter()
            .filter(|index| *index != to && *index != from);
        for node in [to, from].into_iter().chain(others) {
            self.nodes[node].command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id]);
        }
    }

    /// Moves some keys of a migrating slot.
    pub fn migrate_keys(&self, from: usize, to: usize, keys: &[&str]) {
        let port = self.nodes[to].port().to_string();
        let reply = self.nodes[from].command(
            &[
                &["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"],
                keys,
            ]
            .concat(),
        );
        assert!(
            reply.starts_with("+OK") || reply.starts_with("+NOKEY"),
            "{reply}"
        );
    }

    /// Runs `redis-cli --cluster SUBCOMMAND` on the first node.
    pub fn run_tool(&self, subcommand: &str, options: &[&str]) {
        let address = format!("127.0.0.1:{}", self.nodes[0].port());
        let output = Command::new("redis-cli")
            .args(["--cluster", subcommand, &address])
            .args(options)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Assigns `slots` to `to` on a single node, without migrating any keys.
    pub fn set_slots(&self, node: usize, slots: &[u16], to: usize) {
        let id = self.id(to);
        // Pipelined, so that thousands of slots move well within one quarantine.
        for slots in slots.chunks(256) {
            let commands: String = slots
                .iter()
                .map(|slot| format!("CLUSTER SETSLOT {slot} NODE {id}\r\n"))
                .collect();
            let mut stream =
                std::net::TcpStream::connect(("127.0.0.1", self.nodes[node].port())).unwrap();
            stream
                .write_all((commands + "QUIT\r\n").as_bytes())
                .unwrap();
            std::io::read_to_string(stream).unwrap();
        }
    }

    /// Runs `redis-cli --cluster fix` to reassign the slots of unreachable nodes.
    pub fn reassign_orphaned_slots(&self, node: usize) {
        let address = format!("127.0.0.1:{}", self.nodes[node].port());
        let options = ["--cluster-fix-with-unreachable-masters", "--cluster-yes"];
        let command = &mut Command::new("redis-cli");
        let command = command
            .args(["--cluster", "fix", &address])
            .args(options)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // redis-cli prompts for confirmation despite `--cluster-yes`.
        let _ = child.stdin.take().unwrap().write_all(b"yes\nyes\nyes\n");
        let result = child.wait_with_output().unwrap();
        let output = String::from_utf8_lossy(&result.stdout);
        assert!(output.contains("Covering slot"), "{output}");
    }

    /// Migrates a slot and its keys.
    pub fn move_slot(&self, slot: u16, to: usize) {
        self.begin_slot_migration(slot, to);
        self.finish_slot_migration(slot, to);
    }
}

fn cluster_node(program: &Path) -> RedisServer {
    // The default cluster bus port (client port + 10000) may be in use.
    let bus = refused_port().to_string();
    let cluster = [
        "--cluster-enabled",
        "yes",
        "--cluster-node-timeout",
        "2000",
        "--cluster-require-full-coverage",
        "no",
        "--cluster-port",
        &bus,
    ];
    RedisServer::start_program(program, &[&NODE_ARGS[..], &cluster[..]].concat())
}
