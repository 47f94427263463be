//! A read-only syntax tree for YAML and JSON in which every node records its byte range in the source.

use std::{collections::HashMap, ops::Range};

use super::Diagnostic;

/// An index into [`Tree::nodes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct NodeId(pub(super) usize);

/// A map, list, scalar or alias with its source position.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) kind: NodeKind,
    /// The byte range in the source. A block collection extends from its first child to its last.
    pub(super) span: Range<usize>,
    /// Whether the node uses flow style (brackets) instead of block style (indentation).
    pub(super) flow: bool,
    /// The ID of the node's YAML anchor.
    pub(super) anchor: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) enum NodeKind {
    /// Key-value pairs in source order.
    Map(Vec<(NodeId, NodeId)>),
    List(Vec<NodeId>),
    Scalar(String),
    /// A reference to the node with this anchor ID.
    Alias(usize),
}

/// Limits chains of aliases and merge keys, which may be circular.
const MAX_ALIAS_DEPTH: usize = 32;

/// A parsed document and its source text.
#[derive(Clone, Debug)]
pub(super) struct Tree<'a> {
    pub(super) text: &'a str,
    pub(super) nodes: Vec<Node>,
    pub(super) root: NodeId,
    pub(super) anchors: HashMap<usize, NodeId>,
    pub(super) is_json: bool,
}

impl Tree<'_> {
    pub(super) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.0]
    }

    /// Returns the target of an alias, or `id` itself for any other node.
    pub(super) fn resolve_alias(&self, mut id: NodeId) -> NodeId {
        for _ in 0..MAX_ALIAS_DEPTH {
            let NodeKind::Alias(anchor) = self.node(id).kind else { return id };
            let Some(&target) = self.anchors.get(&anchor) else { return id };
            id = target;
        }
        id
    }

    /// Returns the entries of a map, or an empty slice for any other node.
    pub(super) fn entries(&self, id: NodeId) -> &[(NodeId, NodeId)] {
        match &self.node(self.resolve_alias(id)).kind {
            NodeKind::Map(entries) => entries,
            NodeKind::List(_) | NodeKind::Scalar(_) | NodeKind::Alias(_) => &[],
        }
    }

    /// Returns the items of a list, or an empty slice for any other node.
    pub(super) fn items(&self, id: NodeId) -> &[NodeId] {
        match &self.node(self.resolve_alias(id)).kind {
            NodeKind::List(items) => items,
            NodeKind::Map(_) | NodeKind::Scalar(_) | NodeKind::Alias(_) => &[],
        }
    }

    /// Returns the unescaped text of a scalar.
    pub(super) fn scalar(&self, id: NodeId) -> Option<&str> {
        match &self.node(self.resolve_alias(id)).kind {
            NodeKind::Scalar(value) => Some(value),
            NodeKind::Map(_) | NodeKind::List(_) | NodeKind::Alias(_) => None,
        }
    }

    pub(super) fn is_map(&self, id: NodeId) -> bool {
        matches!(self.node(self.resolve_alias(id)).kind, NodeKind::Map(_))
    }

    /// Returns the index of `key` among the map's own entries, ignoring merge keys.
    pub(super) fn entry_index(&self, map: NodeId, key: &str) -> Option<usize> {
        self.entries(map).iter().position(|&(name, _)| self.scalar(name) == Some(key))
    }

    /// Returns the value of `key`, following YAML merge keys (`<<`).
    pub(super) fn get(&self, map: NodeId, key: &str) -> Option<NodeId> {
        self.lookup(map, key, MAX_ALIAS_DEPTH)
    }

    fn lookup(&self, map: NodeId, key: &str, depth: usize) -> Option<NodeId> {
        let depth = depth.checked_sub(1)?;
        let entries = self.entries(map);
        if let Some(&(_, value)) = entries.iter().find(|&&(name, _)| self.scalar(name) == Some(key)) {
            return Some(value);
        }
        if self.is_json {
            return None;
        }
        let merged = entries.iter().filter(|&&(name, _)| self.scalar(name) == Some("<<"));
        for &(_, value) in merged {
            let value = self.resolve_alias(value);
            let found = match &self.node(value).kind {
                NodeKind::List(items) => items.iter().find_map(|&item| self.lookup(item, key, depth)),
                NodeKind::Map(_) | NodeKind::Scalar(_) | NodeKind::Alias(_) => self.lookup(value, key, depth),
            };
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Returns the value of `key` if it is a scalar.
    pub(super) fn get_str(&self, map: NodeId, key: &str) -> Option<&str> {
        self.scalar(self.get(map, key)?)
    }

    /// Resolves a local reference such as `#/components/parameters/Key` (RFC 6901).
    pub(super) fn resolve_pointer(&self, reference: &str) -> Option<NodeId> {
        let pointer = reference.strip_prefix('#')?;
        let mut id = self.root;
        for part in pointer.split('/').skip(1) {
            let name = percent_decode(part).replace("~1", "/").replace("~0", "~");
            id = match &self.node(self.resolve_alias(id)).kind {
                NodeKind::List(items) => *items.get(name.parse::<usize>().ok()?)?,
                NodeKind::Map(_) | NodeKind::Scalar(_) | NodeKind::Alias(_) => self.get(id, &name)?,
            };
        }
        Some(id)
    }

    /// Returns whether any alias refers to this node.
    pub(super) fn is_shared(&self, id: NodeId) -> bool {
        let Some(anchor) = self.node(id).anchor else { return false };
        self.nodes.iter().any(|node| matches!(node.kind, NodeKind::Alias(target) if target == anchor))
    }

    /// Creates a diagnostic at the start of the node.
    pub(super) fn diagnostic(&self, id: NodeId, message: impl Into<String>, hint: &str) -> Diagnostic {
        Diagnostic::at(self.text, self.node(id).span.start, message, hint)
    }
}

/// Decodes percent escapes and leaves invalid ones unchanged.
fn percent_decode(part: &str) -> String {
    let mut bytes = Vec::with_capacity(part.len());
    let mut rest = part.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        let pair = after.get(..2).and_then(|pair| std::str::from_utf8(pair).ok());
        match pair.filter(|_| byte == b'%').and_then(|pair| u8::from_str_radix(pair, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(byte);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
