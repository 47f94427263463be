//! Redis Cluster key hashing, and parsing of slot maps and redirects.

use redis::{RedisError, ServerError, Value, from_redis_value};

use crate::store::{RedisEndpoint, backend::redis::info::info_field};

/// The number of hash slots in a cluster.
pub(crate) const SLOTS: u16 = 16_384;

/// Returns the key's slot: the CRC-16/XMODEM of its `{hash tag}`, or of the whole key if it has
/// none.
pub(crate) fn slot(redis_key: &str) -> u16 {
    let tag = redis_key
        .split_once('{')
        .and_then(|(_, rest)| rest.split_once('}'))
        .map(|(tag, _)| tag);
    crc(tag.filter(|tag| !tag.is_empty()).unwrap_or(redis_key)) % SLOTS
}

fn crc(text: &str) -> u16 {
    text.bytes().fold(0_u16, |crc, byte| {
        (0..8).fold(crc ^ (u16::from(byte) << 8), |crc, _| {
            if crc & 0x8000 == 0 {
                crc << 1
            } else {
                (crc << 1) ^ 0x1021
            }
        })
    })
}

/// An error reply that requires sending the command to another node, or later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Redirect {
    /// The slot with this number has moved permanently to this node (`MOVED`).
    Moved(u16, RedisEndpoint),
    /// Only this command should go to this node (`ASK`).
    Ask(RedisEndpoint),
    /// The slot is migrating or unserved (`TRYAGAIN`, `CLUSTERDOWN`).
    TryAgain,
    /// The node has become a replica (`READONLY`, `MASTERDOWN`).
    Demoted,
}

impl Redirect {
    /// Parses an error reply from `source`.
    pub(crate) fn parse(source: &RedisEndpoint, error: &ServerError) -> Option<Self> {
        let target = || {
            // "<slot> <host>:<port>". Redis sends IPv6 addresses without brackets.
            let (slot, address) = error.details()?.split_once(' ')?;
            let (host, port) = address.rsplit_once(':')?;
            Some((
                slot.parse().ok()?,
                resolve_endpoint(source, host, port.parse().ok()?),
            ))
        };
        match error.code() {
            "MOVED" => target().map(|(slot, node)| Self::Moved(slot, node)),
            "ASK" => target().map(|(_, node)| Self::Ask(node)),
            "TRYAGAIN" | "CLUSTERDOWN" => Some(Self::TryAgain),
            "READONLY" | "MASTERDOWN" => Some(Self::Demoted),
            _ => None,
        }
    }

    /// Returns the message for a command that got this redirect just before its deadline.
    pub(crate) fn timeout_message(&self) -> &'static str {
        match self {
            Self::Moved(..) | Self::Ask(_) => {
                "MOVED: the command was still being redirected when store.timeout expired"
            }
            Self::TryAgain => {
                "CLUSTERDOWN: the cluster is not serving this slot: check CLUSTER INFO for failed \
                 nodes"
            }
            Self::Demoted => "READONLY: the primary has changed; looking for the new one",
        }
    }
}

/// The cluster topology as reported by one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterView {
    /// `cluster_current_epoch`, which increases with topology changes.
    pub(crate) epoch: u64,
    /// Whether `cluster_state` is `ok`.
    pub(crate) healthy: bool,
    /// Inclusive slot ranges and their primaries.
    pub(crate) ranges: Vec<(u16, u16, RedisEndpoint)>,
}

impl ClusterView {
    /// Parses the `CLUSTER SLOTS` and `CLUSTER INFO` replies from `source`.
    pub(crate) fn parse(source: &RedisEndpoint, slots: Value, info: Value) -> Option<Self> {
        let info: String = from_redis_value(info).ok()?;
        let Value::Array(rows) = slots else {
            return None;
        };
        let ranges = rows
            .into_iter()
            .map(|row| parse_range(source, row))
            .collect::<Option<Vec<_>>>()?;
        Some(Self {
            epoch: info_field(&info, "cluster_current_epoch")?.parse().ok()?,
            healthy: info_field(&info, "cluster_state") == Some("ok"),
            ranges,
        })
    }

    /// Returns the number of slots that have a primary.
    pub(crate) fn served_slots(&self) -> usize {
        self.ranges
            .iter()
            .map(|(from, to, _)| usize::from(to - from) + 1)
            .sum()
    }

    /// Returns the preferred view, comparing epoch, then health, then slot coverage.
    pub(crate) fn better(self, other: Self) -> Self {
        let rank = |view: &Self| (view.epoch, view.healthy, view.served_slots());
        if rank(&other) > rank(&self) {
            other
        } else {
            self
        }
    }
}

/// Parses one row of `CLUSTER SLOTS`, ignoring replicas.
fn parse_range(source: &RedisEndpoint, row: Value) -> Option<(u16, u16, RedisEndpoint)> {
    let Value::Array(row) = row else { return None };
    let mut row = row.into_iter();
    let from: u16 = from_redis_value(row.next()?).ok()?;
    let to: u16 = from_redis_value(row.next()?).ok()?;
    let Value::Array(primary) = row.next()? else {
        return None;
    };
    let mut primary = primary.into_iter();
    let host: Option<String> = from_redis_value(primary.next()?).ok()?;
    let port: u16 = from_redis_value(primary.next()?).ok()?;
    if from > to || to >= SLOTS {
        return None;
    }
    Some((
        from,
        to,
        resolve_endpoint(source, host.as_deref().unwrap_or_default(), port),
    ))
}

