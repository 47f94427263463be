//! Sends a topology query to several Sentinels or cluster nodes concurrently.
//!
//! Connections are reused between queries and reopened after a failure.

use futures_util::future::join_all;
use redis::{Pipeline, RedisError, Value, aio::MultiplexedConnection};

use crate::store::{
    RedisEndpoint,
    backend::redis::conn::{
        connect::{ConnectOptions, Drivers, open, with_timeout},
        errors::is_misconfiguration,
    },
};

/// The servers to query and their connection settings.
pub(crate) struct Discovery {
    options: ConnectOptions,
    /// The servers in `store.url`.
    configured: Vec<RedisEndpoint>,
    peers: Vec<Peer>,
}

struct Peer {
    endpoint: RedisEndpoint,
    connection: Option<(MultiplexedConnection, Drivers)>,
}

/// One server's reply to each command, or a connection error.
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
            if !self.peers.iter().any(|peer| peer.endpoint == endpoint) {
                self.peers.push(Peer {
                    endpoint,
                    connection: None,
                });
            }
        }
    }

    /// Sends `query` to every server and collects the replies.
    pub(crate) async fn query_all(&mut self, query: &Pipeline) -> Vec<(RedisEndpoint, PeerReply)> {
        let options = &self.options;
        let queries = self.peers.iter_mut().map(|peer| async move {
            let reply = peer.query(options, query).await;
            // After a rejected command, a new connection may have newer credentials.
            let is_rejected =
                |value: &Result<Value, RedisError>| value.as_ref().is_err_and(is_misconfiguration);
            if reply.is_err() || reply.iter().flatten().any(is_rejected) {
                peer.connection = None;
            }
            (peer.endpoint.clone(), reply)
        });
        join_all(queries).await
    }
}

impl Peer {
    async fn query(&mut self, options: &ConnectOptions, query: &Pipeline) -> PeerReply {
        // A finished driver (I/O task) means that the connection has closed. Discard it, or this
        // query would fail.
        if self
            .connection
            .as_mut()
            .is_some_and(|(_, drivers)| drivers.try_join_next().is_some())
        {
            self.connection = None;
        }
        let (connection, _) = match &mut self.connection {
            Some(existing) => existing,
            none @ None => {
                let mut drivers = Drivers::new();
                let connection = open(&self.endpoint, options, &mut drivers).await?;
                none.insert((connection, drivers))
            }
        };
        let values = with_timeout(
            options.timeout,
            connection.send_packed_commands(query, 0, query.len()),
        )
        .await?;
        Ok(values.into_iter().map(Value::extract_error).collect())
    }
}
