//! Each kind of shared store, with the reference's restricted user, and direct access to its
//! statuses.

use std::{ops::RangeInclusive, slice, thread};

use serde_json::Value;

use crate::support::{
    encryption::{KEY, with_keys},
    instances::entry_for,
    postgres::{self, PostgresServer},
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    redis_topology::{RedisCluster, Sentinels},
    repo::{code_blocks, read_repo_file},
    upstream::Upstream,
};

const REDIS_REFERENCE: &str = "docs/reference/redis.md";
const POSTGRES_REFERENCE: &str = "docs/reference/postgresql.md";

/// The user and the password, as the reference prints them.
const REDIS_LOGIN: &str = "oncegate:PASSWORD";

/// The sorted set of the IDs of the statuses.
pub(super) const REDIS_INDEX: &str = "oncegate:{status}:all";

pub(super) enum SharedStore {
    Redis(RedisServer),
    /// A primary and one replica, for which claims wait.
    Sentinel(Sentinels),
    Cluster(RedisCluster),
    Postgres {
        primary: PostgresServer,
        standby: Option<PostgresServer>,
    },
}

/// Defines a test for each kind of store, which calls `fn function(store: &SharedStore)`.
macro_rules! each_shared_store {
    ($($name:ident => $body:ident;)+) => {$(
        mod $name {
            super::each_shared_store!($body: redis, sentinel, cluster, postgres);
        }
    )+};
    ($body:ident: $($store:ident),+) => {$(
        #[test]
        fn $store() {
            super::$body(&super::SharedStore::$store());
        }
    )+};
}

/// Like [`each_shared_store`], for what does not depend on the topology of Redis.
macro_rules! on_redis_and_postgres {
    ($($name:ident => $body:ident;)+) => {$(
        mod $name {
            crate::instances::shared_store::each_shared_store!($body: redis, postgres);
        }
    )+};
}

pub(super) use {each_shared_store, on_redis_and_postgres};

/// Runs a test that mostly waits on each kind of store at the same time.
pub(super) fn on_all_at_once(test: fn(&SharedStore)) {
    let stores = [
        ("redis", SharedStore::redis()),
        ("sentinel", SharedStore::sentinel()),
        ("cluster", SharedStore::cluster()),
        ("postgres", SharedStore::postgres()),
    ];

    thread::scope(|scope| {
        for (name, store) in &stores {
            let thread = thread::Builder::new().name((*name).to_owned());
            thread.spawn_scoped(scope, move || test(store)).unwrap();
        }
    });
}

impl SharedStore {
    pub(super) fn redis() -> Self {
        let server = RedisServer::start();
        add_redis_user(&server, &[]);
        Self::Redis(server)
    }

    pub(super) fn sentinel() -> Self {
        let redis = Sentinels::start(1);
        for server in &redis.servers {
            add_redis_user(server, &["+wait"]);
        }

        let permissions = printed_permissions("+sentinel");
        for sentinel in &redis.sentinels {
            let user = format!("ACL SETUSER oncegate on >PASSWORD {permissions}");
            run(sentinel, &user);
            // A busy machine must not cause a failover.
            run(
                sentinel,
                "SENTINEL SET mymaster down-after-milliseconds 60000",
            );
        }
        Self::Sentinel(redis)
    }

    pub(super) fn cluster() -> Self {
        Self::cluster_with_replicas(0)
    }

    pub(super) fn cluster_with_replicas(replicas: usize) -> Self {
        let cluster = RedisCluster::start(3, replicas);
        let additions: &[&str] = match replicas {
            0 => &["+asking"],
            _ => &["+asking", "+wait"],
        };
        for node in &cluster.nodes {
            add_redis_user(node, additions);
            run(node, "CONFIG SET cluster-node-timeout 60000");
        }
        Self::Cluster(cluster)
    }

    pub(super) fn postgres() -> Self {
        Self::Postgres {
            primary: postgres_with_role(&[]),
            standby: None,
        }
    }

    pub(super) fn postgres_with_standby() -> Self {
        let primary = postgres_with_role(&["synchronous_standby_names = '*'"]);
        let standby = Some(primary.start_standby());
        Self::Postgres { primary, standby }
    }

    /// Returns the value for `store.url`.
    pub(super) fn url(&self) -> String {
        let url = match self {
            Self::Redis(server) => server.url(),
            Self::Sentinel(redis) => redis.url(),
            Self::Cluster(cluster) => cluster.url(),
            Self::Postgres { primary, standby } => {
                let servers = standby.iter().chain([primary]);
                let url = postgres::url(&Vec::from_iter(servers.map(PostgresServer::port)));
                return url.replace("app@", "oncegate@") + "?target_session_attrs=read-write";
            }
        };
        url.replace("://", &format!("://{REDIS_LOGIN}@"))
    }

    /// Returns the configuration of another instance, with a directory of its own.
    pub(super) fn proxy(&self, upstream: &Upstream) -> ProxyBuilder {
        let config = with_keys(Proxy::builder(upstream), &format!("{KEY:?}"))
            .store(&self.url())
            .set("store", "timeout = '5s'");

        match self {
            Self::Sentinel(_) => config
                .set("store", "wait_replicas = 1")
                .set("store", &format!("sentinel_auth = '{REDIS_LOGIN}'")),
            Self::Cluster(cluster) if cluster.nodes.len() > 3 => {
                config.set("store", "wait_replicas = 1")
            }
            Self::Redis(_) | Self::Cluster(_) | Self::Postgres { .. } => config,
        }
    }

