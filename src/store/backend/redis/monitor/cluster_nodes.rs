//! Parses what a cluster node reports about itself and about the other primaries.
//!
//! [`CLUSTER NODES`](https://redis.io/docs/latest/commands/cluster-nodes/) has a line for each
//! node: `ID IP:PORT@BUS[,HOST] FLAGS …`. The line with the flag `myself` ends with the node's
//! migrations: `[SLOT->-ID]` for an export to that node, and `[SLOT-<-ID]` for an import from it.

use std::{collections::HashMap, iter, net::IpAddr};

use oncegate_core::data_loss::migration::{Export, NodeId, NodeView, Slot};
use redis::{Value, from_redis_value};

use crate::store::{RedisEndpoint, backend::redis::router::discovery::PeerReply};

/// One node's replies to `CLUSTER NODES` and to a `CLUSTER COUNTKEYSINSLOT` for some slots.
#[derive(Debug)]
pub(super) struct NodeReply {
    /// What the node says about itself, or `None` if no line has the flag `myself`.
    pub(super) own_view: Option<NodeView>,
    /// The other primaries that have not failed.
    pub(super) other_primaries: HashMap<NodeId, RedisEndpoint>,
}

impl NodeReply {
    /// Parses the reply from `source`, which has a key count for each of `counted_slots`. Returns
    /// `None` if any command failed, so that the node counts as one that did not reply.
    pub(super) fn parse(
        source: &RedisEndpoint,
        reply: PeerReply,
        counted_slots: &[Slot],
    ) -> Option<Self> {
        let results = reply.ok()?;
        let values = results.into_iter().collect::<Result<Vec<_>, _>>().ok()?;
        let (node_list, key_counts) = values.split_first()?;
        let node_list: String = from_redis_value(node_list.clone()).ok()?;

        // Only a count of zero proves that a slot is empty.
        let empty_slots = iter::zip(counted_slots, key_counts)
            .filter(|(_, count)| **count == Value::Int(0))
            .map(|(slot, _)| *slot)
            .collect();

        Some(Self {
            own_view: parse_own_view(&node_list, empty_slots),
            other_primaries: node_list
                .lines()
                .filter_map(|line| parse_primary(source, line))
                .collect(),
        })
    }
}

fn parse_own_view(node_list: &str, empty_slots: Vec<Slot>) -> Option<NodeView> {
    let own_line = node_list.lines().find(|line| line.contains(" myself,"))?;
    let (id, fields) = own_line.split_once(' ')?;

    let mut view = NodeView {
        id: id.to_owned(),
        is_primary: fields.contains(" myself,master"),
        moving_slots: Vec::new(),
        exports: Vec::new(),
        empty_slots,
    };

    for migration in fields.split('[').skip(1) {
        let Some((slot, direction)) = split_slot(migration) else {
            continue;
        };
        view.moving_slots.push(slot);

        if let Some(rest) = direction.strip_prefix(">-")
            && let Some((target, _)) = rest.split_once(']')
        {
            let target = target.to_owned();
            view.exports.push(Export { slot, target });
        }
    }
    Some(view)
}

/// Splits `SLOT-REST`, if `SLOT` is a number as Redis prints it, without a sign or leading zeros.
/// For example, `128->-b]` gives `128` and `>-b]`.
fn split_slot(migration: &str) -> Option<(Slot, &str)> {
    let (digits, rest) = migration.split_once('-')?;
    let slot: Slot = digits.parse().ok()?;
    (slot.to_string() == digits).then_some((slot, rest))
}

/// Parses a line from `source`, if it lists another primary that has not failed.
fn parse_primary(source: &RedisEndpoint, line: &str) -> Option<(NodeId, RedisEndpoint)> {
    let mut fields = line.split(' ');
    let id = fields.next()?;
    let address = fields.next()?;
    let flags = fields.next()?;

    // The flags of the node's own line start with `myself`.
    let is_other_primary = flags.starts_with("master");
    // The flag `fail?` is only one node's suspicion, so it does not count.
    let has_failed = flags
        .split(',')
        .any(|flag| flag == "fail" || flag == "noaddr");
    if !is_other_primary || has_failed {
        return None;
    }

    let endpoint = parse_address(source, address)?;
    Some((id.to_owned(), endpoint))
}