/// Builds an endpoint. An empty or unknown host means the host of `source`.
fn resolve_endpoint(source: &RedisEndpoint, host: &str, port: u16) -> RedisEndpoint {
    match (host, source) {
        ("" | "?", RedisEndpoint::Tcp(host, _) | RedisEndpoint::Tls(host, _)) => {
            RedisEndpoint::Tcp(host.clone(), port)
        }
        _ => RedisEndpoint::Tcp(host.to_owned(), port),
    }
}

/// Returns whether the error shows that the server is not in cluster mode.
pub(crate) fn is_cluster_disabled(error: &RedisError) -> bool {
    error.code() == Some("ERR")
        && error
            .detail()
            .is_some_and(|text| text.contains("cluster support disabled"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        redis::parse_redis_value(text.replace('\n', "\r\n").as_bytes()).unwrap()
    }

    fn tcp(host: &str, port: u16) -> RedisEndpoint {
        RedisEndpoint::Tcp(host.to_owned(), port)
    }

    fn info(epoch: u64, state: &str) -> Value {
        Value::BulkString(
            format!("cluster_state:{state}\r\ncluster_current_epoch:{epoch}\r\n").into_bytes(),
        )
    }

    #[test]
    fn slot_matches_redis() {
        // Expected values are from `CLUSTER KEYSLOT`. 0x31C3 is the CRC-16/XMODEM check value.
        assert_eq!(slot("123456789"), 0x31C3 % SLOTS);
        assert_eq!(slot(""), 0);
        assert_eq!(slot("foo"), 12182);
        assert_eq!(slot("a"), 15495);
        assert_eq!(slot("oncegate:{a}:x"), slot("a"));
        assert_eq!(slot("{a}{b}"), slot("a"));
        for untagged in ["{}a", "a}b{", "{a"] {
            assert_ne!(slot(untagged), slot("a"), "{untagged}");
        }
    }

    #[test]
    fn cluster_view_is_parsed() {
        let rows = "*2\n*4\n:0\n:99\n*3\n$3\n::1\n:7000\n$2\nid\n*3\n$1\nr\n:1\n$1\nx\n*3\n:100\n\
             :16383\n*4\n$0\n\n:7001\n$2\nid\n*0\n";
        let view = ClusterView::parse(&tcp("seed", 7009), value(rows), info(7, "ok")).unwrap();
        let ranges = vec![(0, 99, tcp("::1", 7000)), (100, 16383, tcp("seed", 7001))];
        assert_eq!(
            view,
            ClusterView {
                epoch: 7,
                healthy: true,
                ranges
            }
        );
        assert_eq!(view.served_slots(), 16_384);
        for rows in [
            "*1\n*2\n:0\n:99\n",
            "*1\n*3\n:5\n:4\n*2\n$1\na\n:1\n",
            "*1\n*3\n:0\n:16384\n*2\n$1\na\n:1\n",
            "+OK\n",
            "*1\n:1\n",
        ] {
            assert_eq!(
                ClusterView::parse(&tcp("seed", 1), value(rows), info(7, "ok")),
                None,
                "{rows}"
            );
        }
    }

    #[test]
    fn epoch_outranks_slot_coverage() {
        let view = |epoch, healthy, to| ClusterView {
            epoch,
            healthy,
            ranges: vec![(0, to, tcp("a", 1))],
        };
        assert_eq!(
            view(1, true, 16383).better(view(2, false, 9)),
            view(2, false, 9)
        );
        assert_eq!(
            view(2, false, 16383).better(view(2, true, 9)),
            view(2, true, 9)
        );
        assert_eq!(
            view(2, true, 9).better(view(2, true, 99)),
            view(2, true, 99)
        );
        assert_eq!(
            view(2, true, 99).better(view(1, true, 16383)),
            view(2, true, 99)
        );
    }

    #[test]
    fn redirects_are_parsed() {
        for (line, redirect) in [
            (
                "-MOVED 3999 10.0.0.1:7000",
                Some(Redirect::Moved(3999, tcp("10.0.0.1", 7000))),
            ),
            (
                "-MOVED 3999 ::1:7000",
                Some(Redirect::Moved(3999, tcp("::1", 7000))),
            ),
            (
                "-MOVED 3999 :7000",
                Some(Redirect::Moved(3999, tcp("seed", 7000))),
            ),
            ("-ASK 1 ?:7000", Some(Redirect::Ask(tcp("seed", 7000)))),
            ("-TRYAGAIN Multiple keys", Some(Redirect::TryAgain)),
            ("-CLUSTERDOWN The cluster is down", Some(Redirect::TryAgain)),
            ("-READONLY You can't write", Some(Redirect::Demoted)),
            ("-MASTERDOWN Link", Some(Redirect::Demoted)),
            ("-MOVED", None),
            ("-MOVED x a:1", None),
            ("-MOVED 1 7000", None),
            ("-ASK 1 a:b", None),
            ("-ERR else", None),
        ] {
            let Value::ServerError(error) = value(&format!("{line}\n")) else {
                panic!("{line}")
            };
            assert_eq!(Redirect::parse(&tcp("seed", 1), &error), redirect, "{line}");
        }
    }
}
