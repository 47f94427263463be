//! The validated `[store]` settings, and the parsed forms of `store.url`.

use std::{path::PathBuf, time::Duration};

use oncegate_core::idempotency::{HashKey, Keyring};

use super::credentials::{Credentials, Rotation};
use crate::{host_port::format_host_port, tls};

/// The validated `[store]` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The backend and its address.
    pub location: Location,
    /// The prefix of every Redis key, or a column in PostgreSQL. Also an input to record IDs.
    pub namespace: String,
    /// The timeout for one operation.
    pub timeout: Duration,
    /// Whether to accept a Redis eviction policy, which can lose records.
    pub allow_eviction: bool,
    /// Whether to treat a Redis that does not report its eviction policy as `noeviction`.
    pub assume_noeviction: bool,
    /// Whether to accept a PostgreSQL with `fsync = off`.
    pub assume_durable: bool,
    /// The keys that encrypt and decrypt stored responses.
    pub keys: Keyring,
    /// Whether to compress responses before encrypting them.
    pub compress_encrypted: bool,
    /// The key that record IDs, fingerprints and caller tags are hashed with.
    pub hash_key: HashKey,
    /// The size limit of the embedded or PostgreSQL store, in bytes. New claims are suspended above
    /// it.
    pub max_size: u64,
    /// How long claims are suspended after data loss.
    pub quarantine: Duration,
    /// The TLS client configuration, if TLS can be used.
    pub tls: Option<tls::Client>,
    /// The number of Redis replicas that must acknowledge each claim and outcome.
    pub wait_replicas: u32,
    /// The credentials for the Sentinels.
    pub sentinel_auth: Option<Credentials>,
    /// Where new connections get credentials that have changed since startup, through a reload or
    /// in a secret file. Clones of these settings share it, including the one in an open store.
    pub rotation: Rotation,
}

impl Settings {
    /// Returns a copy with the credentials of `new`, with which a reload can test them. Returns
    /// `None` if they are unchanged, or if `new` has another address.
    pub fn with_credentials_of(&self, new: &Self) -> Option<Self> {
        // A `Location` holds both the address and the credentials of `store.url`.
        let is_changed = self.location != new.location || self.sentinel_auth != new.sentinel_auth;
        if !is_changed || !self.location.has_same_address(&new.location) {
            return None;
        }

        Some(Self {
            location: new.location.clone(),
            sentinel_auth: new.sentinel_auth.clone(),
            ..self.clone()
        })
    }

    /// Makes stores opened with these settings use the credentials of `new` for new connections.
    /// Does nothing if `new` has another address, because its credentials are for that server.
    pub fn reload_credentials(&mut self, new: &Self) {
        if !self.location.has_same_address(&new.location) {
            return;
        }

        self.location = new.location.clone();
        self.sentinel_auth = new.sentinel_auth.clone();

        // An open store has its own clone of the fields above, but shares `rotation`.
        let url_credentials = new.location.credentials();
        self.rotation.url.reload(url_credentials, &new.rotation.url);

        let sentinel_credentials = new.sentinel_auth.clone().unwrap_or_default();
        self.rotation
            .sentinel
            .reload(sentinel_credentials, &new.rotation.sentinel);
    }
}

/// The default `store.quarantine`. Most clients stop retrying automatically within a minute.
pub(crate) const QUARANTINE: Duration = Duration::from_secs(60);

/// The parsed `store.url`. By the time it is part of [`Settings`], `store.password` has been merged
/// into its credentials.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Location {
    /// `memory:`
    Memory,
    /// `file:PATH`, already resolved against the configuration file's folder.
    File(PathBuf),
    /// `postgres://…` or `postgresql://…`
    Postgres(PostgresAddress),
    /// `redis://…`, `rediss://…` or `redis+unix:PATH`
    Redis(RedisAddress),
    /// `redis+sentinel://…` or `rediss+sentinel://…`
    #[strum(serialize = "redis+sentinel")]
    Sentinel(SentinelAddress),
    /// `redis+cluster://…` or `rediss+cluster://…`
    #[strum(serialize = "redis+cluster")]
    Cluster(ClusterAddress),
}

impl Location {
    /// Returns the backend name used in logs and metrics.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Returns whether several instances can use the store.
    pub(crate) fn is_shared(&self) -> bool {
        match self {
            Self::Memory | Self::File(_) => false,
            Self::Postgres(_) | Self::Redis(_) | Self::Sentinel(_) | Self::Cluster(_) => true,
        }
    }

