//! Reads the fields that conditions test, with one search of the query and of each body format.
//!
//! A *field* is a place in a request or response, such as `header:x-op` or `json:/op`. A
//! *condition* is an entry of a setting such as `when` or `outcome.release_if`. It tests whether a
//! field is present (`json:/op`), or what value it has (`json:/op=pay`).
//!
//! [`Fields::read`] returns a [`Reading`] for each field, which answers both questions. It sorts
//! the fields into one [`Group`] per format, and searches once for all fields of a group.

use std::collections::{HashMap, HashSet};

use serde_json::value::RawValue;

use super::{
    Body, ExtractError, FieldSource, Message, check_length, form,
    json::{self, Target},
    pointer::scalar,
    xml::{self, Selection, XmlPath},
};

/// What a condition can learn about one field of a message.
///
/// An error means "cannot tell", and may affect only one answer:
///
/// | The message has | `is_present` | `scalar` |
/// |---|---|---|
/// | The value `pay` | `Ok(true)` | `Ok(Some("pay"))` |
/// | No such field | `Ok(false)` | `Ok(None)` |
/// | A JSON `false` | `Ok(false)` | `Ok(Some("false"))` |
/// | A JSON object | `Ok(true)` | `Ok(None)` |
/// | A repeated header or XML element | `Ok(true)` | `Err` |
/// | A malformed body | `Err` | `Err` |
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    /// Whether the message has the field, with any value except a JSON `null`, `false` or `[]`.
    pub(crate) is_present: Result<bool, ExtractError>,
    /// The decoded value, or `None` if the field is absent or is a JSON object or array. A JSON
    /// number or boolean keeps its spelling, so `1.0` differs from `1`.
    pub(crate) scalar: Result<Option<String>, ExtractError>,
    /// Whether the field is absent because its JSON Pointer names a member where the body has an
    /// array, as with `json:/op` and `[{"op": "pay"}]`. Such an array may be a batch of operations.
    pub(crate) is_member_of_array: bool,
}

/// Returns whether `value` is anything but `null`, `false` and `[]`.
fn is_set(value: &RawValue) -> bool {
    match value.get().strip_prefix('[') {
        Some(elements) => elements.trim_ascii_start() != "]",
        None => !matches!(value.get(), "null" | "false"),
    }
}

/// Converts a JSON value for [`Reading::scalar`]. Fails if it is too long to be copied.
fn limited_scalar(value: &RawValue) -> Result<Option<String>, ExtractError> {
    // An object or array is not copied, so it may have any length.
    if value.get().starts_with(['{', '[']) {
        return Ok(None);
    }

    check_length(value.get().as_bytes())?;
    Ok(scalar(value))
}

impl Reading {
    const ABSENT: Self = Self {
        is_present: Ok(false),
        scalar: Ok(None),
        is_member_of_array: false,
    };

    const fn unreadable(error: ExtractError) -> Self {
        Self {
            is_present: Err(error),
            scalar: Err(error),
            is_member_of_array: false,
        }
    }

    /// Returns the reading of a field that is certainly present, even if its value is unreadable.
    fn present(scalar: Result<Option<String>, ExtractError>) -> Self {
        Self {
            is_present: Ok(true),
            scalar,
            is_member_of_array: false,
        }
    }

    /// Converts what a JSON Pointer leads to.
    fn from_json(target: Result<Target<'_>, ExtractError>) -> Self {
        match target {
            Ok(Target::Value(value)) => Self {
                is_present: Ok(is_set(value)),
                scalar: limited_scalar(value),
                is_member_of_array: false,
            },
            Ok(Target::Absent) => Self::ABSENT,
            Ok(Target::MemberOfArray) => Self {
                is_member_of_array: true,
                ..Self::ABSENT
            },
            Err(error) => Self::unreadable(error),
        }
    }

