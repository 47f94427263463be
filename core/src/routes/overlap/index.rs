//! Narrows down the routes to compare, so that the analysis of a large table is not quadratic.
//!
//! A matcher requires texts in some [places](Place) of a request. The index is a trie of these
//! requirements, and a search follows only those that fit the requirements of its own matcher.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{Hash, Hasher},
};

use crate::{
    idempotency::{FieldSource, policy::condition::Test},
    routes::{Matcher, Route, template::FoldedSegment},
};

const ROOT: NodeId = 0;

/// A position in [`Index::nodes`].
type NodeId = usize;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Place<'m> {
    /// A segment of the path without a parameter, counted from the left.
    Segment(usize),
    /// The text before the parameter in a segment.
    Prefix(usize),
    /// The text after the parameter in a segment.
    Suffix(usize),
    /// A label of the host, counted from the right.
    Label(usize),
    /// The value in `FIELD=VALUE`.
    Value(Field<'m>),
    /// The pattern in `FIELD~=PATTERN`.
    Pattern(Field<'m>),
    /// The field in `FIELD` or `!FIELD`. The text is empty.
    Presence(Field<'m>),
}

/// A field that equals its other spellings, as `xml:/a/b` does `xml:/a/b[1]`.
#[derive(Clone, Copy, Eq)]
struct Field<'m>(&'m FieldSource);

impl PartialEq for Field<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.0.is_same_field(other.0)
    }
}

impl Hash for Field<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name().replace("[1]", "").hash(state);
    }
}

struct Requirement<'m> {
    place: Place<'m>,
    text: &'m str,
}

/// The texts that a search follows in one place.
#[derive(Clone, Copy)]
enum Texts<'m> {
    All,
    Exactly(&'m str),
    PrefixesOf(&'m str),
    SuffixesOf(&'m str),
    StartingWith(&'m str),
    EndingWith(&'m str),
}

struct Lookup<'m> {
    place: Place<'m>,
    texts: Texts<'m>,
}

impl Matcher {
    fn requirements(&self) -> Vec<Requirement<'_>> {
        let mut requirements = Vec::new();
        let mut require = |place, text| requirements.push(Requirement { place, text });

        for (position, segment) in self.path.expanded().folded_segments().enumerate() {
            match segment {
                FoldedSegment::Literal(text) => require(Place::Segment(position), text),
                FoldedSegment::Parameter { prefix, suffix } => {
                    if !prefix.is_empty() {
                        require(Place::Prefix(position), prefix);
                    }
                    if !suffix.is_empty() {
                        require(Place::Suffix(position), suffix);
                    }
                }
            }
        }

        let labels = self.expanded_host().map(|host| host.labels_from_right());
        for (position, text) in labels.into_iter().flatten().enumerate() {
            require(Place::Label(position), text);
        }

        for condition in self.expanded_when() {
            let field = Field(&condition.field);
            match &condition.test {
                Test::Equals(value) => require(Place::Value(field), value),
                Test::Matches(pattern) => require(Place::Pattern(field), pattern.as_str()),
                Test::Present | Test::Absent => require(Place::Presence(field), ""),
                // Validation refuses these in `when`.
                Test::Differs(_) | Test::Mismatches(_) => {}
            }
        }
        requirements
    }

    /// Returns lookups for at least the requirements that each request of this matcher meets.
    fn implied(&self) -> Vec<Lookup<'_>> {
        let mut lookups = Vec::new();
        let mut follow = |place, texts| lookups.push(Lookup { place, texts });

        for Requirement { place, text } in self.requirements() {
            match place {
                Place::Segment(position) => {
                    follow(place, Texts::Exactly(text));
                    follow(Place::Prefix(position), Texts::PrefixesOf(text));
                    follow(Place::Suffix(position), Texts::SuffixesOf(text));
                }
                Place::Prefix(_) => follow(place, Texts::PrefixesOf(text)),
                Place::Suffix(_) => follow(place, Texts::SuffixesOf(text)),
                Place::Label(_) | Place::Presence(_) => follow(place, Texts::Exactly(text)),
                Place::Value(field) => {
                    follow(place, Texts::Exactly(text));
                    follow(Place::Pattern(field), Texts::All);
                    follow(Place::Presence(field), Texts::All);
                }
                Place::Pattern(field) => {
                    follow(place, Texts::Exactly(text));
                    follow(Place::Presence(field), Texts::All);
                }
            }
        }
        lookups
    }

    /// Returns lookups for at least the requirements that some request of this matcher meets. In a
    /// place without a lookup, it can meet any.
    fn compatible(&self) -> Vec<Lookup<'_>> {
        let mut lookups = self.implied();
        let mut follow = |place, texts| lookups.push(Lookup { place, texts });

        for Requirement { place, text } in self.requirements() {
            match place {
                Place::Prefix(_) => follow(place, Texts::StartingWith(text)),
                Place::Suffix(_) => follow(place, Texts::EndingWith(text)),
                Place::Pattern(_) => follow(place, Texts::All),
                Place::Segment(_) | Place::Label(_) | Place::Value(_) | Place::Presence(_) => {}
            }
        }

        // A literal segment must have both the prefix and the suffix, so one lookup is enough.
        for (position, segment) in self.path.expanded().folded_segments().enumerate() {
            if let FoldedSegment::Parameter { prefix, suffix } = segment {
                let by_longer = if prefix.len() >= suffix.len() {
                    Texts::StartingWith(prefix)
                } else {
                    Texts::EndingWith(suffix)
                };
                follow(Place::Segment(position), by_longer);
            }
        }
        lookups
    }
}

