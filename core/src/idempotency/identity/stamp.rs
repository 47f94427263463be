//! The `stamp` setting: a random UUID that oncegate adds to a forwarded request, so that a probe or
//! an operator can tell its operation from every other one.
//!
//! For example, `stamp = "json:/ref"` turns the body `{"a":1}` into `{"a":1,"ref":"UUID"}`. The
//! body is not serialized again, so every byte that the client sent is forwarded, in its order.
//!
//! [`Insertion::find`] decides where in a body the stamp goes, by the first rule that applies:
//!
//! 1. A request that seems to be signed gets no stamp.
//! 2. Neither does a request that already has a field of that name, in its query or body.
//! 3. A `json:` field becomes the last member of its parent object.
//! 4. A `form:` field becomes the last field of a URL-encoded or multipart form.

use http::header;
use uuid::Uuid;

use super::{caller::signed::signer, digest::Digest};
use crate::idempotency::message::{
    ExtractError, FieldSource, Fields, JsonPointer, Message, request::RequestHead,
};

const URL_ENCODED_FORM: &[u8] = b"application/x-www-form-urlencoded";

/// The stamp that a record's request carried. `Display` shows the UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{}", Uuid::from_bytes(*uuid))]
pub struct Stamp {
    /// The value that the upstream received.
    pub uuid: [u8; 16],
    /// A hash of the field that carried it. It reveals that the `stamp` setting has changed since
    /// then, in which case a probe would look for the UUID in the wrong field.
    pub field_hash: [u8; 4],
}

impl Stamp {
    /// Returns a stamp for `field`, with a version 4 UUID (RFC 9562 §5.4) made from `random`.
    pub fn new(field: &FieldSource, random: [u8; 16]) -> Self {
        let uuid = uuid::Builder::from_random_bytes(random).into_uuid();

        Self {
            uuid: uuid.into_bytes(),
            field_hash: hash_field(field),
        }
    }

    /// Returns whether the stamp was sent in `field`.
    pub fn is_in(&self, field: &FieldSource) -> bool {
        self.field_hash == hash_field(field)
    }
}

fn hash_field(field: &FieldSource) -> [u8; 4] {
    let mut digest = Digest::new("oncegate/stamp-field/v1");
    digest.part(field.to_string().as_bytes());

    let mut prefix = [0; 4];
    prefix.copy_from_slice(&digest.finish()[..4]);
    prefix
}

/// Why a request is forwarded without a stamp. The messages contain no request data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotStamped {
    /// The client has set the field, and its value, even `null`, must reach the upstream.
    #[error("the request already has the field")]
    Present,
    /// An edit would invalidate the digest or signature.
    #[error("the request has a digest or signature")]
    Signed,
    /// There is no JSON object or form to which the field can safely be added.
    #[error("the body has no object or form to add the field to")]
    NoParent,
    /// The request cannot be parsed.
    #[error(transparent)]
    Unreadable(#[from] ExtractError),
}

/// The edit that adds a stamp to one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Insertion {
    /// Where to insert the [text](Self::text): this many bytes before the end of the body.
    pub from_end: usize,
    before: String,
    after: &'static str,
}

impl Insertion {
    /// Finds where to add `field` to a request.
    ///
    /// # Errors
    /// Fails if the request must be forwarded unchanged.
    pub fn find(
        field: &FieldSource,
        head: &RequestHead<'_>,
        body: &[u8],
    ) -> Result<Self, NotStamped> {
        let needed = Self::fields(field);
        Self::from_fields(field, &Fields::read(&Message::request(head, body), &needed))
    }

    /// Returns the fields of a request that decide where `field` is added.
    pub(crate) fn fields(field: &FieldSource) -> Vec<FieldSource> {
        let mut fields = vec![field.clone()];
        fields.extend(with_same_name(field));
        if let FieldSource::Json(pointer) = field {
            fields.extend(
                pointer
                    .split_last()
                    .map(|(parent, _)| FieldSource::Json(parent)),
            );
        }
        fields
    }