    /// Converts what an XML path selects. `selection.node` is the element or attribute, if found.
    fn from_xml(selection: Result<Selection, ExtractError>) -> Self {
        let selection = match selection {
            Ok(selection) => selection,
            Err(error) => return Self::unreadable(error),
        };

        // Suppose that the path is `/order/@id`, and `<order>` has no attribute named exactly `id`.
        // The document's DTD may define a default for it. oncegate does not load DTDs, but the
        // recipient may, and would then see that value.
        if selection.dtd_may_add_it {
            return match selection.node {
                // Paths ignore namespace prefixes, so an attribute such as `p:id` was found. The
                // field is present, but a default `id` would give it a second value.
                Some(_) => Self::present(Err(ExtractError::DependsOnDtd)),
                // The field is present only if the DTD has a default.
                None => Self::unreadable(ExtractError::DependsOnDtd),
            };
        }

        match selection.node {
            Some(node) => Self::present(node.value.map(Some)),
            None => Self::ABSENT,
        }
    }

    /// Converts the value of a query parameter, a form field or the whole body.
    fn from_text(value: Result<Option<String>, ExtractError>) -> Self {
        match value {
            Ok(Some(_)) => Self::present(value),
            Ok(None) => Self::ABSENT,
            // The field was found, but its value is binary or too long, as that of an uploaded file
            // may be.
            Err(ExtractError::NotText | ExtractError::TooLarge) => Self::present(value),
            Err(error) => Self::unreadable(error),
        }
    }

    /// Replaces the answers "not present" and "no value" with `error`, for a body in which the
    /// field may have been missed.
    fn doubt_absence(&mut self, error: ExtractError) {
        if self.is_present == Ok(false) {
            self.is_present = Err(error);
        }
        if self.scalar == Ok(None) {
            self.scalar = Err(error);
        }
    }
}

/// The fields of one format, with their locations in the same order. A location (`L`) is what that
/// format's search takes: a name, the segments of a JSON Pointer, or an XML path.
struct Group<'f, L> {
    fields: Vec<&'f FieldSource>,
    locations: Vec<L>,
}

impl<'f, L> Group<'f, L> {
    fn new() -> Self {
        Self {
            fields: Vec::new(),
            locations: Vec::new(),
        }
    }

    fn add(&mut self, field: &'f FieldSource, location: L) {
        self.fields.push(field);
        self.locations.push(location);
    }

    /// Returns each field with its reading. `search` returns one reading for each location, and is
    /// not called if there are none.
    fn read(self, search: impl FnOnce(&[L]) -> Vec<Reading>) -> Vec<(&'f FieldSource, Reading)> {
        if self.fields.is_empty() {
            return Vec::new();
        }

        let readings = search(&self.locations);
        self.fields.into_iter().zip(readings).collect()
    }
}

fn read_query(query: &str, names: &[&str]) -> Vec<Reading> {
    let values = form::url_encoded(query.as_bytes(), names);
    values.into_iter().map(Reading::from_text).collect()
}

fn read_form(body: &Body<'_>, names: &[&str]) -> Result<Vec<Reading>, ExtractError> {
    let values = form::find_all(body, names)?;
    Ok(values.into_iter().map(Reading::from_text).collect())
}

fn read_json(body: &Body<'_>, pointers: &[&[String]]) -> Result<Vec<Reading>, ExtractError> {
    let document = body.json()?;
    let targets = json::select_all(document, pointers);
    Ok(targets.into_iter().map(Reading::from_json).collect())
}

fn read_xml(body: &Body<'_>, paths: &[&XmlPath]) -> Result<Vec<Reading>, ExtractError> {
    let document = xml::decode(body)?;
    let selections = xml::select_all(&document, paths)?;
    Ok(selections.into_iter().map(Reading::from_xml).collect())
}

/// Returns one reading for each of `locations`, which `search` looks for in the body. If the body
/// cannot be searched, each reading is that error.
fn read_body<L>(
    message: &Message<'_>,
    locations: &[L],
    search: impl FnOnce(&Body<'_>, &[L]) -> Result<Vec<Reading>, ExtractError>,
) -> Vec<Reading> {
    let all = |reading: Reading| vec![reading; locations.len()];
    if message.body.is_empty() {
        return all(Reading::ABSENT);
    }

    let body = match message.typed_body() {
        Ok(body) => body,
        Err(error) => return all(Reading::unreadable(error)),
    };
    let mut readings = match search(&body, locations) {
        Ok(readings) => readings,
        Err(error) => return all(Reading::unreadable(error)),
    };

    // In a charset such as UTF-16, a field's name has other bytes than those that were searched
    // for, so the field may be present although it was not found.
    if let Err(error) = body.check_charset() {
        for reading in &mut readings {
            reading.doubt_absence(error);
        }
    }
    readings
}

/// The readings of several fields of one message. Each is the same as if it had been read alone.
pub(crate) struct Fields<'f> {
    readings: HashMap<&'f FieldSource, Reading>,
}

