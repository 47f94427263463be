//! Selects the nodes of several paths in one pass over a document.
//!
//! 1. [`Search::add_path`] merges the paths into a tree of [`Step`]s. For example, `/a/b` and
//!    `/a/c/@id` share the step `a`. Its children are `b` and `c`, and `c` wants the attribute
//!    `id`. The work for each element therefore hardly depends on the number of paths.
//! 2. [`Search::visit`] follows that tree while the document is parsed. Each step keeps the
//!    element at its position, which is the first unless a path gives another. Any other element is
//!    skipped, with all of its content.
//! 3. [`Search::selection`] reads the result of each path from the tree.
//!
//! A document with a `DOCTYPE` may have an external DTD, which is not loaded. A parser that does
//! load it can see other attributes, because a DTD can supply a default for a missing attribute,
//! and can collapse the spaces in a value (XML 1.0 §3.3.2 and §3.3.3).

use std::{collections::BTreeMap, ops::Range};

use quick_xml::{
    XmlVersion,
    escape::unescape,
    events::{BytesStart, Event, attributes::Attribute},
    name::PrefixDeclaration,
};

use super::{Element, FIRST, Node, WHITESPACE, XmlPath, events::for_each_event};
use crate::idempotency::message::{
    ExtractError::{self, Ambiguous, DependsOnDtd, Malformed, NotText, TooLarge},
    MAX_VALUE_BYTES,
};

/// What one path selects in a document.
#[derive(Default)]
pub(in crate::idempotency::message) struct Selection {
    pub(in crate::idempotency::message) node: Option<Node>,
    /// Whether the path names an attribute that the document's DTD could add to an element.
    pub(in crate::idempotency::message) dtd_may_add_it: bool,
}

/// An index in [`Search::steps`].
type StepId = usize;

/// The step that stands for the document itself. Its children are the first steps of the paths.
const DOCUMENT: StepId = 0;

/// What an element has under one local attribute name.
#[derive(Default)]
struct FoundAttribute {
    node: Option<Node>,
    /// Whether the name occurs without a prefix. An element that has only `a:id` can still get a
    /// default for `id` from the DTD, but one that has `id` cannot.
    is_unprefixed: bool,
}

/// An element that some path leads to or through.
#[derive(Default)]
struct Step<'p> {
    parent: StepId,
    /// The step for the first child of each local name.
    children: BTreeMap<&'p str, StepId>,
    /// The attributes that some path selects, by local name. Each starts as an empty entry, which
    /// is filled in when the element is found.
    attributes: BTreeMap<&'p str, FoundAttribute>,
    /// The element, once it has been found. Its text is not trimmed.
    element: Option<Node>,
    /// Whether the parent has several elements with this name.
    is_repeated: bool,
    /// `Some` in the step for the first element of a name, if a path gives that name a position.
    siblings: Option<Box<Siblings>>,
}

/// The children of one element that have the same local name.
#[derive(Default)]
struct Siblings {
    by_position: BTreeMap<usize, StepId>,
    count: usize,
    /// The namespace of the first.
    namespace: Option<Namespace>,
    /// Whether they may be in several namespaces. An application may then count only some of them.
    is_mixed: bool,
}

impl Siblings {
    /// Counts the element that starts with `tag`, and returns the step for its position.
    fn add(&mut self, tag: &BytesStart<'_>) -> Option<StepId> {
        let namespace = Namespace::of(tag);
        match &self.namespace {
            Some(first) => self.is_mixed |= *first != namespace,
            None => self.namespace = Some(namespace),
        }

        self.count += 1;
        self.by_position.get(&self.count).copied()
    }
}

/// What a start tag says about its namespace. Siblings for which it is equal have the same one.
#[derive(PartialEq, Eq)]
enum Namespace {
    /// The tag declares this URI.
    Declared(String),
    /// The namespace is the one that this prefix, which may be empty, has in the parent.
    Inherited(String),
}

impl Namespace {
    fn of(tag: &BytesStart<'_>) -> Self {
        let prefix = tag.name().prefix().map_or("", |prefix| prefix.into_inner());

        let declares_prefix = |attribute: &Attribute<'_>| match attribute.key.as_namespace_binding()
        {
            Some(PrefixDeclaration::Default) => prefix.is_empty(),
            Some(PrefixDeclaration::Named(declared)) => declared == prefix,
            None => false,
        };
        match tag.attributes().flatten().find(declares_prefix) {
            Some(declaration) => Self::Declared(declaration.value.into_owned()),
            None => Self::Inherited(prefix.to_owned()),
        }
    }
}

struct Search<'d, 'p> {
    document: &'d str,
    steps: Vec<Step<'p>>,
    /// The innermost open element that is on some path.
    current: StepId,
    /// The number of open elements inside `current` that are being skipped, because they are on no
    /// path or repeat an earlier element. While this is not zero, events are only counted.
    skipped_depth: usize,
    has_doctype: bool,
}

