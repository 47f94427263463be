//! Selects the nodes of several paths in one pass over a document. A *node* is an element or an
//! attribute, with its position and its text.
//!
//! The paths are merged into a tree of [`Step`]s, which is followed while the document is parsed.
//! The work for each element therefore does not depend on the number of paths. For example, `/a/b`
//! and `/a/c/@id` share the step `a`. Its children are `b` and `c`, and `c` has the wanted
//! attribute `id`.

use std::{borrow::Cow, collections::HashMap, ops::Range};

use quick_xml::{
    XmlVersion,
    escape::unescape,
    events::{BytesStart, Event},
};

use super::{Node, WHITESPACE, XmlPath, events::for_each_event};
use crate::idempotency::message::{
    ExtractError::{self, Ambiguous, DependsOnDtd, Malformed, NotText, TooLarge},
    MAX_VALUE_BYTES,
};

/// What one path selects in a document.
#[derive(Default)]
pub(in crate::idempotency::message) struct Selection {
    /// The node, or `None` if the document does not have it.
    pub(in crate::idempotency::message) node: Option<Node>,
    /// Whether the path names an attribute that the document's DTD could add to an element.
    pub(in crate::idempotency::message) may_have_default: bool,
}

/// Returns what each of `paths` selects in `document`, which is a result of
/// [`decode`](super::decode). A result does not depend on the other paths. It is an error if a step
/// before the last is repeated.
///
/// # Errors
/// Fails if the document is malformed or exceeds a limit.
pub(in crate::idempotency::message) fn select_all(
    document: &str,
    paths: &[&XmlPath],
) -> Result<Vec<Result<Selection, ExtractError>>, ExtractError> {
    let mut search = Search::new(document, paths);
    for_each_event(document, |event, range| search.visit(event, range))?;

    Ok(paths.iter().map(|path| search.selection(path)).collect())
}

/// An index in [`Search::steps`].
type StepId = usize;

/// The step that stands for the document itself. Its children are the first steps of the paths.
const DOCUMENT: StepId = 0;

/// An element that some path leads to or through.
#[derive(Default)]
struct Step<'p> {
    parent: StepId,
    /// The next steps, by local name.
    children: HashMap<&'p str, StepId>,
    /// The attributes that some path selects, by local name.
    attributes: HashMap<&'p str, FoundAttribute>,
    /// The element, once it has been found. Its text is not trimmed.
    element: Option<Node>,
    /// Whether the parent has several elements with this name.
    is_repeated: bool,
}

/// What an element has under one local attribute name.
#[derive(Default)]
struct FoundAttribute {
    node: Option<Node>,
    /// Whether the name occurs without a prefix. If it does, a default in the DTD cannot add it.
    is_unprefixed: bool,
}

/// The state of one pass over a document.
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

