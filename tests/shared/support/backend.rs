//! Runs the same test against each store backend.

use super::{
    fault_relay::FaultRelay,
    http1::Address,
    postgres::{self, PostgresServer},
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    upstream::Upstream,
};

/// A store backend. The PostgreSQL and Redis variants own their servers.
pub enum Backend {
    Memory,
    Embedded,
    Postgres(PostgresServer),
    Redis(RedisServer),
}

impl Backend {
    pub fn memory() -> Self {
        Self::Memory
    }

    pub fn embedded() -> Self {
        Self::Embedded
    }

    pub fn postgres() -> Self {
        Self::Postgres(PostgresServer::start())
    }

    pub fn redis() -> Self {
        Self::Redis(RedisServer::start())
    }

    /// Returns the value for `store.url`. The embedded store's path is relative to the config
    /// directory.
    pub fn url(&self) -> String {
        match self {
            Self::Memory => "memory:".to_owned(),
            Self::Embedded => "file:records.db".to_owned(),
            Self::Postgres(server) => server.url(),
            Self::Redis(server) => server.url(),
        }
    }

    /// Returns a builder for a proxy that uses this store and `upstream`.
    pub fn proxy(&self, upstream: &Upstream) -> ProxyBuilder {
        Proxy::builder(upstream).store(&self.url())
    }

    /// Like `proxy`, but the claims of a killed process end soon. Only a server needs a short lease
    /// for that, and with it a short store timeout. On the other stores, a restart ends all claims.
    pub fn proxy_to_kill(&self, upstream: &Upstream) -> ProxyBuilder {
        match self {
            Self::Memory | Self::Embedded => self.proxy(upstream),
            Self::Postgres(_) | Self::Redis(_) => self.proxy(upstream).defaults("lease = \"3s\""),
        }
    }
}

/// Calls a method that both kinds of server have.
macro_rules! on_server {
    ($backend:ident.$method:ident()) => {
        match $backend {
            Backend::Postgres(server) => server.$method(),
            Backend::Redis(server) => server.$method(),
            Backend::Memory | Backend::Embedded => panic!("this store has no server"),
        }
    };
}

/// These methods are only for PostgreSQL and Redis.
impl Backend {
    pub fn address(&self) -> Address {
        on_server!(self.address())
    }

    /// Returns the value for `store.url` that connects through a relay to [`Self::address`].
    pub fn url_through(&self, relay: &FaultRelay) -> String {
        self.url().replace(
            &format!(":{}/", on_server!(self.port())),
            &format!(":{}/", relay.address().port()),
        )
    }

    /// Returns bytes that match the write of a claim on the default route, for a [`FaultRelay`].
    pub fn claim_pattern(&self) -> &'static [u8] {
        if matches!(self, Self::Postgres(_)) {
            postgres::CLAIM
        } else {
            b"_defaults"
        }
    }

    pub fn pause(&self) {
        on_server!(self.pause());
    }

    pub fn resume(&self) {
        on_server!(self.resume());
    }

    pub fn kill(&mut self) {
        on_server!(self.kill());
    }

    pub fn restart(&mut self) {
        on_server!(self.restart());
    }
}

/// Defines one test per store. `each_store!(name => function;)` expands to tests such as
/// `name::memory`, each of which calls `fn function(backend: &Backend)`.
///
/// The `tier_stores!` macro in the test binary's `main.rs` selects the stores.
#[macro_export]
macro_rules! each_store {
    ($($name:ident => $body:ident;)+) => {$(
        tier_stores!(all, $name => $body);
    )+};
}

/// Like `each_store!`, for the stores whose records survive a proxy restart.
#[macro_export]
macro_rules! each_durable_store {
    ($($name:ident => $body:ident;)+) => {$(
        tier_stores!(durable, $name => $body);
    )+};
}

/// Like `each_store!`, for an explicit list of stores:
/// `on_stores!([embedded, redis], name => function)`.
#[macro_export]
macro_rules! on_stores {
    ([$($store:ident),+], $name:ident => $body:ident) => {
        mod $name {$(
            #[test]
            fn $store() {
                super::$body(&$crate::backend::Backend::$store());
            }
        )+}
    };
}

pub use each_durable_store;
pub use each_store;
pub use on_stores;
