//! Finds the partitions of a cluster that an interrupted slot migration has split between two
//! nodes.
//!
//! A slot's owner redirects a command for a missing key only while it is exporting the slot. A
//! failover or `CLUSTER SETSLOT STABLE` ends that, and the records that have moved then look
//! absent.

use std::{collections::HashMap, net::IpAddr};

use redis::{Value, from_redis_value, pipe};

use crate::store::{
    RedisEndpoint,
    backend::redis::{
        conn::connect::ConnectOptions,
        router::{Router, discovery::Discovery, slots::slot},
    },
};

/// Enough to find the primaries, then the slots that they are moving, and then to count the keys in
/// those.
const MAX_ROUNDS: usize = 3;

/// Queries all primaries over connections of its own, because the router ignores those that own no
/// slot yet.
pub(super) struct Migrations {
    discovery: Discovery,
    /// The primaries that have not failed, by node ID.
    primaries: HashMap<String, RedisEndpoint>,
    /// The slots whose keys are counted: those that are moving, and those that were left split.
    pub(super) watched: Vec<u16>,
}

impl Migrations {
    pub(super) fn new(router: &Router) -> Self {
        let discovery = Discovery::new(&[], ConnectOptions::for_redis(&router.settings));
        Self {
            discovery,
            primaries: HashMap::new(),
            watched: Vec::new(),
        }
    }

    /// Returns the slots that are split. While a primary does not reply, that includes all those
    /// that are moving.
    pub(super) async fn split_slots(&mut self, router: &Router) -> Vec<u16> {
        let mut split = Vec::new();
        for _ in 0..MAX_ROUNDS {
            let connected = router
                .primaries()
                .into_iter()
                .filter_map(|primary| primary.node.try_get());
            let connected = connected.map(|conns| conns.endpoint.clone());
            self.discovery
                .set_discovered(connected.chain(self.primaries.values().cloned()));
            let mut query = pipe();
            query.cmd("CLUSTER").arg("NODES");
            for slot in &self.watched {
                query.cmd("CLUSTER").arg("COUNTKEYSINSLOT").arg(slot);
            }
            // By node ID: the node's own line, which alone shows its migrations, and its key
            // counts.
            let (mut nodes, mut primaries) = (HashMap::new(), HashMap::new());
            for (source, reply) in self.discovery.query_all(&query).await {
                let Ok(Ok(counts)) = reply.map(Result::<Vec<_>, _>::from_iter) else {
                    continue;
                };
                let Some(Ok(list)) = counts.first().cloned().map(from_redis_value::<String>) else {
                    continue;
                };
                primaries.extend(list.lines().filter_map(|line| parse_primary(&source, line)));
                let own = list
                    .lines()
                    .find(|line| line.contains(" myself,"))
                    .and_then(|line| line.split_once(' '));
                nodes.extend(
                    own.map(|(id, line)| (id.to_owned(), (line.to_owned(), counts[1..].to_vec()))),
                );
            }
            let is_complete =
                !nodes.is_empty() && primaries.keys().all(|id| nodes.contains_key(id));
            nodes.retain(|_, (line, _)| line.contains(" myself,master"));
            let is_listed = |text: String| nodes.values().any(|(line, _)| line.contains(&text));
            // Requests reach the keys on a slot's owner, and on the node that it exports to.
            let is_split = |index: usize, slot: u16| {
                let holders = nodes
                    .iter()
                    .filter(|(_, (_, counts))| counts.get(index) != Some(&Value::Int(0)));
                !is_complete
                    || holders
                        .filter(|(id, _)| !is_listed(format!("[{slot}->-{id}]")))
                        .count()
                        > 1
            };
            let watched = self.watched.iter().copied().enumerate();
            split = watched
                .filter(|(index, slot)| is_split(*index, *slot))
                .map(|(_, slot)| slot)
                .collect();
            let slots = router
                .partitions
                .iter()
                .map(|partition| slot(&partition.prefix));
            let watched = Vec::from_iter(
                slots.filter(|slot| split.contains(slot) || is_listed(format!("[{slot}-"))),
            );
            let is_same = watched == self.watched
                && primaries.keys().all(|id| self.primaries.contains_key(id));
            (self.watched, self.primaries) = (watched, primaries);
            if is_same {
                break;
            }
        }
        split
    }
}

/// Parses a line of `CLUSTER NODES` from `source`, `ID IP:PORT@BUS[,HOST] FLAGS …`, if it lists
/// another primary that has not failed. The host name is used if `source` has one too, because TLS
/// may require it.
fn parse_primary(source: &RedisEndpoint, line: &str) -> Option<(String, RedisEndpoint)> {
    let [id, address, flags, ..] = line.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let ((ip, port), mut names) = (
        address.split_once('@')?.0.rsplit_once(':')?,
        address.split(',').skip(1),
    );
    let uses_names =
        matches!(source, RedisEndpoint::Tcp(host, _) if host.parse::<IpAddr>().is_err());
    let host = names
        .next()
        .filter(|name| uses_names && !name.is_empty())
        .unwrap_or(ip);
    let is_live = flags.starts_with("master")
        && !flags
            .split(',')
            .any(|flag| ["fail", "noaddr"].contains(&flag));
    is_live.then_some((
        id.to_owned(),
        RedisEndpoint::Tcp(host.to_owned(), port.parse().ok()?),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_live_primaries_are_parsed() {
        let tcp = |host: &str| RedisEndpoint::Tcp(host.to_owned(), 7000);
        for (source, line, host) in [
            (
                "10.0.0.1",
                "a 10.0.0.2:7000@17000 master - 0 0 1 connected",
                Some("10.0.0.2"),
            ),
            (
                "10.0.0.1",
                "a ::1:7000@17000,two master,fail? - 0 0 1 connected 0-9",
                Some("::1"),
            ),
            (
                "one",
                "a 10.0.0.2:7000@17000,two,tls-port=0 master - 0 0 1 connected",
                Some("two"),
            ),
            (
                "one",
                "a 10.0.0.2:7000@17000,,tls-port=0 master - 0 0 1 connected",
                Some("10.0.0.2"),
            ),
            (
                "one",
                "a 10.0.0.2:7000@17000 myself,master - 0 0 1 connected",
                None,
            ),
            (
                "one",
                "a 10.0.0.2:7000@17000 master,fail - 0 0 1 disconnected",
                None,
            ),
            ("one", "a :0@0 master,noaddr - 0 0 1 disconnected", None),
            ("one", "a 10.0.0.2:7000@17000 slave b 0 0 1 connected", None),
            ("one", "a", None),
        ] {
            assert_eq!(
                parse_primary(&tcp(source), line),
                host.map(|host| ("a".to_owned(), tcp(host))),
                "{line}"
            );
        }
    }
}