/// The children of a node in one place.
#[derive(Default)]
struct Children<'t> {
    by_text: BTreeMap<&'t str, NodeId>,
    by_reversed_text: BTreeMap<String, NodeId>,
}

fn reversed(text: &str) -> String {
    text.chars().rev().collect()
}

impl<'t> Children<'t> {
    /// Returns the child for `text`, which is `next_free` if there was none.
    fn find_or_add(&mut self, text: &'t str, next_free: NodeId) -> NodeId {
        *self.by_text.entry(text).or_insert_with(|| {
            self.by_reversed_text.insert(reversed(text), next_free);
            next_free
        })
    }

    fn collect(&self, texts: Texts<'_>, found: &mut Vec<NodeId>) {
        let get = |text: &str| self.by_text.get(text).copied();

        match texts {
            Texts::All => found.extend(self.by_text.values()),
            Texts::Exactly(text) => found.extend(get(text)),
            Texts::PrefixesOf(text) => {
                found.extend((1..=text.len()).filter_map(|end| get(text.get(..end)?)));
            }
            Texts::SuffixesOf(text) => {
                found.extend((0..text.len()).filter_map(|start| get(text.get(start..)?)));
            }
            Texts::StartingWith(prefix) => {
                let later = self.by_text.range::<&str, _>(prefix..);
                let matching = later.take_while(|(text, _)| text.starts_with(prefix));
                found.extend(matching.map(|(_, child)| child));
            }
            Texts::EndingWith(suffix) => {
                let start = reversed(suffix);
                let later = self.by_reversed_text.range::<String, _>(&start..);
                let matching = later.take_while(|(text, _)| text.starts_with(&start));
                found.extend(matching.map(|(_, child)| child));
            }
        }
    }
}

#[derive(Default)]
struct Node<'t> {
    /// The routes whose requirements are exactly those on the way to this node.
    routes: Vec<&'t Route>,
    children: HashMap<Place<'t>, Children<'t>>,
}

pub(super) struct Index<'t> {
    nodes: Vec<Node<'t>>,
}

impl<'t> Index<'t> {
    pub(super) fn new(routes: impl IntoIterator<Item = &'t Route>) -> Self {
        let mut nodes = vec![Node::default()];

        for route in routes {
            let mut current = ROOT;
            for Requirement { place, text } in route.matcher.requirements() {
                let next_free = nodes.len();
                let children = nodes[current].children.entry(place).or_default();
                current = children.find_or_add(text, next_free);
                if current == next_free {
                    nodes.push(Node::default());
                }
            }
            nodes[current].routes.push(route);
        }

        Self { nodes }
    }

    /// Returns at least the routes that overlap `matcher`, in file order.
    pub(super) fn may_overlap(&self, matcher: &Matcher) -> Vec<&'t Route> {
        let lookups = matcher.compatible();

        self.search(|node, next| {
            for (place, children) in &node.children {
                let mut in_place = lookups
                    .iter()
                    .filter(|ours| ours.place == *place)
                    .peekable();
                if in_place.peek().is_none() {
                    children.collect(Texts::All, next);
                }
                for lookup in in_place {
                    children.collect(lookup.texts, next);
                }
            }
        })
    }

    /// Returns at least the routes that [cover](Matcher::covers) `both`, in file order.
    pub(super) fn may_cover(&self, both: [&Matcher; 2]) -> Vec<&'t Route> {
        let lookups: Vec<_> = both.into_iter().flat_map(Matcher::implied).collect();

        self.search(|node, next| {
            for lookup in &lookups {
                if let Some(children) = node.children.get(&lookup.place) {
                    children.collect(lookup.texts, next);
                }
            }
        })
    }

    /// Returns the routes of the nodes that are reached if `follow` lists the next ones for each.
    fn search(&self, follow: impl Fn(&Node<'t>, &mut Vec<NodeId>)) -> Vec<&'t Route> {
        let mut found: Vec<&Route> = Vec::new();

        let mut level = vec![ROOT];
        while !level.is_empty() {
            let mut next = Vec::new();
            for node in level.into_iter().map(|id| &self.nodes[id]) {
                found.extend(&node.routes);
                follow(node, &mut next);
            }

            // Several lookups can lead to one child.
            next.sort_unstable();
            next.dedup();
            level = next;
        }

        found.sort_by_key(|route| route.index);
        found
    }
}