impl<'d, 'p> Search<'d, 'p> {
    /// Merges `paths` into a tree of steps.
    fn new(document: &'d str, paths: &[&'p XmlPath]) -> Self {
        let mut steps = vec![Step::default()];
        for &path in paths {
            let mut parent = DOCUMENT;
            for name in &path.elements {
                let unused_id = steps.len();
                let child = *steps[parent].children.entry(name).or_insert(unused_id);
                if child == unused_id {
                    steps.push(Step {
                        parent,
                        ..Step::default()
                    });
                }
                parent = child;
            }
            if let Some(name) = &path.attribute {
                steps[parent].attributes.entry(name).or_default();
            }
        }

        Self {
            document,
            steps,
            current: DOCUMENT,
            skipped_depth: 0,
            has_doctype: false,
        }
    }

    /// Handles the next `event`, which is at `range` in the document.
    fn visit(&mut self, event: &Event<'_>, range: Range<usize>) -> Result<(), ExtractError> {
        match event {
            Event::Start(_) if self.skipped_depth > 0 => self.skipped_depth += 1,
            Event::End(_) if self.skipped_depth > 0 => self.skipped_depth -= 1,
            _ if self.skipped_depth > 0 => {}

            Event::Start(tag) => self.enter(tag, range)?,
            Event::End(_) => self.leave(range.end),
            Event::Text(_) | Event::CData(_) if range.len() > MAX_VALUE_BYTES => {
                self.append(Err(TooLarge));
            }
            Event::Text(text) => self.append(Ok(text.xml10_content())),
            Event::CData(text) => self.append(Ok(text.xml10_content())),
            Event::GeneralRef(_) => {
                let reference = &self.document[range];
                let text = unescape(reference).map_err(|_| Malformed);
                self.append(text);
            }
            Event::DocType(_) => self.has_doctype = true,
            Event::Comment(_) | Event::PI(_) | Event::Decl(_) | Event::Empty(_) | Event::Eof => {}
        }
        Ok(())
    }

    /// Handles the start of a child of the current element.
    fn enter(&mut self, tag: &BytesStart<'_>, range: Range<usize>) -> Result<(), ExtractError> {
        // An element with children has no text value. This records `NotText` as the value of the
        // current element, which is the parent of `tag`. The search continues.
        self.append(Err(NotText));

        let name = tag.local_name().into_inner();
        let Some(&child) = self.steps[self.current].children.get(name) else {
            self.skipped_depth = 1;
            return Ok(());
        };

        let step = &mut self.steps[child];
        if step.element.is_some() {
            step.is_repeated = true;
            self.skipped_depth = 1;
            return Ok(());
        }

        let value = Ok(String::new());
        step.element = Some(Node { range, value });
        self.current = child;
        self.read_attributes(tag)
    }

    /// Records the wanted attributes of the current element. `tag` borrows from the document.
    fn read_attributes(&mut self, tag: &BytesStart<'_>) -> Result<(), ExtractError> {
        let wanted = &mut self.steps[self.current].attributes;
        if wanted.is_empty() {
            return Ok(());
        }

        // The parser reports no positions of attributes, but returns slices of the document.
        let offset = |part: &str| part.as_ptr().addr() - self.document.as_ptr().addr();

        // `for_each_event` has refused any tag with a malformed attribute, so `flatten` drops none.
        for attribute in tag.attributes().flatten() {
            let key = attribute.key;

            // `xmlns:k` declares a prefix, and is not an attribute with the local name `k`.
            if key.as_namespace_binding().is_some() {
                continue;
            }
            let Some(found) = wanted.get_mut(key.local_name().into_inner()) else {
                continue;
            };

            found.is_unprefixed |= key.prefix().is_none();
            if let Some(earlier) = &mut found.node {
                earlier.value = Err(Ambiguous);
                continue;
            }

            // The range includes the space before the name, and the closing quote.
            let start = offset(key.0) - 1;
            let end = offset(&attribute.value) + attribute.value.len() + 1;
            let text = attribute
                .normalized_value(XmlVersion::Implicit1_0)
                .map_err(|_| Malformed)?;

            // A DTD can give an attribute a type whose spaces are collapsed (XML 1.0 §3.3.3).
            let may_be_collapsed = self.has_doctype && text.trim_matches(WHITESPACE).contains("  ");
            let value = if may_be_collapsed {
                Err(DependsOnDtd)
            } else {
                Ok(text.into_owned())
            };
            found.node = Some(Node {
                range: start..end,
                value,
            });
        }
        Ok(())
    }

    /// Handles the end of the current element, whose last byte precedes the offset `end`.
    fn leave(&mut self, end: usize) {
        let step = &mut self.steps[self.current];
        if let Some(element) = &mut step.element {
            element.range.end = end;
        }
        self.current = step.parent;
    }

    /// Adds `text` to the value of the current element. The first error is kept.
    fn append(&mut self, text: Result<Cow<'_, str>, ExtractError>) {
        let Some(element) = &mut self.steps[self.current].element else {
            return;
        };
        let Ok(value) = &mut element.value else {
            return;
        };

        match text {
            Ok(text) if value.len() + text.len() <= MAX_VALUE_BYTES => value.push_str(&text),
            Ok(_) => element.value = Err(TooLarge),
            Err(error) => element.value = Err(error),
        }
    }

    /// Returns what `path` selects, once the whole document has been visited.
    fn selection(&self, path: &XmlPath) -> Result<Selection, ExtractError> {
        let mut step = &self.steps[DOCUMENT];

        // A repeated step before the last fails the whole path. If only the selected element is
        // repeated, it is certainly present, and only its value is ambiguous.
        for name in &path.elements {
            if step.is_repeated {
                return Err(Ambiguous);
            }
            let child = step.children[name.as_str()];
            step = &self.steps[child];
        }
        let Some(element) = &step.element else {
            return Ok(Selection::default());
        };

        let Some(attribute_name) = &path.attribute else {
            let mut node = trimmed(element);
            if step.is_repeated {
                node.value = Err(Ambiguous);
            }
            return Ok(Selection {
                node: Some(node),
                may_have_default: false,
            });
        };

        if step.is_repeated {
            return Err(Ambiguous);
        }
        let found = &step.attributes[attribute_name.as_str()];
        Ok(Selection {
            node: found.node.as_ref().map(trimmed),
            may_have_default: self.has_doctype && !found.is_unprefixed,
        })
    }
}

/// Returns a copy of `node` without the whitespace around its value.
fn trimmed(node: &Node) -> Node {
    let value = match &node.value {
        Ok(text) => Ok(text.trim_matches(WHITESPACE).to_owned()),
        Err(error) => Err(*error),
    };
    Node {
        range: node.range.clone(),
        value,
    }
}