    /// Returns the Redis servers, without Sentinels.
    pub(super) fn redis_servers(&self) -> &[RedisServer] {
        match self {
            Self::Redis(server) => slice::from_ref(server),
            Self::Sentinel(redis) => &redis.servers,
            Self::Cluster(cluster) => &cluster.nodes,
            Self::Postgres { .. } => &[],
        }
    }

    /// Returns the server that holds the statuses.
    pub(super) fn holder(&self) -> Holder<'_> {
        match self {
            Self::Redis(server) => Holder::Redis(server),
            Self::Sentinel(redis) => Holder::Redis(&redis.servers[redis.primary()]),
            Self::Cluster(cluster) => {
                Holder::Redis(&cluster.nodes[cluster.owner(cluster.slot(REDIS_INDEX))])
            }
            Self::Postgres { primary, .. } => Holder::Postgres(primary),
        }
    }

    /// Returns the stored text of the status with this ID, or an empty one if there is none.
    pub(super) fn read_status(&self, id: &str) -> String {
        match self.holder() {
            Holder::Redis(server) => {
                let reply = server.command(&["GET", &redis_key(id)]);
                reply.lines().nth(1).unwrap_or_default().to_owned()
            }
            Holder::Postgres(server) => server.sql(&format!(
                "SELECT convert_from(record, 'UTF8') FROM oncegate.records WHERE id = '\\x{id}'"
            )),
        }
    }

    /// Returns the stored status of a running instance.
    pub(super) fn status_of(&self, proxy: &Proxy) -> Value {
        serde_json::from_str(&self.read_status(&instance_id(proxy))).unwrap()
    }

    /// Stores any text as the status with this ID, as everyone with access to the store can.
    pub(super) fn put_status(&self, id: &str, text: &str) {
        self.put_statuses(&[(id.to_owned(), text.to_owned())]);
    }

    /// Stores pairs of an ID and a text, soon enough for none to expire meanwhile.
    fn put_statuses(&self, statuses: &[(String, String)]) {
        match self.holder() {
            Holder::Redis(server) => {
                for (id, text) in statuses {
                    let reply = server.command(&["SET", &redis_key(id), text, "PX", "40000"]);
                    assert_eq!(reply, "+OK\r\n");
                    server.command(&["ZADD", REDIS_INDEX, "0", id]);
                }
            }
            Holder::Postgres(server) => {
                for chunk in statuses.chunks(50) {
                    let rows = Vec::from_iter(chunk.iter().map(|(id, text)| {
                        format!(
                            "('oncegate/status', '\\x{id}', 'released', now(), now() + '40s', \
                             '\\x{}')",
                            hex::encode(text)
                        )
                    }));
                    server.sql(&format!(
                        "INSERT INTO oncegate.records \
                         (namespace, id, state, written_at, expires_at, record) VALUES {}",
                        rows.join(", ")
                    ));
                }
            }
        }
    }

    /// Stores a copy of `status` for another instance, with these members replaced.
    pub(super) fn put_copy(&self, number: u32, status: &Value, changes: Value) {
        self.put_copies(number..=number, status, &changes);
    }

    /// Like [`Self::put_copy`], for each of `numbers`.
    pub(super) fn put_copies(&self, numbers: RangeInclusive<u32>, status: &Value, changes: &Value) {
        let copies = numbers.map(|number| {
            let (id, mut copy) = (format!("{number:032x}"), status.clone());
            copy["id"] = id.as_str().into();
            copy["host"] = format!("copy-{number}").into();
            for (name, value) in changes.as_object().unwrap() {
                copy[name] = value.clone();
            }
            (id, copy.to_string())
        });
        self.put_statuses(&Vec::from_iter(copies));
    }
}

pub(super) enum Holder<'a> {
    Redis(&'a RedisServer),
    Postgres(&'a PostgresServer),
}

pub(super) fn instance_id(proxy: &Proxy) -> String {
    let entry = entry_for(proxy, proxy).unwrap();
    entry["id"].as_str().unwrap().to_owned()
}

pub(super) fn redis_key(id: &str) -> String {
    format!("oncegate:{{status}}:{id}")
}

/// Runs a Redis command whose arguments have no spaces, and which must succeed.
#[track_caller]
pub(super) fn run(server: &RedisServer, command: &str) {
    let reply = server.command(&Vec::from_iter(command.split_whitespace()));
    assert!(!reply.starts_with('-'), "{command}: {reply}");
}

/// Adds the reference's user, and each list of further permissions that starts with one of
/// `additions`.
fn add_redis_user(server: &RedisServer, additions: &[&str]) {
    let page = read_repo_file(REDIS_REFERENCE);
    let command = page.lines().find(|line| line.starts_with("ACL SETUSER"));
    let additions = Vec::from_iter(additions.iter().copied().map(printed_permissions));

    run(
        server,
        &format!("{} {}", command.unwrap(), additions.join(" ")),
    );
}

fn printed_permissions(first: &str) -> String {
    let page = read_repo_file(REDIS_REFERENCE);
    let mut spans = page.split('`');
    let permissions = spans.find(|span| span.starts_with(first));
    permissions.unwrap().to_owned()
}

fn postgres_with_role(settings: &[&str]) -> PostgresServer {
    let blocks = code_blocks(POSTGRES_REFERENCE, "sql");
    let script = blocks.iter().find(|block| block.contains("GRANT")).unwrap();
    let schema = read_repo_file("src/store/backend/postgres/schema.sql");

    let server = PostgresServer::start_with(settings);
    server.sql("CREATE ROLE oncegate LOGIN");
    server.sql(&script.replace("\\i schema.sql", &schema));
    server
}