impl<'f> Fields<'f> {
    /// Reads `fields`, which may contain duplicates.
    pub(crate) fn read(
        message: &Message<'_>,
        fields: impl IntoIterator<Item = &'f FieldSource>,
    ) -> Self {
        let mut readings = HashMap::new();
        let mut in_query = Group::new();
        let mut in_form = Group::new();
        let mut in_json = Group::new();
        let mut in_xml = Group::new();

        // A header, or the body as a whole, needs no search and is read immediately. Each other
        // field joins the group of its format, so that one search finds them all.
        let distinct: HashSet<&FieldSource> = fields.into_iter().collect();
        for field in distinct {
            match field {
                FieldSource::Header(name) => {
                    let reading = Reading {
                        is_present: Ok(message.headers.contains_key(name)),
                        scalar: field.extract(message),
                        is_member_of_array: false,
                    };
                    readings.insert(field, reading);
                }
                FieldSource::Body => {
                    readings.insert(field, Reading::from_text(field.extract(message)));
                }
                FieldSource::Query(name) => in_query.add(field, name.as_str()),
                FieldSource::Form(name) => in_form.add(field, name.as_str()),
                FieldSource::Json(pointer) => in_json.add(field, pointer.segments()),
                FieldSource::Xml(path) => in_xml.add(field, path),
            }
        }

        readings.extend(in_query.read(|names| read_query(message.query, names)));
        readings.extend(in_form.read(|names| read_body(message, names, read_form)));
        readings.extend(in_json.read(|pointers| read_body(message, pointers, read_json)));
        readings.extend(in_xml.read(|paths| read_body(message, paths, read_xml)));
        Self { readings }
    }

