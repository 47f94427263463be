//! Lists the paths of all JSON members or XML elements in a body, without their values.
//!
//! - A JSON path is a pointer (RFC 6901) with `*` for every index, as in `/items/*/id`.
//! - An XML path has a namespace in braces wherever it differs from the parent's, as in
//!   `/{urn:soap}Envelope/Body/{urn:bank}Receipt`. Prefixes therefore do not matter.

use std::{collections::BTreeSet, fmt};

use quick_xml::{NsReader, events::Event, name::ResolveResult};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::idempotency::message::{
    ExtractError, FieldSource, Message,
    xml::{self, XmlPath},
};

// A path repeats the names of its ancestors, so the size of the body does not bound the memory and
// time for a listing. These two limits do.
const MAX_PATHS: usize = 4096;
const MAX_PATH_BYTES: usize = 1024;

const UTF_8_BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// The distinct paths in a body. The default is an empty and incomplete listing.
#[derive(Debug, Default)]
pub(super) struct Paths {
    found: BTreeSet<String>,
    /// Whether the body certainly has no other path.
    is_complete: bool,
}

/// The listing stopped before the end of the body.
#[derive(Debug, thiserror::Error)]
#[error("the paths cannot all be listed")]
struct Incomplete;

impl Paths {
    /// Lists the paths in the body of `message`. A body that is neither JSON nor XML has none.
    pub(super) fn of(message: &Message<'_>) -> Self {
        let mut paths = Self::default();
        paths.is_complete = paths.add_body(message).is_ok();
        paths
    }

    /// Returns the paths of `self` that `other` lacks, in alphabetical order. Returns none if
    /// `other` is incomplete, because its body may have any of them.
    pub(super) fn missing_from<'a>(&'a self, other: &'a Self) -> Vec<&'a str> {
        if !other.is_complete {
            return Vec::new();
        }

        let missing = self.found.difference(&other.found);
        missing.map(String::as_str).collect()
    }

    fn add_body(&mut self, message: &Message<'_>) -> Result<(), Incomplete> {
        let body = message.body;
        let json = body.strip_prefix(UTF_8_BYTE_ORDER_MARK).unwrap_or(body);
        let is_json = serde_json::from_slice::<IgnoredAny>(json).is_ok();
        if is_json {
            return self.add_json(json);
        }

        // This only checks that the body is well-formed XML. The default `XmlPath` selects no
        // element, but extracting it parses the whole document.
        match FieldSource::Xml(XmlPath::default()).extract(message) {
            Ok(_) => {}
            Err(ExtractError::Malformed | ExtractError::OtherFormat) => return Ok(()),
            // The body may be XML, but cannot be read, for example because of its encoding.
            Err(_) => return Err(Incomplete),
        }

        match message.read_body(|body| Ok(Some(self.add_xml(&xml::decode(body)?)))) {
            Ok(Some(listing)) => listing,
            // The body is empty, so `read_body` did not call the closure.
            Ok(None) => Ok(()),
            Err(_) => Err(Incomplete),
        }
    }

    fn add_json(&mut self, json: &[u8]) -> Result<(), Incomplete> {
        let root = JsonValue {
            paths: self,
            path: "",
        };

        // serde_json limits the recursion to 128 levels.
        root.deserialize(&mut serde_json::Deserializer::from_slice(json))
            .map_err(|_| Incomplete)
    }

    /// Adds the path of each element in `document`, which must be well-formed.
    fn add_xml(&mut self, document: &str) -> Result<(), Incomplete> {
        let mut reader = NsReader::from_str(document);
        reader.config_mut().expand_empty_elements = true;
        let mut open_elements = vec![XmlElement::default()];

        loop {
            let (namespace, event) = reader.read_resolved_event().map_err(|_| Incomplete)?;

            if let Event::Start(tag) = &event {
                let parent = open_elements.last().ok_or(Incomplete)?;
                let element = parent.child(namespace, tag.local_name().into_inner());
                self.add(&element.path)?;
                open_elements.push(element);
            } else if let Event::End(_) = event {
                open_elements.pop();
            } else if let Event::Eof = event {
                return Ok(());
            }
        }
    }

    fn add(&mut self, path: &str) -> Result<(), Incomplete> {
        if self.found.contains(path) {
            return Ok(());
        }
        if path.len() > MAX_PATH_BYTES || self.found.len() == MAX_PATHS {
            return Err(Incomplete);
        }

        self.found.insert(path.to_owned());
        Ok(())
    }
}