/// Returns what each of `paths` selects in `document`, which comes from
/// [`decode`](super::decode). The result for one path does not depend on the others.
///
/// # Errors
/// There are three levels of error:
///
/// - The whole call fails if the document is malformed or exceeds a limit.
/// - One path fails if it is not known whether its node exists. That is so if an element that would
///   contain the node is repeated, such as `a` for `/r/a/b`.
/// - [`Node::value`] is an error if the node exists but has no single text value.
pub(in crate::idempotency::message) fn select_all(
    document: &str,
    paths: &[&XmlPath],
) -> Result<Vec<Result<Selection, ExtractError>>, ExtractError> {
    let mut search = Search::new(document);
    for path in paths {
        search.add_path(path);
    }

    for_each_event(document, |event, range| search.visit(event, range))?;

    Ok(paths.iter().map(|path| search.selection(path)).collect())
}

impl<'d, 'p> Search<'d, 'p> {
    fn new(document: &'d str) -> Self {
        Self {
            document,
            steps: vec![Step::default()],
            current: DOCUMENT,
            skipped_depth: 0,
            has_doctype: false,
        }
    }

    fn add_path(&mut self, path: &'p XmlPath) {
        let mut step = DOCUMENT;
        for element in &path.elements {
            step = self.find_or_add_child(step, element);
        }

        if let Some(name) = &path.attribute {
            self.steps[step].attributes.entry(name).or_default();
        }
    }

    fn find_or_add_child(&mut self, parent: StepId, element: &'p Element) -> StepId {
        let new_id = self.steps.len();
        let children = &mut self.steps[parent].children;
        let first = *children.entry(&element.name).or_insert(new_id);
        self.add_if_new(first, parent);

        let Some(position) = element.position else {
            return first;
        };

        let new_id = if position == FIRST {
            first
        } else {
            self.steps.len()
        };
        let siblings = self.steps[first].siblings.get_or_insert_default();
        let step = *siblings.by_position.entry(position).or_insert(new_id);
        self.add_if_new(step, parent);
        step
    }

    fn add_if_new(&mut self, step: StepId, parent: StepId) {
        if step == self.steps.len() {
            self.steps.push(Step {
                parent,
                ..Step::default()
            });
        }
    }

    fn visit(&mut self, event: &Event<'_>, range: Range<usize>) -> Result<(), ExtractError> {
        if self.skipped_depth > 0 {
            self.skip(event);
            return Ok(());
        }

        match event {
            Event::Start(tag) => self.enter(tag, range)?,
            Event::End(_) => self.leave(range),
            Event::Text(_) | Event::CData(_) if range.len() > MAX_VALUE_BYTES => {
                self.invalidate_text(TooLarge);
            }
            Event::Text(text) => self.append_text(&text.xml10_content()),
            Event::CData(text) => self.append_text(&text.xml10_content()),
            Event::GeneralRef(_) => match unescape(&self.document[range]) {
                Ok(text) => self.append_text(&text),
                Err(_) => self.invalidate_text(Malformed),
            },
            Event::DocType(_) => self.has_doctype = true,
            // `Empty` never occurs, because `for_each_event` reports `<a/>` as a start and an end.
            Event::Comment(_) | Event::PI(_) | Event::Decl(_) | Event::Empty(_) | Event::Eof => {}
        }
        Ok(())
    }

    fn skip(&mut self, event: &Event<'_>) {
        if let Event::Start(_) = event {
            self.skipped_depth += 1;
        } else if let Event::End(_) = event {
            self.skipped_depth -= 1;
        }
    }

    fn enter(&mut self, tag: &BytesStart<'_>, range: Range<usize>) -> Result<(), ExtractError> {
        // `current` is still the parent here. Now that it has a child, it has no text value.
        self.invalidate_text(NotText);

        let name = tag.local_name().into_inner();
        let first = self.steps[self.current].children.get(name).copied();
        let child = first.and_then(|first| self.count_sibling(first, tag));
        let Some(child) = child else {
            self.skipped_depth = 1;
            return Ok(());
        };

        // The text is appended as it is parsed, and `leave` extends the ranges.
        self.steps[child].element = Some(Node {
            value_range: range.end..range.end,
            range,
            value: Ok(String::new()),
        });
        self.current = child;
        self.read_attributes(tag)
    }

    /// Counts an element with the name of the step `first`, and returns the step that keeps it.
    fn count_sibling(&mut self, first: StepId, tag: &BytesStart<'_>) -> Option<StepId> {
        let step = &mut self.steps[first];
        step.is_repeated = step.element.is_some();

        let at_position = step
            .siblings
            .as_mut()
            .and_then(|siblings| siblings.add(tag));
        if step.is_repeated {
            at_position
        } else {
            Some(first)
        }
    }