    /// Like [`find`](Self::find), for a request in which its route's fields have been read.
    pub fn from_fields(field: &FieldSource, fields: &Fields<'_>) -> Result<Self, NotStamped> {
        let request = &fields.message;
        if is_signed(request) {
            return Err(NotStamped::Signed);
        }
        if with_same_name(field).any(|other| may_be_present(&other, fields)) {
            return Err(NotStamped::Present);
        }

        // A JSON `null` has a position, but no text.
        let reading = fields.get(field);
        if reading.range.clone()?.is_some() {
            return Err(NotStamped::Present);
        }
        if let FieldSource::Json(pointer) = field {
            return Self::in_json(pointer, fields).ok_or(NotStamped::NoParent);
        }
        if reading.text.clone()?.is_some() {
            return Err(NotStamped::Present);
        }

        // Besides JSON, only a form can have a stamp inserted into its body.
        let FieldSource::Form(name) = field else {
            return Err(NotStamped::NoParent);
        };
        if request.body.is_empty() {
            Self::in_empty_form(name, request)
        } else {
            Self::in_form(name, request)
        }
    }

    /// Returns the text to insert: the field's name, `stamp`, and their delimiters.
    pub fn text(&self, stamp: Stamp) -> String {
        format!("{}{stamp}{}", self.before, self.after)
    }

    fn in_json(pointer: &JsonPointer, fields: &Fields<'_>) -> Option<Self> {
        let body = fields.message.body;
        let (parent, name) = pointer.split_last()?;
        let range = fields
            .get(&FieldSource::Json(parent))
            .range
            .clone()
            .ok()??;
        let [b'{', members @ .., b'}'] = body.get(range.clone())? else {
            return None;
        };
        let closing_brace = range.end - 1;

        let is_first_member = members.trim_ascii().is_empty();
        let comma = if is_first_member { "" } else { "," };
        let quoted_name = serde_json::Value::from(name);

        Some(Self {
            from_end: body.len() - closing_brace,
            before: format!("{comma}{quoted_name}:\""),
            after: "\"",
        })
    }

    /// Returns the edit for an empty body, if the headers describe a readable URL-encoded form.
    fn in_empty_form(name: &str, request: &Message<'_>) -> Result<Self, NotStamped> {
        let Ok(body) = request.typed_body() else {
            return Err(NotStamped::NoParent);
        };
        if body.media_type != URL_ENCODED_FORM || body.check_charset().is_err() {
            return Err(NotStamped::NoParent);
        }

        Ok(Self::in_url_encoded("", name))
    }

    fn in_form(name: &str, request: &Message<'_>) -> Result<Self, NotStamped> {
        let body = request.typed_body()?;
        let boundary = body.parameter("boundary")?;

        // Clients such as curl label any body as a form. A body that resembles JSON is therefore
        // left alone, because an appended form field would corrupt it.
        if body.media_type == URL_ENCODED_FORM && !body.resembles_json() {
            return Ok(Self::in_url_encoded("&", name));
        }

        if body.media_type == b"multipart/form-data"
            && let Some(boundary) = boundary
        {
            return Self::in_multipart(name, &boundary, body.content).ok_or(NotStamped::NoParent);
        }
        Err(NotStamped::NoParent)
    }

    fn in_url_encoded(separator: &str, name: &str) -> Self {
        let encoded_name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();

        Self {
            from_end: 0,
            before: format!("{separator}{encoded_name}="),
            after: "",
        }
    }

    /// Returns the edit that adds a part before the closing delimiter of a multipart form
    /// (RFC 7578), or `None` if there is no such delimiter or `name` cannot be written safely.
    fn in_multipart(name: &str, boundary: &str, content: &[u8]) -> Option<Self> {
        // A quote or backslash would need an escape, which parsers read differently. `--` could
        // start the delimiter, which a part must not contain.
        if name.contains(['"', '\\']) || name.contains("--") {
            return None;
        }

        let closing_delimiter = format!("\r\n--{boundary}--");
        let position = memchr::memmem::find(content, closing_delimiter.as_bytes())?;

        Some(Self {
            from_end: content.len() - position,
            before: format!(
                "\r\n--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n"
            ),
            after: "",
        })
    }
}

/// Returns the other fields of a query or form that have the name of `field`.
///
/// Frameworks such as Rails and Laravel merge the query and the body, so that one value would hide
/// the other.
fn with_same_name(field: &FieldSource) -> impl Iterator<Item = FieldSource> {
    // The name of `json:/ref` is `/ref`, which corresponds to `ref` in a query or form.
    let name = field.name().trim_start_matches('/');

    [
        FieldSource::Query(name.to_owned()),
        FieldSource::Form(name.to_owned()),
    ]
    .into_iter()
    .filter(move |other| other != field)
}

/// Returns whether `field` has a value, even an unusable one, or the request is too large to tell.
/// Other errors, such as a body in another format, count as no value.
fn may_be_present(field: &FieldSource, fields: &Fields<'_>) -> bool {
    use ExtractError::{Ambiguous, NotText, TooLarge};

    matches!(
        fields.get(field).text,
        Ok(Some(_)) | Err(Ambiguous | NotText | TooLarge)
    )
}

