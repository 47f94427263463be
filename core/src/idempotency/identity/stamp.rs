//! The `stamp` setting: a random UUID that oncegate adds to a forwarded request, so that a probe or
//! an operator can tell its operation from every other one.
//!
//! A stamp is only inserted. Every byte of the client's request is forwarded, in its original
//! order.

use http::{HeaderName, header};
use uuid::Uuid;

use super::{caller::signed::signer, digest::Digest};
use crate::idempotency::message::{
    Body, ExtractError, FieldSource, JsonPointer, Message, parameter, request::RequestHead,
};

/// The stamp that a record's request carried. `Display` shows the UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{}", Uuid::from_bytes(*uuid))]
pub struct Stamp {
    /// The value that the upstream received.
    pub uuid: [u8; 16],
    /// A hash of the field that carried it. The setting can change before a retry, and a probe
    /// would then look for the value in the wrong place.
    pub field_hash: [u8; 4],
}

impl Stamp {
    /// Returns a version 4 UUID (RFC 9562 §5.4) for `field`.
    pub fn new(field: &FieldSource, random: [u8; 16]) -> Self {
        Self {
            uuid: uuid::Builder::from_random_bytes(random)
                .into_uuid()
                .into_bytes(),
            field_hash: hash(field),
        }
    }

    /// Returns whether the stamp was sent in `field`.
    pub fn is_in(&self, field: &FieldSource) -> bool {
        self.field_hash == hash(field)
    }
}

fn hash(field: &FieldSource) -> [u8; 4] {
    let mut digest = Digest::new("oncegate/stamp-field/v1");
    digest.part(field.to_string().as_bytes());
    let [a, b, c, d, ..] = digest.finish();
    [a, b, c, d]
}

/// Why a request is forwarded without a stamp. The messages contain no request data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotStamped {
    /// The client's own value, even `null`, must reach the upstream.
    #[error("the request already has the field")]
    Present,
    /// An edit would invalidate the digest or signature.
    #[error("the request has a digest or signature")]
    Signed,
    /// There is no JSON object or form for the field.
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
        let request = &Message::request(head, body);
        if is_signed(request) {
            return Err(NotStamped::Signed);
        }
        // Frameworks such as Rails and Laravel merge the query and the body, so that one value
        // would hide the other.
        let name = field.name().trim_start_matches('/');
        let has = |other: FieldSource| other != *field && may_be_present(other.extract(request));
        if has(FieldSource::Query(name.to_owned())) || has(FieldSource::Form(name.to_owned())) {
            return Err(NotStamped::Present);
        }
        match field {
            FieldSource::Json(pointer) => {
                let found = request.read_body(|body| Ok(Some(Self::in_json(pointer, body))))?;
                found.ok_or(NotStamped::NoParent)?
            }
            _ if field.extract(request)?.is_some() => Err(NotStamped::Present),
            FieldSource::Form(name) => Self::in_form(name, request)?.ok_or(NotStamped::NoParent),
            // The configuration allows only JSON and forms.
            FieldSource::Header(_)
            | FieldSource::Xml(_)
            | FieldSource::Query(_)
            | FieldSource::Body => Err(NotStamped::NoParent),
        }
    }

    /// Returns the text to insert: the field's name, `stamp`, and their delimiters.
    pub fn text(&self, stamp: Stamp) -> String {
        format!("{}{stamp}{}", self.before, self.after)
    }

    /// Adds a last member to the object that is the parent of `pointer`.
    fn in_json(pointer: &JsonPointer, body: &Body<'_>) -> Result<Self, NotStamped> {
        let document = body.json()?;
        if pointer.select(document)?.is_some() {
            return Err(NotStamped::Present);
        }
        let (parent, name) = pointer
            .select_parent(document)?
            .ok_or(NotStamped::NoParent)?;
        let members = parent
            .get()
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'));
        let members = members.ok_or(NotStamped::NoParent)?.as_bytes();
        let comma = if members.trim_ascii().is_empty() {
            ""
        } else {
            ","
        };
        // `members` is a slice of the body.
        let from_end = body.content.as_ptr_range().end.addr() - members.as_ptr_range().end.addr();
        Ok(Self {
            from_end,
            before: format!("{comma}{}:\"", serde_json::Value::from(name)),
            after: "\"",
        })
    }

    /// Adds a last field to a URL-encoded form, or a last part to a multipart form (RFC 7578).
    fn in_form(name: &str, request: &Message<'_>) -> Result<Option<Self>, ExtractError> {
        if request.body.is_empty() {
            // The headers must allow a form to be read once the body is no longer empty.
            let is_form = FieldSource::Form(name.to_owned())
                .extract(&Message {
                    body: b"&",
                    ..*request
                })
                .is_ok();
            return Ok(is_form.then(|| Self::pair("", name)));
        }
        request.read_body(|body| match (&body.media_type[..], parameter(body.parameters, "boundary")?) {
            // Clients such as curl label any body as a form.
            (b"application/x-www-form-urlencoded", _) if !body.resembles_json() => Ok(Some(Self::pair("&", name))),
            // Parsers disagree about escapes in a name, and a part must not contain the delimiter.
            (b"multipart/form-data", Some(boundary)) if !name.contains(['"', '\\']) && !name.contains("--") => {
                let closing = memchr::memmem::find(body.content, format!("\r\n--{boundary}--").as_bytes());
                let before = format!("\r\n--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
                Ok(closing.map(|start| Self { from_end: body.content.len() - start, before, after: "" }))
            }
            _ => Ok(None),
        })
    }

    fn pair(separator: &str, name: &str) -> Self {
        let name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
        Self {
            from_end: 0,
            before: format!("{separator}{name}="),
            after: "",
        }
    }
}

