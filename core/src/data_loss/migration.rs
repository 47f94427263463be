//! Decides which slots of a cluster an interrupted migration has *split* between two nodes.
//!
//! In a migration, a slot's owner *exports* its keys to another primary, and redirects a command
//! for a key that it no longer has. A failover or `CLUSTER SETSLOT STABLE` ends the redirection,
//! and the records that have moved then look absent.

use std::collections::BTreeMap;

/// The number of a cluster's hash slot.
pub type Slot = u16;

/// The ID of a cluster node.
pub type NodeId = String;

/// What the latest check for migrations found out about a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlotState {
    /// No node is known to be moving it.
    #[default]
    Stable,
    /// It is moving, so it can become split at any time.
    Moving,
    /// Requests may miss some of its keys.
    Split,
    /// No node replied, so a migration may have started and been interrupted unnoticed.
    Unchecked,
}

/// What one node reported about itself. No other node knows of its migrations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    /// The node's ID.
    pub id: NodeId,
    /// Whether the node is a primary.
    pub is_primary: bool,
    /// The slots that it is importing or exporting.
    pub moving_slots: Vec<Slot>,
    /// Where it is exporting slots to.
    pub exports: Vec<Export>,
    /// The slots in which it counted no keys. It may have keys in any other.
    pub empty_slots: Vec<Slot>,
}

/// A slot that its owner is exporting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// The slot.
    pub slot: Slot,
    /// The node that receives the keys.
    pub target: NodeId,
}

/// What the primaries of a cluster reported about themselves.
#[derive(Debug)]
pub struct ClusterView {
    primaries: Vec<NodeView>,
    /// Whether every primary replied.
    is_complete: bool,
}

impl ClusterView {
    /// Combines the `replies` of all nodes. `expected` are the nodes that must have replied: the
    /// primaries that the cluster lists as not failed.
    pub fn new<'a>(replies: Vec<NodeView>, expected: impl IntoIterator<Item = &'a NodeId>) -> Self {
        // A node that was reached at two addresses must count only once.
        let mut nodes = BTreeMap::new();
        for node in replies {
            nodes.insert(node.id.clone(), node);
        }

        let have_all_replied = expected.into_iter().all(|id| nodes.contains_key(id));
        let is_complete = !nodes.is_empty() && have_all_replied;

        let primaries = nodes.into_values().filter(|node| node.is_primary).collect();
        Self {
            primaries,
            is_complete,
        }
    }

    /// Returns whether no primary replied.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.primaries.is_empty()
    }

    /// Returns whether requests may miss some keys of `slot`. If a primary did not reply, that
    /// cannot be ruled out.
    ///
    /// The nodes must have been asked to count their keys in `slot`. Otherwise each of them is
    /// assumed to have some.
    #[must_use]
    pub fn is_split(&self, slot: Slot) -> bool {
        if !self.is_complete {
            return true;
        }

        // The owner redirects requests to the node that it exports to, so that node is not counted.
        let separate_holders = self
            .primaries
            .iter()
            .filter(|primary| !primary.empty_slots.contains(&slot))
            .filter(|primary| !self.is_exported_to(slot, &primary.id));
        separate_holders.count() > 1
    }

    /// Returns those of `slots` whose keys the next check must count: the moving slots, and those
    /// in `split`, which were found to be split. `split` is needed because a migration that was
    /// interrupted may no longer be listed as moving by any node.
    #[must_use]
    pub fn slots_to_watch(
        &self,
        slots: impl IntoIterator<Item = Slot>,
        split: &[Slot],
    ) -> Vec<Slot> {
        slots
            .into_iter()
            .filter(|slot| split.contains(slot) || self.is_moving(*slot))
            .collect()
    }

    fn is_moving(&self, slot: Slot) -> bool {
        self.primaries
            .iter()
            .any(|primary| primary.moving_slots.contains(&slot))
    }

    fn is_exported_to(&self, slot: Slot, target: &str) -> bool {
        self.primaries
            .iter()
            .flat_map(|primary| &primary.exports)
            .any(|export| export.slot == slot && export.target == target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: Slot = 128;
    const OTHER_SLOT: Slot = 384;

    /// Returns a primary that has keys in every slot, and is moving none.
    fn holder(id: &str) -> NodeView {
        NodeView {
            id: id.to_owned(),
            is_primary: true,
            ..NodeView::default()
        }
    }

    fn replica(id: &str) -> NodeView {
        NodeView {
            is_primary: false,
            ..holder(id)
        }
    }

    fn empty(id: &str, slot: Slot) -> NodeView {
        NodeView {
            empty_slots: vec![slot],
            ..holder(id)
        }
    }

    fn exporter(id: &str, slot: Slot, target: &str) -> NodeView {
        let target = target.to_owned();
        NodeView {
            moving_slots: vec![slot],
            exports: vec![Export { slot, target }],
            ..holder(id)
        }
    }

    #[test]
    fn slot_is_whole_while_requests_reach_all_its_keys() {
        for replies in [
            vec![empty("a", SLOT), empty("b", SLOT)],
            vec![holder("a"), empty("b", SLOT)],
            vec![exporter("a", SLOT, "b"), holder("b")],
            vec![holder("a"), replica("b")],
            vec![holder("a"), holder("a")],
        ] {
            let cluster = ClusterView::new(replies, []);

            assert!(!cluster.is_split(SLOT), "{cluster:?}");
        }
    }

    #[test]
    fn slot_is_split_if_it_has_keys_on_a_node_that_it_is_not_exported_to() {
        let demoted_exporter = NodeView {
            is_primary: false,
            ..exporter("c", SLOT, "b")
        };

        for replies in [
            vec![holder("a"), holder("b")],
            vec![holder("a"), holder("b"), holder("c")],
            vec![holder("a"), empty("b", OTHER_SLOT)],
            vec![exporter("a", OTHER_SLOT, "b"), holder("b")],
            vec![exporter("a", SLOT, "c"), holder("b"), empty("c", SLOT)],
            vec![exporter("a", SLOT, "b"), holder("b"), holder("c")],
            vec![holder("a"), holder("b"), demoted_exporter],
        ] {
            let cluster = ClusterView::new(replies, []);

            assert!(cluster.is_split(SLOT), "{cluster:?}");
        }
    }

    #[test]
    fn slot_counts_as_split_unless_every_primary_replies() {
        let listed = ["a".to_owned(), "b".to_owned()];

        for (replies, expected) in [
            (vec![holder("a")], true),
            (vec![holder("a"), empty("b", SLOT)], false),
            // `b` has replied, although as a replica. The others still list it as a primary.
            (vec![holder("a"), replica("b")], false),
        ] {
            let cluster = ClusterView::new(replies, &listed);

            assert_eq!(cluster.is_split(SLOT), expected, "{cluster:?}");
        }
    }

    #[test]
    fn slot_counts_as_split_if_no_node_replies() {
        assert!(ClusterView::new(Vec::new(), []).is_split(SLOT));
    }

    #[test]
    fn view_is_empty_until_a_primary_replies() {
        assert!(ClusterView::new(vec![replica("a")], []).is_empty());
        assert!(!ClusterView::new(vec![holder("a")], []).is_empty());
    }

    #[test]
    fn moving_and_split_slots_are_watched() {
        let [moving, split, stable] = [2, 3, 4];
        let cluster = ClusterView::new(vec![exporter("a", moving, "b"), holder("b")], []);

        let watched = cluster.slots_to_watch([moving, split, stable], &[split]);

        assert_eq!(watched, [moving, split]);
    }
}