    /// Returns the reading of `field`. A field that was not passed to [`read`](Self::read) is
    /// reported as unreadable, so that it cannot be mistaken for an absent one.
    pub(crate) fn get(&self, field: &FieldSource) -> &Reading {
        static NOT_READ: Reading = Reading::unreadable(ExtractError::Malformed);
        self.readings.get(field).unwrap_or(&NOT_READ)
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    /// There are few names, so that paths and documents often share or repeat them.
    const NAMES: &[&str] = &["a", "b", "long-name"];

    const FORM: &str = "application/x-www-form-urlencoded";
    const MULTIPART: &str = "multipart/form-data; boundary=B";

    fn json_body() -> impl Strategy<Value = String> {
        const MEMBERS: &[&str] = &["a", "b", "long-name", "0", r"\u0061", r"long\ud800"];
        const LEAVES: &[&str] = &["1", "1.5", "null", "false", r#""x""#, r#""\ud800""#];

        let leaf = select(LEAVES).prop_map(str::to_owned);
        leaf.prop_recursive(3, 24, 4, |value| {
            let member = (select(MEMBERS), value.clone())
                .prop_map(|(name, value)| format!("\"{name}\":{value}"));
            prop_oneof![
                3 => vec(member, 0..4).prop_map(|members| format!("{{{}}}", members.join(","))),
                1 => vec(value, 0..3).prop_map(|values| format!("[{}]", values.join(","))),
            ]
        })
    }

    fn json_field() -> impl Strategy<Value = String> {
        const SEGMENTS: &[&str] = &["a", "b", "long-name", "0", "1"];
        vec(select(SEGMENTS), 1..4).prop_map(|segments| format!("json:/{}", segments.join("/")))
    }

    fn xml_body() -> impl Strategy<Value = String> {
        const PROLOGS: &[&str] = &["", "<!DOCTYPE r SYSTEM 'r.dtd'>"];
        const ATTRIBUTES: &[&str] = &["", " a='1'", " b='x  y' p:a='2'", " a='1' p:a='2'"];
        const TEXTS: &[&str] = &["", " x ", "&amp;", "<![CDATA[y]]>", "<!-- c -->"];

        let text = select(TEXTS).prop_map(str::to_owned);
        let content = text.prop_recursive(3, 24, 3, |content| {
            let parts = (select(NAMES), select(ATTRIBUTES), vec(content, 0..3));
            parts.prop_map(|(name, attributes, children)| {
                format!("<{name}{attributes}>{}</{name}>", children.concat())
            })
        });
        (select(PROLOGS), vec(content, 0..4))
            .prop_map(|(prolog, children)| format!("{prolog}<r>{}</r>", children.concat()))
    }

    fn xml_field() -> impl Strategy<Value = String> {
        const STEPS: &[&str] = &["/a", "/b", "/long-name"];
        const ENDS: &[&str] = &["", "", "/@a", "/@b"];
        (vec(select(STEPS), 0..3), select(ENDS))
            .prop_map(|(steps, end)| format!("xml:/r{}{end}", steps.concat()))
    }

    fn url_encoded_body() -> impl Strategy<Value = String> {
        const FIELDS: &[&str] = &["a=1", "%61=2", "b", "b=%FF", "long%2Dname=x+y", "c=3", ""];
        vec(select(FIELDS), 0..5).prop_map(|fields| fields.join("&"))
    }

    fn multipart_body() -> impl Strategy<Value = String> {
        let part = select(NAMES).prop_map(|name| {
            format!("--B\r\nContent-Disposition: form-data; name={name}\r\n\r\n{name}\r\n")
        });
        vec(part, 0..4).prop_map(|parts| parts.concat() + "--B--")
    }

    fn form_field() -> impl Strategy<Value = String> {
        const KINDS: &[&str] = &["form", "query"];
        (select(KINDS), select(NAMES)).prop_map(|(kind, name)| format!("{kind}:{name}"))
    }

    /// Returns a `Content-Type` and a body.
    fn content() -> impl Strategy<Value = (&'static str, String)> {
        const OTHER_TYPES: &[&str] = &["text/plain", "text/plain; charset=utf-7", FORM];
        prop_oneof![
            (select(OTHER_TYPES), json_body()),
            (select(OTHER_TYPES), xml_body()),
            (select(OTHER_TYPES), url_encoded_body()),
            (Just(MULTIPART), multipart_body()),
        ]
    }

    proptest! {
        #[test]
        fn fields_read_together_equal_fields_read_alone(
            (content_type, body) in content(),
            // One body in ten is truncated, which usually makes it malformed.
            missing_bytes in prop_oneof![9 => Just(0), 1 => 1..4_usize],
            query in url_encoded_body(),
            fields in vec(prop_oneof![json_field(), xml_field(), form_field()], 1..40),
        ) {
            let content_type = content_type.parse().unwrap();
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)]);
            let body = &body.as_bytes()[..body.len().saturating_sub(missing_bytes)];
            let message = Message { headers: &headers, query: &query, body };
            let fields: Vec<FieldSource> =
                fields.iter().map(|text| text.parse().unwrap()).collect();

            let together = Fields::read(&message, &fields);

            for field in &fields {
                let alone = Fields::read(&message, [field]);
                let reading = together.get(field);
                prop_assert_eq!(reading, alone.get(field), "{}", field);

                // `extract`, which reads idempotency keys, must find the same value as a condition
                // does. It accepts fewer JSON types, so the two are compared only if both succeed.
                if let (Ok(key), Ok(scalar)) = (field.extract(&message), &reading.scalar) {
                    prop_assert_eq!(&key, scalar, "{}", field);
                }
            }
        }
    }

    #[test]
    fn absence_is_not_trusted_in_a_charset_that_could_hide_the_field() {
        // `+AGI-` is `b` in UTF-7.
        let content_type = "application/json; charset=utf-7".parse().unwrap();
        let message = Message {
            headers: &HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)]),
            query: "",
            body: br#"{"a": 1, "+AGI-": 2}"#,
        };
        let present: FieldSource = "json:/a".parse().unwrap();
        let hidden: FieldSource = "json:/b".parse().unwrap();

        let fields = Fields::read(&message, [&present, &hidden]);

        assert_eq!(fields.get(&present).scalar, Ok(Some("1".to_owned())));
        assert_eq!(
            *fields.get(&hidden),
            Reading::unreadable(ExtractError::Encoded)
        );
    }
}