/// Returns whether a search found a value, even an unusable one, or gave up because of its size.
fn may_be_present<T>(found: Result<Option<T>, ExtractError>) -> bool {
    use ExtractError::{Ambiguous, NotText, TooLarge};
    matches!(found, Ok(Some(_)) | Err(Ambiguous | NotText | TooLarge))
}

/// Returns whether a header or query parameter looks like a digest or signature of the request. A
/// false match only costs the stamp, whereas the upstream would refuse a request that was edited
/// after it was signed.
fn is_signed(request: &Message<'_>) -> bool {
    const PARTS: [&str; 9] = [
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
    const WORDS: [&str; 5] = ["sig", "sign", "mac", "hash", "jws"];
    let suggests_signature = |name: &str| {
        PARTS.iter().any(|part| name.contains(part))
            || name.split(['-', '_']).any(|word| WORDS.contains(&word))
    };
    request
        .headers
        .keys()
        .map(HeaderName::as_str)
        .any(suggests_signature)
        || form_urlencoded::parse(request.query.as_bytes())
            .any(|(name, _)| suggests_signature(&name.to_lowercase()))
        || request
            .headers
            .get_all(header::AUTHORIZATION)
            .iter()
            .any(|value| signer(value.as_bytes()).is_some())
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use proptest::prelude::*;

    use super::{NotStamped::*, *};

    const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
    const MULTIPART: (&str, &str) = ("content-type", "multipart/form-data; boundary=b");
    const PART: &str = "--b\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n";

    /// Records contain this hash. The expected values were computed independently.
    #[test]
    fn field_hash_is_stable_across_versions() {
        let hashes = ["json:/a/ref", "form:ref", "header:X-Ref"]
            .map(|field| hex::encode(hash(&field.parse().unwrap())));
        assert_eq!(hashes, ["e49129fb", "d2e92a74", "559a955a"]);
    }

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
            assert_eq!(
                stamped(field, "/", &[], body),
                expected.map(str::to_owned),
                "{body}"
            );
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
            assert_eq!(
                stamped("form:i[r]", "/", &[content_type], body),
                expected,
                "{body}"
            );
        }
    }

    #[test]
    fn form_field_that_could_not_be_read_back_is_not_added() {
        let utf_16 = (
            "content-type",
            "application/x-www-form-urlencoded; charset=utf-16",
        );
        for lines in [
            &[FORM, ("content-encoding", "gzip")][..],
            &[FORM, MULTIPART],
            &[utf_16],
        ] {
            assert_eq!(
                stamped("form:r", "/", lines, ""),
                Err(NoParent),
                "{lines:?}"
            );
        }
        for field in ["form:r\"", "form:r\\", "form:r--b"] {
            assert_eq!(
                stamped(field, "/", &[MULTIPART], &format!("{PART}--b--")),
                Err(NoParent),
                "{field}"
            );
        }
    }

    #[test]
    fn same_name_in_the_query_or_form_counts_as_present() {
        for fields in [
            "r=1",
            "r=1&r=2",
            "r=%FF",
            &format!("r={}", "1".repeat(1 << 20)),
        ] {
            assert_eq!(stamped("json:/r", "/p", &[FORM], fields), Err(Present));
            assert_eq!(
                stamped("form:r", &format!("/p?{fields}"), &[FORM], "a=1"),
                Err(Present)
            );
            assert_eq!(
                stamped("json:/r", &format!("/p?{fields}"), &[], "{}"),
                Err(Present)
            );
        }
    }

    #[test]
    fn signed_request_is_not_edited() {
        let names = "digest content-digest repr-digest content-md5 signature signature-input \
             x-amz-content-sha256 x-amz-checksum-crc32c x-hub-signature-256 x_shopify_hmac \
             api-sign x-goog-hash x-jws-signature";
        let credential = (
            "authorization",
            "AWS4-HMAC-SHA256 Credential=a/b, Signature=c",
        );
        for line in names.split(' ').map(|name| (name, "x")).chain([credential]) {
            for field in ["json:/r", "form:r"] {
                assert_eq!(stamped(field, "/", &[line], "{}"), Err(Signed), "{line:?}");
            }
        }
        assert_eq!(
            stamped("json:/r", "/?X-Amz-Signature=1", &[], "{}"),
            Err(Signed)
        );
        assert!(
            stamped(
                "json:/r",
                "/?design=1",
                &[("authorization", "Bearer a"), ("x-machine", "1")],
                "{}"
            )
            .is_ok()
        );
    }

    proptest! {
        #[test]
        fn stamp_can_be_read_back_from_any_edited_body(body in r#"(\{|\}|\[|\]|"a":|"r":|,|1| |é){0,10}"#) {
            let _ = (stamped("json:/r", "/", &[], &body), stamped("json:/a/r", "/", &[], &body));
            let _ = stamped("form:r", "/", &[FORM], &body);
        }
    }
}
