//! Parses JSON into a [`Tree`]. Spans come from `RawValue`s, which borrow from the source text.

use std::{collections::HashMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{
    Diagnostic,
    tree::{Node, NodeId, NodeKind, Tree},
};

/// Parses a JSON document.
pub(super) fn parse(text: &str) -> Result<Tree<'_>, Diagnostic> {
    let raw: &RawValue = serde_json::from_str(text).map_err(|error| Diagnostic {
        line: error.line(),
        column: error.column(),
        message: format!("invalid JSON: {error}"),
        hint: String::new(),
    })?;
    let mut nodes = Vec::new();
    let root = build_node(text, raw.get(), MAX_DEPTH, &mut nodes)
        .ok_or_else(|| Diagnostic::at(text, 0, "cannot parse the JSON document", "it may be nested too deeply"))?;
    Ok(Tree { text, nodes, root, anchors: HashMap::new(), is_json: true })
}

/// Limits recursion. The YAML parser has its own limit.
const MAX_DEPTH: usize = 256;

/// Returns the byte range of `fragment`, which must be a subslice of `text`.
fn span(text: &str, fragment: &str) -> std::ops::Range<usize> {
    let start = (fragment.as_ptr() as usize).saturating_sub(text.as_ptr() as usize);
    start..start + fragment.len()
}

fn build_node(text: &str, fragment: &str, depth: usize, nodes: &mut Vec<Node>) -> Option<NodeId> {
    let depth = depth.checked_sub(1)?;
    let kind = match fragment.as_bytes().first()? {
        b'{' => {
            let Entries(entries) = serde_json::from_str(fragment).ok()?;
            let mut children = Vec::with_capacity(entries.len());
            for (key, value) in entries {
                children
                    .push((build_node(text, key.get(), depth, nodes)?, build_node(text, value.get(), depth, nodes)?));
            }
            NodeKind::Map(children)
        }
        b'[' => {
            let Items(items) = serde_json::from_str(fragment).ok()?;
            let mut children = Vec::with_capacity(items.len());
            for item in items {
                children.push(build_node(text, item.get(), depth, nodes)?);
            }
            NodeKind::List(children)
        }
        b'"' => NodeKind::Scalar(serde_json::from_str(fragment).ok()?),
        _ => NodeKind::Scalar(fragment.to_owned()),
    };
    nodes.push(Node { kind, span: span(text, fragment), flow: true, anchor: None });
    Some(NodeId(nodes.len() - 1))
}

/// The unparsed entries of an object in source order, including duplicates.
struct Entries<'a>(Vec<(&'a RawValue, &'a RawValue)>);

impl<'de> Deserialize<'de> for Entries<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct EntriesVisitor;
        impl<'de> Visitor<'de> for EntriesVisitor {
            type Value = Entries<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Entries(entries))
            }
        }
        deserializer.deserialize_map(EntriesVisitor)
    }
}

/// The unparsed items of an array.
struct Items<'a>(Vec<&'a RawValue>);

impl<'de> Deserialize<'de> for Items<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ItemsVisitor;
        impl<'de> Visitor<'de> for ItemsVisitor {
            type Value = Items<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array")
            }

            fn visit_seq<S: SeqAccess<'de>>(self, mut seq: S) -> Result<Self::Value, S::Error> {
                let mut items = Vec::new();
                while let Some(item) = seq.next_element()? {
                    items.push(item);
                }
                Ok(Items(items))
            }
        }
        deserializer.deserialize_seq(ItemsVisitor)
    }
}
