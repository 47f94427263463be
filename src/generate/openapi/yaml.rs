//! Builds a [`Tree`] from YAML parser events.

use std::collections::HashMap;

use granit_parser::{Event, Parser, ScalarStyle, Span, StructureStyle};

use super::{
    Diagnostic,
    tree::{Node, NodeId, NodeKind, Tree},
};

/// Parses `text`, which must contain exactly one YAML document.
pub(super) fn parse(text: &str) -> Result<Tree<'_>, Diagnostic> {
    let mut builder = Builder { text, nodes: Vec::new(), anchors: HashMap::new(), open: Vec::new(), root: None };
    let mut documents = 0;
    for next in Parser::new_from_str(text) {
        let (event, span) = next.map_err(|error| {
            let offset = error.marker().byte_offset().unwrap_or(0);
            Diagnostic::at(text, offset, format!("invalid YAML: {}", error.info()), "")
        })?;
        if let Event::DocumentStart(..) = event {
            documents += 1;
            if documents > 1 {
                let message = "the file contains more than one YAML document";
                return Err(Diagnostic::at(text, start(&span), message, "put each OpenAPI document in its own file"));
            }
        }
        builder.handle_event(event, &span);
    }
    let Some(root) = builder.root else {
        return Err(Diagnostic::at(text, 0, "the file is empty", "expected an OpenAPI document"));
    };
    Ok(Tree { text, nodes: builder.nodes, root, anchors: builder.anchors, is_json: false })
}

struct Builder<'a> {
    text: &'a str,
    nodes: Vec<Node>,
    anchors: HashMap<usize, NodeId>,
    /// The stack of unfinished collections with their children so far.
    open: Vec<(NodeId, Vec<NodeId>)>,
    root: Option<NodeId>,
}

fn start(span: &Span) -> usize {
    span.start.byte_offset().unwrap_or(0)
}

fn end(span: &Span) -> usize {
    span.end.byte_offset().unwrap_or(0)
}

impl Builder<'_> {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the remaining events create no nodes, and the parser may add new event types"
    )]
    fn handle_event(&mut self, event: Event<'_>, span: &Span) {
        let (begin, finish) = (start(span), end(span));
        match event {
            Event::Scalar(value, style, anchor, _) => {
                let plain = style == ScalarStyle::Plain;
                let kind = NodeKind::Scalar(value.into_owned());
                // Give an omitted value, as in `key:`, an empty span.
                let finish =
                    if plain && self.text[begin..finish.max(begin)].trim().is_empty() { begin } else { finish };
                self.add_leaf(kind, begin..finish.max(begin), anchor);
            }
            Event::Alias(anchor) => self.add_leaf(NodeKind::Alias(anchor), begin..finish, 0),
            Event::SequenceStart(style, anchor, _) => {
                self.open_collection(NodeKind::List(Vec::new()), begin, style, anchor)
            }
            Event::MappingStart(style, anchor, _) => {
                self.open_collection(NodeKind::Map(Vec::new()), begin, style, anchor)
            }
            Event::SequenceEnd | Event::MappingEnd => self.close_collection(finish),
            // Comments, and document and stream boundaries.
            _ => {}
        }
    }

    fn add_leaf(&mut self, kind: NodeKind, span: std::ops::Range<usize>, anchor: usize) {
        let id = self.add(Node { kind, span, flow: false, anchor: (anchor != 0).then_some(anchor) });
        self.attach(id);
    }

    fn open_collection(&mut self, kind: NodeKind, start_offset: usize, style: StructureStyle, anchor: usize) {
        let flow = style == StructureStyle::Flow;
        let id =
            self.add(Node { kind, span: start_offset..start_offset, flow, anchor: (anchor != 0).then_some(anchor) });
        self.open.push((id, Vec::new()));
    }

    fn close_collection(&mut self, end_offset: usize) {
        let Some((id, children)) = self.open.pop() else { return };
        let last = children.last().map(|last| self.nodes[last.0].span.end);
        let node = &mut self.nodes[id.0];
        // The parser reports the end of a block at the next token, so use the end of the last child instead.
        node.span.end = if node.flow { end_offset } else { last.unwrap_or(node.span.start) };
        match &mut node.kind {
            NodeKind::List(items) => *items = children,
            NodeKind::Map(entries) => {
                *entries = children.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect();
            }
            NodeKind::Scalar(_) | NodeKind::Alias(_) => {}
        }
        self.attach(id);
    }

    fn add(&mut self, node: Node) -> NodeId {
        let id = NodeId(self.nodes.len());
        if let Some(anchor) = node.anchor {
            self.anchors.insert(anchor, id);
        }
        self.nodes.push(node);
        id
    }

    fn attach(&mut self, id: NodeId) {
        match self.open.last_mut() {
            Some((_, children)) => children.push(id),
            None => self.root = self.root.or(Some(id)),
        }
    }
}