/// An open XML element. The default is the parent of the root.
#[derive(Default)]
struct XmlElement {
    path: String,
    namespace: String,
}

impl XmlElement {
    fn child(&self, namespace: ResolveResult<'_>, local_name: &str) -> Self {
        let namespace = match namespace {
            ResolveResult::Bound(namespace) => namespace.0.to_owned(),
            ResolveResult::Unbound => String::new(),
            // There is no URI to show, so a description takes its place in the path.
            ResolveResult::Unknown(prefix) => format!("undeclared prefix {prefix}"),
        };

        let path = if namespace == self.namespace {
            format!("{}/{local_name}", self.path)
        } else {
            format!("{}/{{{namespace}}}{local_name}", self.path)
        };
        Self { path, namespace }
    }
}

/// A serde visitor that adds the paths of all members inside the JSON value at `path`.
struct JsonValue<'a> {
    paths: &'a mut Paths,
    path: &'a str,
}

impl<'de> DeserializeSeed<'de> for JsonValue<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonValue<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        while let Some(name) = members.next_key::<String>()? {
            // A JSON Pointer escapes these two characters (RFC 6901 §3).
            let segment = name.replace('~', "~0").replace('/', "~1");
            let path = format!("{}/{segment}", self.path);
            self.paths.add(&path).map_err(A::Error::custom)?;

            members.next_value_seed(JsonValue {
                paths: self.paths,
                path: &path,
            })?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let path = format!("{}/*", self.path);

        loop {
            let element = JsonValue {
                paths: self.paths,
                path: &path,
            };
            if elements.next_element_seed(element)?.is_none() {
                return Ok(());
            }
        }
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;

    fn paths(body: &str) -> Paths {
        Paths::of(&Message {
            headers: &HeaderMap::new(),
            query: "",
            body: body.as_bytes(),
        })
    }

    #[test]
    fn members_and_elements_are_listed_once() {
        for (body, expected) in [
            ("", ""),
            ("hello", ""),
            (r#"{"a": 1"#, ""),
            ("<a><b></a>", ""),
            (r#"[null, true, -1, 1, 1.5, "x", {"a": 1}]"#, "/*/a"),
            (
                r#"{"a": [{"b": 1}, {"b": 2, "c": {}}]}"#,
                "/a /a/*/b /a/*/c",
            ),
            ("\u{feff}{\"a/~\": 1}", "/a~1~0"),
            ("<a id='1'>x<b/><b><c/></b><d/></a>", "/a /a/b /a/b/c /a/d"),
            ("<a xmlns='u'><p:b xmlns:p='u'/></a>", "/{u}a /{u}a/b"),
            ("<p:a xmlns:p='u'><b/></p:a>", "/{u}a /{u}a/{}b"),
            ("<p:a/>", "/{undeclared prefix p}a"),
        ] {
            let paths = paths(body);

            assert!(paths.is_complete, "{body}");
            assert_eq!(Vec::from_iter(paths.found).join(" "), expected);
        }
    }

    #[test]
    fn listing_stops_at_its_limits() {
        // The body has `count` distinct paths. Its last element repeats one, which must not count.
        let with_elements = |count: usize| {
            let children: String = (1..count).map(|index| format!("<e{index}/>")).collect();
            format!("<a>{children}<e1/></a>")
        };
        // The leading slash is one byte of the path.
        let with_path_bytes = |length: usize| format!(r#"{{"{}": 1}}"#, "n".repeat(length - 1));

        assert!(paths(&with_elements(MAX_PATHS)).is_complete);
        assert!(paths(&with_path_bytes(MAX_PATH_BYTES)).is_complete);

        for body in [
            with_elements(MAX_PATHS + 1),
            with_path_bytes(MAX_PATH_BYTES + 1),
            "[".repeat(100_000) + &"]".repeat(100_000),
            "<a>".repeat(10_000) + &"</a>".repeat(10_000),
            "<?xml version='1.0' encoding='EBCDIC'?><a/>".to_owned(),
        ] {
            let paths = paths(&body);

            assert!(!paths.is_complete, "{body:.40}");
            assert!(paths.found.len() <= MAX_PATHS);
        }
    }

    #[test]
    fn only_a_complete_listing_can_lack_a_path() {
        let complete = paths(r#"{"a": 1}"#);
        // The listing stops at the number that is out of range.
        let incomplete = paths(r#"{"b": 1, "c": 1e999, "a": 1}"#);

        assert_eq!(incomplete.missing_from(&complete), ["/b", "/c"]);
        assert!(complete.missing_from(&incomplete).is_empty());
    }
}
