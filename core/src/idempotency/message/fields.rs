//! Reads any number of fields of a message, with one search of the query and of each body format.

use std::{borrow::Cow, collections::HashMap, ops::Range};

use super::{
    Body, ExtractError, FieldSource, Message, Outline, RawJson, check_length, form,
    json::{self, Target},
    pointer::{scalar, text},
    xml::{self, Selection},
};

/// What a message has in one field.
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
    /// The result of [`FieldSource::extract`].
    pub(crate) text: Result<Option<String>, ExtractError>,
    /// The position of a JSON value in the body, or of an XML node in the [decoded](xml::decode)
    /// document. It is an error if the field is repeated.
    pub(crate) range: Result<Option<Range<usize>>, ExtractError>,
    /// Like `range`, but also for the value of a form field, and without the tags of an XML
    /// element. It means nothing unless `text` has a value.
    pub(crate) value_range: Range<usize>,
}

/// Returns the position of `slice` in `whole`, which must contain it.
pub(crate) fn position_in(whole: &[u8], slice: &[u8]) -> Range<usize> {
    let start = slice.as_ptr().addr() - whole.as_ptr().addr();
    start..start + slice.len()
}

fn is_set(value: RawJson<'_>) -> bool {
    match value.text().strip_prefix('[') {
        Some(elements) => elements.trim_ascii_start() != "]",
        None => !matches!(value.text(), "null" | "false"),
    }
}

fn limited_scalar(value: RawJson<'_>) -> Result<Option<String>, ExtractError> {
    // An object or array is not copied, so it may have any length.
    if value.text().starts_with(['{', '[']) {
        return Ok(None);
    }

    check_length(value.text().as_bytes())?;
    Ok(scalar(value))
}

impl Reading {
    const ABSENT: Self = Self {
        is_present: Ok(false),
        scalar: Ok(None),
        is_member_of_array: false,
        text: Ok(None),
        range: Ok(None),
        value_range: 0..0,
    };

    const fn unreadable(error: ExtractError) -> Self {
        Self {
            is_present: Err(error),
            scalar: Err(error),
            is_member_of_array: false,
            text: Err(error),
            range: Err(error),
            value_range: 0..0,
        }
    }

    /// Returns the reading of a field that is certainly present, even if its value is unreadable.
    fn present(text: Result<Option<String>, ExtractError>) -> Self {
        Self {
            is_present: Ok(true),
            scalar: text.clone(),
            text,
            ..Self::ABSENT
        }
    }

    /// Converts what a JSON Pointer leads to. A value must be a slice of `body`.
    fn from_json(target: Result<Target<'_>, ExtractError>, body: &[u8]) -> Self {
        match target {
            Ok(Target::Value(value)) => {
                let range = position_in(body, value.text().as_bytes());
                Self {
                    is_present: Ok(is_set(value)),
                    scalar: limited_scalar(value),
                    is_member_of_array: false,
                    text: text(value),
                    range: Ok(Some(range.clone())),
                    value_range: range,
                }
            }
            Ok(Target::Absent) => Self::ABSENT,
            Ok(Target::MemberOfArray) => Self {
                is_member_of_array: true,
                ..Self::ABSENT
            },
            Err(error) => Self::unreadable(error),
        }
    }

    fn from_xml(selection: Result<Selection, ExtractError>) -> Self {
        let selection = match selection {
            Ok(selection) => selection,
            Err(error) => return Self::unreadable(error),
        };

        let mut reading = match selection.node {
            Some(node) => Self {
                range: match node.value {
                    Err(ExtractError::Ambiguous) => Err(ExtractError::Ambiguous),
                    Ok(_) | Err(_) => Ok(Some(node.range)),
                },
                value_range: node.value_range,
                ..Self::present(node.value.map(Some))
            },
            None => Self::ABSENT,
        };

        // oncegate does not load DTDs, but the recipient may, and would then see the attribute's
        // default. If `p:id` was found for `@id`, a default `id` would be a second value.
        if selection.dtd_may_add_it {
            reading.scalar = Err(ExtractError::DependsOnDtd);
            if reading.is_present == Ok(false) {
                reading.is_present = Err(ExtractError::DependsOnDtd);
            }
        }
        reading
    }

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

    /// Converts a field that was searched for in `input`, which is a query or a body.
    fn from_form(found: form::Found<'_>, input: &[u8]) -> Self {
        match found {
            Ok(Some(value)) => Self {
                value_range: position_in(input, value.as_sent),
                ..Self::present(Ok(Some(value.text)))
            },
            Ok(None) => Self::ABSENT,
            Err(error) => Self::from_text(Err(error)),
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
        if self.text == Ok(None) {
            self.text = Err(error);
        }
    }
}

/// The fields of one format. A location (`L`) is what that format's search takes: a name, the
/// segments of a JSON Pointer, or an XML path.
struct Group<'r, L> {
    locations: Vec<L>,
    readings: Vec<&'r mut Reading>,
}

impl<'r, L> Group<'r, L> {
    fn new() -> Self {
        Self {
            locations: Vec::new(),
            readings: Vec::new(),
        }
    }

    fn add(&mut self, location: L, reading: &'r mut Reading) {
        self.locations.push(location);
        self.readings.push(reading);
    }

