//! Sends a topology query to several Sentinels or cluster nodes concurrently.
//!
//! Connections are reused between queries and reopened after a failure.

use futures_util::future::join_all;
use redis::{Pipeline, RedisError, Value, aio::MultiplexedConnection};

use crate::store::{
    RedisEndpoint,
    backend::redis::conn::{
        connect::{ConnectOptions, Drivers, explain_drop, open, with_timeout},
        errors::is_misconfiguration,
    },
};

pub(crate) struct Discovery {
    options: ConnectOptions,
    /// The servers in `store.url`.
    configured: Vec<RedisEndpoint>,
    peers: Vec<Peer>,
}

struct Peer {
    endpoint: RedisEndpoint,
    /// `None` before the first query and after a failure.
    open: Option<OpenConnection>,
}

struct OpenConnection {
    connection: MultiplexedConnection,
    drivers: Drivers,
}

/// One server's reply to each command, or a connection error. The reply to a command may be an
/// error too.
pub(crate) type PeerReply = Result<Vec<Result<Value, RedisError>>, RedisError>;

impl Discovery {
    pub(crate) fn new(addresses: &[(String, u16)], options: ConnectOptions) -> Self {
        let configured = addresses
            .iter()
            .map(|(host, port)| RedisEndpoint::Tcp(host.clone(), *port))
            .collect();

        let mut discovery = Self {
            options,
            configured,
            peers: Vec::new(),
        };
        discovery.set_discovered([]);
        discovery
    }

    /// Replaces the servers that are queried besides the configured ones, keeping the connections
    /// to those that remain.
    pub(crate) fn set_discovered(&mut self, discovered: impl IntoIterator<Item = RedisEndpoint>) {
        let endpoints: Vec<_> = self.configured.iter().cloned().chain(discovered).collect();
        self.peers.retain(|peer| endpoints.contains(&peer.endpoint));

        for endpoint in endpoints {
            let is_known = self.peers.iter().any(|peer| peer.endpoint == endpoint);
            if !is_known {
                self.peers.push(Peer {
                    endpoint,
                    open: None,
                });
            }
        }
    }

    pub(crate) async fn query_all(&mut self, query: &Pipeline) -> Vec<(RedisEndpoint, PeerReply)> {
        let options = &self.options;
        let queries = self.peers.iter_mut().map(|peer| async move {
            let reply = peer.query(options, query).await;
            (peer.endpoint.clone(), reply)
        });
        join_all(queries).await
    }
}

impl Peer {
    async fn query(&mut self, options: &ConnectOptions, query: &Pipeline) -> PeerReply {
        let reply = self.send(options, query).await;
        if needs_new_connection(&reply) {
            self.open = None;
        }

        match reply {
            Ok(results) => Ok(results),
            Err(error) => Err(explain_drop(error, &self.endpoint, options).await),
        }
    }

    async fn send(&mut self, options: &ConnectOptions, query: &Pipeline) -> PeerReply {
        let connection = self.connection(options).await?;
        let send = connection.send_packed_commands(query, 0, query.len());
        let values = with_timeout(options.timeout, send).await?;
        Ok(values.into_iter().map(Value::extract_error).collect())
    }

    async fn connection(
        &mut self,
        options: &ConnectOptions,
    ) -> Result<&mut MultiplexedConnection, RedisError> {
        if let Some(existing) = &mut self.open {
            let has_closed = existing.drivers.try_join_next().is_some();
            if has_closed {
                self.open = None;
            }
        }

        let current = match &mut self.open {
            Some(existing) => existing,
            vacant @ None => {
                let mut drivers = Drivers::new();
                let connection = open(&self.endpoint, options, &mut drivers).await?;
                vacant.insert(OpenConnection {
                    connection,
                    drivers,
                })
            }
        };
        Ok(&mut current.connection)
    }
}

/// Returns whether the connection failed, or a command failed because of the configuration, as with
/// `NOAUTH`. A new connection logs in again, possibly with newer credentials.
fn needs_new_connection(reply: &PeerReply) -> bool {
    let Ok(results) = reply else {
        return true;
    };
    results
        .iter()
        .any(|result| result.as_ref().is_err_and(is_misconfiguration))
}
