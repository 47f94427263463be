//! The Redis side of the [check for two stores](crate::store::checks::address).

use std::{mem, sync::Arc};

use async_trait::async_trait;
use redis::{ErrorKind, RedisError, aio::MultiplexedConnection, cmd, pipe};

use super::connect::{ConnectOptions, Drivers, open, query};
use crate::store::{
    RedisAddress, RedisEndpoint, Settings,
    backend::redis::info::{info_field, info_number},
    checks::address::{
        Address, Comparison, Connections, TestConnection, TestReply, VALUE_TTL_SECONDS,
    },
};

/// A connection, and the `INFO` of the server process that it has reached.
#[derive(Clone)]
pub(super) struct Identified {
    connection: MultiplexedConnection,
    pub(super) info: String,
}

impl Identified {
    pub(super) async fn new(
        connection: &MultiplexedConnection,
        options: &ConnectOptions,
    ) -> Result<Self, RedisError> {
        Ok(Self {
            connection: connection.clone(),
            info: query(connection, &cmd("INFO"), options).await?,
        })
    }

    /// Returns the ID of the server process, or an empty string if `INFO` omits it.
    pub(super) fn run_id(&self) -> &str {
        info_field(&self.info, "run_id").unwrap_or_default()
    }

    fn is_primary(&self) -> bool {
        info_field(&self.info, "role").is_none_or(|role| role == "master")
    }

    /// Fails unless `connection` leads to the same process. If both are primaries, the address
    /// check then takes over `drivers`, to keep the connections open.
    pub(super) async fn expect_same_server(
        &self,
        connection: &MultiplexedConnection,
        options: &ConnectOptions,
        drivers: &mut Drivers,
    ) -> Result<(), RedisError> {
        let other = Self::new(connection, options).await?;
        if other.run_id() == self.run_id() {
            return Ok(());
        }

        if let Some(check) = &options.address_check
            && self.is_primary()
            && other.is_primary()
        {
            let drivers = Arc::new(mem::take(drivers));
            check.suspect(Connections::from([
                self.keep(options, Arc::clone(&drivers)),
                other.keep(options, drivers),
            ]));
        }

        let text = "connections to this address reached different Redis processes";
        Err((
            ErrorKind::Client,
            text,
            "a failover may be in progress".to_owned(),
        )
            .into())
    }

    /// Tells the address check that this server is about to be used.
    pub(super) fn report(&self, options: &ConnectOptions) {
        if let Some(check) = &options.address_check
            && self.is_primary()
        {
            check.reached(self.run_id(), || {
                Connections::from([self.keep(options, Arc::default())])
            });
        }
    }

    fn keep(
        &self,
        options: &ConnectOptions,
        drivers: Arc<Drivers>,
    ) -> (String, Arc<dyn TestConnection>) {
        let kept = Kept {
            connection: self.connection.clone(),
            namespace: options.namespace.clone(),
            wait_replicas: options.wait_replicas,
            _drivers: drivers,
        };
        (self.run_id().to_owned(), Arc::new(kept))
    }
}

struct Kept {
    connection: MultiplexedConnection,
    namespace: String,
    wait_replicas: u32,
    _drivers: Arc<Drivers>,
}

#[async_trait]
impl TestConnection for Kept {
    async fn write(&self, new: &str, earlier: &[String]) -> Option<TestReply> {
        let key = |value: &str| format!("{}:address-test:{value}", self.namespace);
        let mut reads = vec![format!("{}:settings", self.namespace)];
        reads.extend(earlier.iter().map(|value| key(value)));

        let mut commands = pipe();
        commands
            .cmd("EVAL")
            .arg(include_str!("../scripts/allow_oom.lua"))
            .arg((1, key(new), "SET", "1", "EX", VALUE_TTL_SECONDS));
        commands.cmd("MGET").arg(reads).cmd("INFO");
        let ((), values, info): ((), Vec<Option<Vec<u8>>>, String) = commands
            .query_async(&mut self.connection.clone())
            .await
            .ok()?;

        let replicas = info_number(&info, "connected_slaves");
        if replicas.is_some_and(|count| count < u64::from(self.wait_replicas)) {
            return None;
        }

        let mut values = values.into_iter();
        Some(TestReply {
            server: info_field(&info, "run_id")?.to_owned(),
            settings: values.next()?,
            found: values.flatten().count(),
        })
    }
}

struct Standalone {
    endpoint: RedisEndpoint,
    options: ConnectOptions,
}

#[async_trait]
impl Address for Standalone {
    async fn open(&self) -> Option<(String, Arc<dyn TestConnection>)> {
        let Self { endpoint, options } = self;
        let mut drivers = Drivers::new();
        let connection = open(endpoint, options, &mut drivers).await.ok()?;

        let server = Identified::new(&connection, options).await.ok()?;
        server
            .is_primary()
            .then(|| server.keep(options, Arc::new(drivers)))
    }
}

pub(in crate::store) fn comparison(settings: &Settings, address: &RedisAddress) -> Comparison {
    let standalone = Standalone {
        endpoint: address.endpoint.clone(),
        options: ConnectOptions::for_redis(settings),
    };
    Comparison::new(Arc::new(standalone), settings.timeout)
}