    /// Fills in the readings. `search` returns one for each location, or an error for all of them.
    fn read(self, search: impl FnOnce(&[L]) -> Result<Vec<Reading>, ExtractError>) {
        if self.locations.is_empty() {
            return;
        }

        let found = search(&self.locations)
            .unwrap_or_else(|error| vec![Reading::unreadable(error); self.locations.len()]);
        for (reading, found) in self.readings.into_iter().zip(found) {
            *reading = found;
        }
    }

    fn read_body<'a>(
        self,
        message: &Message<'a>,
        search: impl FnOnce(&Body<'a>, &[L]) -> Result<Vec<Reading>, ExtractError>,
    ) {
        self.read(|locations| {
            if message.body.is_empty() {
                return Ok(vec![Reading::ABSENT; locations.len()]);
            }

            let body = message.typed_body()?;
            let mut readings = search(&body, locations)?;

            // In a charset such as UTF-16, a field's name has other bytes than those that were
            // searched for, so the field may be present although it was not found.
            if let Err(error) = body.check_charset() {
                for reading in &mut readings {
                    reading.doubt_absence(error);
                }
            }
            Ok(readings)
        });
    }
}

/// A field that nobody asked for is unreadable, so that it cannot be mistaken for an absent one.
static NOT_READ: Reading = Reading::unreadable(ExtractError::Malformed);

/// A message, and what it has in several fields. Each reads the same as if it had been read alone.
pub struct Fields<'a> {
    pub(crate) message: Message<'a>,
    readings: HashMap<Cow<'a, FieldSource>, Reading>,
    /// The decoded body, if it was searched as XML. The positions of XML fields refer to it.
    pub(crate) xml_document: Option<Cow<'a, str>>,
}

impl<'a> Fields<'a> {
    /// Reads `fields`, which may be repeated.
    pub fn read(
        message: &Message<'a>,
        fields: impl IntoIterator<Item = impl Into<Cow<'a, FieldSource>>>,
    ) -> Self {
        Self::read_with_outline(message, fields, None)
    }

    /// Like [`read`](Self::read). An `outline` must be that of the message's body.
    pub(crate) fn read_with_outline(
        message: &Message<'a>,
        fields: impl IntoIterator<Item = impl Into<Cow<'a, FieldSource>>>,
        outline: Option<&Outline<'a>>,
    ) -> Self {
        let mut readings: HashMap<Cow<'a, FieldSource>, Reading> = fields
            .into_iter()
            .map(|field| (field.into(), NOT_READ.clone()))
            .collect();
        if readings.is_empty() {
            return Self {
                message: *message,
                readings,
                xml_document: None,
            };
        }

        let mut in_query = Group::new();
        let mut in_form = Group::new();
        let mut in_json = Group::new();
        let mut in_xml = Group::new();
        for (field, reading) in &mut readings {
            match &**field {
                FieldSource::Header(name) if message.headers.contains_key(name) => {
                    *reading = Reading::present(field.extract(message));
                }
                FieldSource::Header(_) => *reading = Reading::ABSENT,
                FieldSource::Body => *reading = Reading::from_text(field.extract(message)),
                FieldSource::Query(name) => in_query.add(name.as_str(), reading),
                FieldSource::Form(name) => in_form.add(name.as_str(), reading),
                FieldSource::Json(pointer) => in_json.add(pointer.segments(), reading),
                FieldSource::Xml(path) => in_xml.add(path, reading),
            }
        }

        in_query.read(|names| {
            let query = message.query.as_bytes();
            let values = form::url_encoded(query, names).into_iter();
            Ok(values
                .map(|found| Reading::from_form(found, query))
                .collect())
        });
        in_form.read_body(message, |body, names| {
            let values = form::find_all(body, names)?.into_iter();
            Ok(values
                .map(|found| Reading::from_form(found, message.body))
                .collect())
        });
        in_json.read_body(message, |body, pointers| {
            let document = match outline {
                Some(outline) => outline.document(),
                None => body.json()?,
            };
            Ok(json::select_all(document, outline, pointers)
                .into_iter()
                .map(|target| Reading::from_json(target, message.body))
                .collect())
        });
        let mut xml_document = None;
        in_xml.read_body(message, |body, paths| {
            let document = xml_document.insert(xml::decode(body)?);
            let selections = xml::select_all(document, paths)?;
            Ok(selections.into_iter().map(Reading::from_xml).collect())
        });

        Self {
            message: *message,
            readings,
            xml_document,
        }
    }

    pub(crate) fn get(&self, field: &FieldSource) -> &Reading {
        self.readings.get(field).unwrap_or(&NOT_READ)
    }

    /// Returns the value of `field`, which may also be a JSON number or boolean. Returns `None`
    /// both if it is absent and if it cannot be read.
    pub fn scalar(&self, field: &FieldSource) -> Option<String> {
        self.get(field).scalar.clone().ok().flatten()
    }

    /// Returns whether the [scalar](Self::scalar) of `field` is a JSON number or boolean.
    pub fn is_json_literal(&self, field: &FieldSource) -> bool {
        let start = self.get(field).value_range.start;
        matches!(field, FieldSource::Json(_)) && self.message.body.get(start) != Some(&b'"')
    }
}

impl<'a> From<&'a FieldSource> for Cow<'a, FieldSource> {
    fn from(field: &'a FieldSource) -> Self {
        Self::Borrowed(field)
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
        let hidden = fields.get(&hidden);
        assert_eq!(hidden.is_present, Err(ExtractError::Encoded));
        assert_eq!(hidden.scalar, Err(ExtractError::Encoded));
        assert_eq!(hidden.text, Err(ExtractError::Encoded));
    }
}