    /// Returns what the report calls the store.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Memory => "Memory store",
            Self::File(_) => "Embedded store",
            Self::Postgres(_) => "PostgreSQL",
            Self::Redis(_) | Self::Sentinel(_) | Self::Cluster(_) => "Redis",
        }
    }

    /// Returns the address for the log, without credentials.
    pub fn address(&self) -> String {
        match self {
            Self::Memory => String::new(),
            Self::File(path) => path.display().to_string(),
            Self::Postgres(postgres) => {
                let hosts = format_addresses(&postgres.hosts);
                let database = postgres.database.as_deref().unwrap_or_default();
                format!("{hosts}/{database}")
            }
            Self::Redis(RedisAddress {
                endpoint, database, ..
            }) => match endpoint {
                RedisEndpoint::Unix(_) => format!("unix:{endpoint}/{database}"),
                RedisEndpoint::Tcp(..) | RedisEndpoint::Tls(..) => format!("{endpoint}/{database}"),
            },
            Self::Sentinel(redis) => {
                let sentinels = format_addresses(&redis.sentinels);
                format!("{sentinels}/{}/{}", redis.master, redis.database)
            }
            Self::Cluster(redis) => format_addresses(&redis.seeds),
        }
    }

    /// Returns the username and password in the URL. Both are `None` for a store that has no login.
    pub fn credentials(&self) -> Credentials {
        match self {
            Self::Memory | Self::File(_) => Credentials::default(),
            Self::Postgres(PostgresAddress { credentials, .. })
            | Self::Redis(RedisAddress { credentials, .. })
            | Self::Sentinel(SentinelAddress { credentials, .. })
            | Self::Cluster(ClusterAddress { credentials, .. }) => credentials.clone(),
        }
    }

    /// Returns the credentials for modification, or `None` for a store that has no login.
    pub fn credentials_mut(&mut self) -> Option<&mut Credentials> {
        match self {
            Self::Memory | Self::File(_) => None,
            Self::Postgres(PostgresAddress { credentials, .. })
            | Self::Redis(RedisAddress { credentials, .. })
            | Self::Sentinel(SentinelAddress { credentials, .. })
            | Self::Cluster(ClusterAddress { credentials, .. }) => Some(credentials),
        }
    }

    /// Returns whether the URLs are equal apart from their credentials.
    pub fn has_same_address(&self, other: &Self) -> bool {
        self.without_credentials() == other.without_credentials()
    }

    fn without_credentials(&self) -> Self {
        let mut location = self.clone();
        if let Some(credentials) = location.credentials_mut() {
            *credentials = Credentials::default();
        }
        location
    }
}

fn format_addresses(addresses: &[(String, u16)]) -> String {
    addresses
        .iter()
        .map(|(host, port)| format_host_port(host, *port))
        .collect::<Vec<_>>()
        .join(",")
}

/// The address of a PostgreSQL database, and the options in its URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresAddress {
    /// The hosts and ports among which to find the primary. A host that starts with `/` is a
    /// socket's directory.
    pub hosts: Vec<(String, u16)>,
    /// The database. `None` is the one named after the user.
    pub database: Option<String>,
    /// The role and its password. Without a role, the operating system's user name is sent.
    pub credentials: Credentials,
    /// `sslmode`, which does not apply to Unix sockets. By the time it is part of [`Settings`],
    /// `PGSSLMODE` and `[store.tls]` have been taken into account.
    pub ssl_mode: Option<SslMode>,
    /// `sslrootcert`: a file, or `system`.
    pub root_cert: Option<String>,
    /// `channel_binding`
    pub channel_binding: ChannelBinding,
    /// Whether the URL has `target_session_attrs=read-write`.
    pub requires_writes: bool,
    /// `application_name`
    pub application_name: String,
    /// `connect_timeout`: the time allowed for each host.
    pub connect_timeout: Option<Duration>,
    /// `pool_max_conns`: the most connections that one instance opens.
    pub max_connections: usize,
}

impl PostgresAddress {
    /// The default `connect_timeout`, unless `store.timeout` is longer. A login takes many round
    /// trips and starts a new server process.
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

    /// Returns the time allowed for resolving one host, connecting to it and logging in.
    pub(crate) fn time_to_connect(&self, store_timeout: Duration) -> Duration {
        self.connect_timeout
            .unwrap_or(Self::CONNECT_TIMEOUT.max(store_timeout))
    }
}

/// libpq's `sslmode`, from the least to the most strict. Any connection with TLS verifies the
/// issuer if a CA is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum SslMode {
    /// No TLS.
    Disable,
    /// TLS if the server insists.
    Allow,
    /// TLS if it works.
    Prefer,
    /// Always TLS.
    Require,
    /// Like `Require`, but a CA must be given.
    VerifyCa,
    /// Always TLS, with the issuer and the host name verified.
    VerifyFull,
}

/// libpq's `channel_binding`: whether the login is tied to the TLS connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelBinding {
    /// It is never used.
    Disable,
    /// It is used if the server supports it.
    Prefer,
    /// A login without it fails.
    Require,
}

/// The address of a Redis primary managed by Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentinelAddress {
    /// Hosts and ports of the Sentinels.
    pub sentinels: Vec<(String, u16)>,
    /// Whether the URL scheme requires TLS.
    pub tls: bool,
    /// The primary's name in the Sentinel configuration.
    pub master: String,
    /// The credentials for the primary.
    pub credentials: Credentials,
    /// Database number.
    pub database: u32,
}

/// The address of a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterAddress {
    /// Hosts and ports of the nodes used to discover the rest.
    pub seeds: Vec<(String, u16)>,
    /// Whether the URL scheme requires TLS.
    pub tls: bool,
    /// The credentials for all nodes.
    pub credentials: Credentials,
}

/// The address of a standalone Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisAddress {
    /// TCP or unix socket.
    pub endpoint: RedisEndpoint,
    /// The ACL user and its password.
    pub credentials: Credentials,
    /// Database number.
    pub database: u32,
}

/// The transport address of a Redis server.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum RedisEndpoint {
    /// Host and port.
    #[display("{}", format_host_port(_0, *_1))]
    Tcp(String, u16),
    /// Host and port, with TLS.
    #[display("{}", format_host_port(_0, *_1))]
    Tls(String, u16),
    /// A unix socket.
    #[display("{}", _0.display())]
    Unix(PathBuf),
}