    fn read_attributes(&mut self, tag: &BytesStart<'_>) -> Result<(), ExtractError> {
        let wanted = &mut self.steps[self.current].attributes;
        if wanted.is_empty() {
            return Ok(());
        }

        // `for_each_event` has rejected any tag with a malformed attribute, so `flatten` drops
        // none.
        for attribute in tag.attributes().flatten() {
            let key = attribute.key;

            // `xmlns:k` declares a prefix, and is not an attribute with the local name `k`.
            if key.as_namespace_binding().is_some() {
                continue;
            }
            let Some(found) = wanted.get_mut(key.local_name().into_inner()) else {
                continue;
            };

            if key.prefix().is_none() {
                found.is_unprefixed = true;
            }

            // Two attributes can share a local name, as `a:id` and `b:id` do.
            if let Some(earlier) = &mut found.node {
                earlier.value = Err(Ambiguous);
                continue;
            }

            let text = attribute
                .normalized_value(XmlVersion::Implicit1_0)
                .map_err(|_| Malformed)?;
            let value = if self.has_doctype && has_collapsible_spaces(&text) {
                Err(DependsOnDtd)
            } else {
                Ok(text.into_owned())
            };
            let range = attribute_range(self.document, &attribute);
            found.node = Some(Node {
                value_range: range.clone(),
                range,
                value,
            });
        }
        Ok(())
    }

    fn leave(&mut self, end_tag: Range<usize>) {
        let step = &mut self.steps[self.current];
        if let Some(element) = &mut step.element {
            element.range.end = end_tag.end;
            element.value_range.end = end_tag.start;
        }
        self.current = step.parent;
    }

    /// Adds `text` to the value of the current element, unless that is an error already. Text
    /// outside the root element is ignored, because the step `DOCUMENT` has no element.
    fn append_text(&mut self, text: &str) {
        let Some(element) = &mut self.steps[self.current].element else {
            return;
        };
        let Ok(value) = &mut element.value else {
            return;
        };

        if value.len() + text.len() <= MAX_VALUE_BYTES {
            value.push_str(text);
        } else {
            element.value = Err(TooLarge);
        }
    }

    /// Replaces the value of the current element with `error`, unless it is an error already. This
    /// affects only a path that selects the element itself.
    fn invalidate_text(&mut self, error: ExtractError) {
        if let Some(element) = &mut self.steps[self.current].element
            && element.value.is_ok()
        {
            element.value = Err(error);
        }
    }

    /// Returns what `path` selects, once the whole document has been visited.
    ///
    /// If an element that would contain the node is repeated, the path fails, because only its
    /// first occurrence was searched. If the node itself is repeated, it is certainly present, and
    /// only its value is `Ambiguous`. An element with a position never counts as repeated.
    fn selection(&self, path: &XmlPath) -> Result<Selection, ExtractError> {
        let mut step = &self.steps[DOCUMENT];
        let mut is_repeated = false;
        for element in &path.elements {
            // `step` is the parent of `element`. `add_path` has added every step that is looked up.
            if is_repeated {
                return Err(Ambiguous);
            }
            let first = &self.steps[step.children[element.name.as_str()]];

            step = match element.position.zip(first.siblings.as_ref()) {
                Some((_, siblings)) if siblings.is_mixed => return Err(Ambiguous),
                Some((position, siblings)) => &self.steps[siblings.by_position[&position]],
                None => first,
            };
            is_repeated = element.position.is_none() && first.is_repeated;
        }
        let Some(element) = &step.element else {
            return Ok(Selection::default());
        };

        match &path.attribute {
            Some(_) if is_repeated => Err(Ambiguous),
            Some(name) => {
                let found = &step.attributes[name.as_str()];
                Ok(Selection {
                    node: found.node.as_ref().map(trimmed),
                    dtd_may_add_it: self.has_doctype && !found.is_unprefixed,
                })
            }
            None => {
                let mut node = trimmed(element);
                if is_repeated {
                    node.value = Err(Ambiguous);
                }
                Ok(Selection {
                    node: Some(node),
                    dtd_may_add_it: false,
                })
            }
        }
    }
}

/// Returns the position of `attribute`, from the space before its name to its closing quote.
fn attribute_range(document: &str, attribute: &Attribute<'_>) -> Range<usize> {
    // The parser reports no positions of attributes, but returns slices of the document.
    let offset = |part: &str| part.as_ptr().addr() - document.as_ptr().addr();

    let name_start = offset(attribute.key.0);
    let value_end = offset(&attribute.value) + attribute.value.len();
    name_start - 1..value_end + 1
}

fn has_collapsible_spaces(value: &str) -> bool {
    value.trim_matches(WHITESPACE).contains("  ")
}

fn trimmed(node: &Node) -> Node {
    let value = match &node.value {
        Ok(text) => Ok(text.trim_matches(WHITESPACE).to_owned()),
        Err(error) => Err(*error),
    };
    Node {
        range: node.range.clone(),
        value_range: node.value_range.clone(),
        value,
    }
}