/// Returns whether a header or query parameter looks like a digest or signature of the request.
///
/// This errs towards `true`. A request that is wrongly taken for signed only loses its stamp,
/// whereas the upstream would deny a signed request that was edited.
fn is_signed(request: &Message<'_>) -> bool {
    let mut header_names = request.headers.keys();
    if header_names.any(|name| suggests_signature(name.as_str())) {
        return true;
    }

    let mut parameters = form_urlencoded::parse(request.query.as_bytes());
    if parameters.any(|(name, _)| suggests_signature(&name.to_lowercase())) {
        return true;
    }

    let mut credentials = request.headers.get_all(header::AUTHORIZATION).iter();

    credentials.any(|credential| signer(credential.as_bytes()).is_some())
}

fn suggests_signature(name: &str) -> bool {
    const ANYWHERE: [&str; 9] = [
        "signature",
        "digest",
        "checksum",
        "hmac",
        "md5",
        "sha1",
        "sha256",
        "sha512",
        "crc32",
    ];
    // These also occur inside unrelated words, such as `design` and `machine`.
    const WHOLE_WORDS: [&str; 5] = ["sig", "sign", "mac", "hash", "jws"];

    ANYWHERE.iter().any(|text| name.contains(text))
        || name
            .split(['-', '_'])
            .any(|word| WHOLE_WORDS.contains(&word))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderName};
    use proptest::prelude::*;

    use super::{NotStamped::*, *};

    const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
    const MULTIPART: (&str, &str) = ("content-type", "multipart/form-data; boundary=b");
    const PART: &str = "--b\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n";

    /// Records contain this hash. The expected values were computed independently.
    #[test]
    fn field_hash_is_stable_across_versions() {
        let hash = |field: &str| hex::encode(hash_field(&field.parse().unwrap()));

        assert_eq!(hash("json:/a/ref"), "e49129fb");
        assert_eq!(hash("form:ref"), "d2e92a74");
        assert_eq!(hash("header:X-Ref"), "559a955a");
    }

    /// Stamps a request with the header `lines`, and asserts that the stamp can be read back.
    /// Returns the edited body, with `S` in place of the UUID.
    fn stamped(
        field: &str,
        target: &str,
        lines: &[(&'static str, &str)],
        body: &str,
    ) -> Result<String, NotStamped> {
        let field: FieldSource = field.parse().unwrap();
        let headers: HeaderMap = lines
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
            .collect();
        let head = RequestHead {
            method: &http::Method::POST,
            authority: "",
            target,
            headers: &headers,
        };

        let insertion = Insertion::find(&field, &head, body.as_bytes())?;
        let stamp = Stamp::new(&field, [0; 16]);
        let (start, end) = body.split_at(body.len() - insertion.from_end);
        let edited = format!("{start}{}{end}", insertion.text(stamp));

        let read_back = field.extract(&Message {
            headers: &headers,
            query: "",
            body: edited.as_bytes(),
        });
        assert_eq!(read_back, Ok(Some(stamp.to_string())), "{edited}");

        Ok(edited.replace("00000000-0000-4000-8000-000000000000", "S"))
    }

    #[test]
    fn json_member_is_appended_to_its_parent() {
        for (field, body, expected) in [
            (
                "json:/r",
                r#"{"a": 1.10, "b": "}"} "#,
                Ok(r#"{"a": 1.10, "b": "}","r":"S"} "#),
            ),
            ("json:/r", "\u{FEFF} { \n}", Ok("\u{FEFF} { \n\"r\":\"S\"}")),
            (
                "json:/a/0/r~1\"",
                r#"{"a": [{}, {}], "r": 1}"#,
                Ok(r#"{"a": [{"r/\"":"S"}, {}], "r": 1}"#),
            ),
            ("json:/r", r#"{"r": null}"#, Err(Present)),
            ("json:/r", r#"{"\u0072": {}}"#, Err(Present)),
            ("json:/a/r", "{}", Err(NoParent)),
            ("json:/a/r", r#"{"a": "{}"}"#, Err(NoParent)),
            ("json:/0", "[]", Err(NoParent)),
            ("json:/r", "", Err(NoParent)),
            (
                "json:/a/r",
                r#"{"a": {}, "a": {}}"#,
                Err(Unreadable(ExtractError::Ambiguous)),
            ),
            ("json:/r", "{} {}", Err(Unreadable(ExtractError::Malformed))),
        ] {
            let edited = stamped(field, "/", &[], body);
            assert_eq!(edited, expected.map(str::to_owned), "{body}");
        }

        let compressed = stamped("json:/r", "/", &[("content-encoding", "gzip")], "{}");
        assert_eq!(compressed, Err(Unreadable(ExtractError::Encoded)));
    }

    #[test]
    fn form_field_is_appended() {
        let added = "--b\r\nContent-Disposition: form-data; name=\"i[r]\"\r\n\r\nS\r\n";

        for (content_type, body, expected) in [
            (FORM, "a=%20+", Ok("a=%20+&i%5Br%5D=S".to_owned())),
            (FORM, "", Ok("i%5Br%5D=S".to_owned())),
            (
                MULTIPART,
                &format!("{PART}--b--\r\n"),
                Ok(format!("{PART}{added}--b--\r\n")),
            ),
            (FORM, "i[r]=", Err(Present)),
            (MULTIPART, &format!("{added}--b--"), Err(Present)),
            (FORM, r#"{"a": 1}"#, Err(NoParent)),
            (MULTIPART, "", Err(NoParent)),
            (MULTIPART, PART, Err(Unreadable(ExtractError::Malformed))),
            (
                ("content-type", "text/plain"),
                "a=1",
                Err(Unreadable(ExtractError::OtherFormat)),
            ),
        ] {
            let edited = stamped("form:i[r]", "/", &[content_type], body);
            assert_eq!(edited, expected, "{body}");
        }
    }

    #[test]
    fn form_field_that_could_not_be_read_back_is_not_added() {
        let gzip = ("content-encoding", "gzip");
        let utf_16 = (
            "content-type",
            "application/x-www-form-urlencoded; charset=utf-16",
        );
        for lines in [&[FORM, gzip][..], &[FORM, MULTIPART], &[utf_16]] {
            let edited = stamped("form:r", "/", lines, "");
            assert_eq!(edited, Err(NoParent), "{lines:?}");
        }

        let body = format!("{PART}--b--");
        for unsafe_name in ["form:r\"", "form:r\\", "form:r--b"] {
            let edited = stamped(unsafe_name, "/", &[MULTIPART], &body);
            assert_eq!(edited, Err(NoParent), "{unsafe_name}");
        }
    }

    #[test]
    fn same_name_in_the_query_or_form_counts_as_present() {
        let too_large = format!("r={}", "1".repeat(1 << 20));

        for fields in ["r=1", "r=1&r=2", "r=%FF", &too_large] {
            assert_eq!(stamped("json:/r", "/p", &[FORM], fields), Err(Present));

            let target = format!("/p?{fields}");
            assert_eq!(stamped("form:r", &target, &[FORM], "a=1"), Err(Present));
            assert_eq!(stamped("json:/r", &target, &[], "{}"), Err(Present));
        }
    }

    #[test]
    fn signed_request_is_not_edited() {
        let names = "digest content-digest repr-digest content-md5 signature signature-input \
             x-amz-content-sha256 x-amz-checksum-crc32c x-hub-signature-256 x_shopify_hmac \
             api-sign x-goog-hash x-jws-signature";
        let mut lines: Vec<_> = names.split(' ').map(|name| (name, "x")).collect();
        lines.push((
            "authorization",
            "AWS4-HMAC-SHA256 Credential=a/b, Signature=c",
        ));

        for line in lines {
            for field in ["json:/r", "form:r"] {
                assert_eq!(stamped(field, "/", &[line], "{}"), Err(Signed), "{line:?}");
            }
        }

        let presigned = stamped("json:/r", "/?X-Amz-Signature=1", &[], "{}");
        assert_eq!(presigned, Err(Signed));

        // `design` contains `sign`, and `machine` contains `mac`.
        let unsigned = [("authorization", "Bearer a"), ("x-machine", "1")];
        assert!(stamped("json:/r", "/?design=1", &unsigned, "{}").is_ok());
    }

    proptest! {
        #[test]
        fn stamp_can_be_read_back_from_any_edited_body(
            body in r#"(\{|\}|\[|\]|"a":|"r":|,|1| |é){0,10}"#,
        ) {
            // The assertion is in `stamped`.
            let _ = stamped("json:/r", "/", &[], &body);
            let _ = stamped("json:/a/r", "/", &[], &body);
            let _ = stamped("form:r", "/", &[FORM], &body);
        }
    }
}