/// Parses `IP:PORT@BUS[,HOST]`. If `source`, the node that replied, was reached by a host name,
/// this prefers `HOST` to `IP`, because a TLS certificate may be valid only for the name.
///
/// Cluster nodes are always `Tcp` endpoints. The connection's options decide whether TLS is used.
fn parse_address(source: &RedisEndpoint, address: &str) -> Option<RedisEndpoint> {
    let (ip_and_port, _) = address.split_once('@')?;
    let (ip, port) = ip_and_port.rsplit_once(':')?;
    let port = port.parse().ok()?;

    let source_has_name =
        matches!(source, RedisEndpoint::Tcp(host, _) if host.parse::<IpAddr>().is_err());
    let host = match address.split(',').nth(1) {
        Some(name) if source_has_name && !name.is_empty() => name,
        Some(_) | None => ip,
    };
    Some(RedisEndpoint::Tcp(host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use std::io;

    use redis::RedisError;

    use super::*;

    const OWN_LINE: &str = "a 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-8191";
    const OTHER_LINE: &str = "b 10.0.0.2:7000@17000 master - 0 0 2 connected 8192-16383";

    fn tcp(host: &str) -> RedisEndpoint {
        RedisEndpoint::Tcp(host.to_owned(), 7000)
    }

    fn text(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    fn parse(values: Vec<Value>, counted_slots: &[Slot]) -> Option<NodeReply> {
        let reply = Ok(values.into_iter().map(Ok).collect());
        NodeReply::parse(&tcp("10.0.0.1"), reply, counted_slots)
    }

    #[test]
    fn node_reports_its_migrations_and_the_other_primaries() {
        let node_list = format!("{OTHER_LINE} [7->-c]\n{OWN_LINE} [128->-b] [9000-<-b]\n");

        let reply = parse(vec![text(&node_list)], &[]).unwrap();

        let own_view = NodeView {
            id: "a".to_owned(),
            is_primary: true,
            moving_slots: vec![128, 9000],
            exports: vec![Export {
                slot: 128,
                target: "b".to_owned(),
            }],
            empty_slots: Vec::new(),
        };
        let other_primaries = HashMap::from([("b".to_owned(), tcp("10.0.0.2"))]);
        assert_eq!(reply.own_view, Some(own_view));
        assert_eq!(reply.other_primaries, other_primaries);
    }

    #[test]
    fn malformed_migration_is_never_an_export() {
        for (migration, moving_slots) in [
            ("[128->-b", vec![128]),
            ("[128-?-b]", vec![128]),
            ("[0128->-b]", vec![]),
            ("[+128->-b]", vec![]),
            ("[slot->-b]", vec![]),
            ("[128]", vec![]),
        ] {
            let view = parse_own_view(&format!("{OWN_LINE} {migration}"), Vec::new()).unwrap();

            assert_eq!(view.moving_slots, moving_slots, "{migration}");
            assert_eq!(view.exports, [], "{migration}");
        }
    }

    #[test]
    fn replica_is_not_a_primary() {
        let own_line = "c 10.0.0.3:7000@17000 myself,slave a 0 0 1 connected";

        assert!(!parse_own_view(own_line, Vec::new()).unwrap().is_primary);
    }

    #[test]
    fn node_without_its_own_line_still_lists_the_others() {
        let reply = parse(vec![text(OTHER_LINE)], &[]).unwrap();

        assert_eq!(reply.own_view, None);
        assert_eq!(reply.other_primaries.len(), 1);
    }

    #[test]
    fn only_a_count_of_zero_proves_that_a_slot_is_empty() {
        // The values after the node list are the key counts of `counted_slots`, in order. Only slot
        // 11 has the integer 0, and the last slot has no count.
        let counted_slots = [10, 11, 12, 13, 14];
        let values = vec![
            text(OWN_LINE),
            Value::Int(1),
            Value::Int(0),
            Value::Nil,
            text("0"),
        ];

        let reply = parse(values, &counted_slots).unwrap();

        assert_eq!(reply.own_view.unwrap().empty_slots, [11]);
    }

    #[test]
    fn node_with_a_failed_command_counts_as_not_replying() {
        let error = || RedisError::from(io::Error::other("failed"));

        for reply in [
            Err(error()),
            Ok(vec![]),
            Ok(vec![Ok(Value::Nil), Ok(Value::Int(0))]),
            Ok(vec![Err(error()), Ok(Value::Int(0))]),
            Ok(vec![Ok(text(OWN_LINE)), Err(error())]),
        ] {
            let parsed = NodeReply::parse(&tcp("10.0.0.1"), reply, &[128]);

            assert!(parsed.is_none(), "{parsed:?}");
        }
    }

    #[test]
    fn only_other_live_primaries_are_parsed() {
        // The columns are the node that replied, a line of its reply, and the host to connect to.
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
            let expected = host.map(|host| ("a".to_owned(), tcp(host)));

            assert_eq!(parse_primary(&tcp(source), line), expected, "{line}");
        }
    }
}
