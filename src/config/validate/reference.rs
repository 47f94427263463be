//! Parses and checks the `reference` setting. References are shown to operators, so they must not
//! be credentials.

use http::HeaderName;
use oncegate_core::idempotency::{
    FieldSource,
    identity::header_names::is_credential_header,
    message::{ParseSourceError, request::is_same_name},
    policy::ReferenceSource,
    record::details::{MAX_REFERENCES, MAX_SOURCE_LEN},
};

use super::{
    Credentials,
    fields::{header_of, reads_field},
};
use crate::config::{
    file::Rules,
    sink::Sink,
    value::{FromText, ParseError},
};

/// Endings of the names of credentials, in lower case and without punctuation.
const CREDENTIAL_SUFFIXES: &[&str] = &[
    "accesskey",
    "apikey",
    "appkey",
    "assertion",
    "auth",
    "authentication",
    "authkey",
    "authorization",
    "bearer",
    "cardnumber",
    "cookie",
    "credential",
    "credentials",
    "cvc",
    "cvv",
    "functionskey",
    "jwt",
    "masterkey",
    "passcode",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "pwd",
    "secret",
    "secretkey",
    "sessionkey",
    "signature",
    "subscriptionkey",
    "token",
];

/// Credentials that must match a whole name, because harmless names such as `checkout_session_id`
/// end with them.
const CREDENTIAL_NAMES: &[&str] = &[
    "jsessionid",
    "otp",
    "pass",
    "phpsessid",
    "pin",
    "session",
    "sessionid",
    "sig",
    "xsession",
    "xsessionid",
];

/// Common names of idempotency keys. They end in `token`, but are not credentials.
const KEY_NAMES: [&str; 3] = ["clienttoken", "clientrequesttoken", "idempotencytoken"];

impl FromText for ReferenceSource {
    const EXPECTED: &'static str = "a source like \"json:/order_id\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.len() > MAX_SOURCE_LEN {
            let message = format!("a reference source is limited to {MAX_SOURCE_LEN} bytes");
            return Err(ParseError::new(message));
        }

        let invalid = ParseError::new("invalid reference source");
        match text.parse() {
            Ok(source) => Ok(source),
            Err(ParseSourceError::UnknownKind) => {
                let hint = "use `json:/POINTER`, `xml:/PATH`, `header:NAME`, `form:NAME`, \
                            `query:NAME`, `path` or `key`";
                Err(invalid.hint(hint))
            }
            Err(error) => Err(invalid.hint(error.to_string())),
        }
    }
}

/// Returns the sources in `rules`, and reports an error for each one that is not allowed.
pub(super) fn resolve(
    rules: &Rules,
    credentials: &Credentials<'_>,
    sink: &mut Sink,
) -> Vec<ReferenceSource> {
    let mut sources = Vec::new();

    for entry in &rules.reference.value {
        let source = &entry.value;
        let span = entry.span.clone();

        if let ReferenceSource::Field(field) = source
            && let Some(cause) = credential_cause(field, credentials)
        {
            let message = format!("`{source}` cannot be a reference: {cause}");
            let hint = "references are stored and shown to operators; use a business identifier \
                        such as an order ID";
            sink.error(span, message).hint(hint);
        } else if sources.contains(source) {
            let message = format!("`{source}` appears twice in `reference`");
            sink.error(span, message).hint("remove one of them");
        } else if sources.len() == MAX_REFERENCES {
            // Only the first entry beyond the limit is reported.
            let message = format!("`reference` has more than {MAX_REFERENCES} entries");
            let hint = "list only the values that you need to find an operation";
            sink.error(span, message).hint(hint);
        }

        sources.push(source.clone());
    }

    sources
}

/// Returns why `field` counts as a credential, if it does.
fn credential_cause(field: &FieldSource, credentials: &Credentials<'_>) -> Option<&'static str> {
    const INDICATED_BY_NAME: &str = "its name indicates a credential";

    if let FieldSource::Header(header) = field {
        if is_listed_as_credential(header, credentials) {
            return Some("`scope` or `forward_auth.headers` lists it as a credential");
        }
        if is_credential_header(header) {
            return Some(INDICATED_BY_NAME);
        }
    }

    let is_in_body = credentials
        .body_fields
        .iter()
        .any(|other| other.is_same_field(field));
    let has_field = |name: &String| is_same_name(name, field.name());
    let is_from_body = matches!(field, FieldSource::Header(_))
        && credentials.headers_from_body.iter().any(has_field);
    if is_in_body || is_from_body {
        return Some("`scope` or `caller_headers.from_body` lists it as a credential");
    }

    // A `scope` can also list query parameters.
    let is_in_scope = credentials
        .scope
        .iter()
        .any(|source| reads_field(source, field));
    if is_in_scope {
        return Some("`scope` lists it as a credential");
    }
    if has_credential_name(field) {
        return Some(INDICATED_BY_NAME);
    }

    None
}

/// Returns whether any `scope` or `forward_auth.headers` lists `header`.
fn is_listed_as_credential(header: &HeaderName, credentials: &Credentials<'_>) -> bool {
    let in_scope = credentials.scope.iter().copied().filter_map(header_of);
    let in_forward_auth = credentials.lookup_headers.iter().copied();

    // `is_same_name` treats `_` as `-`, as some upstreams do.
    in_scope
        .chain(in_forward_auth)
        .any(|credential| is_same_name(credential.as_str(), header.as_str()))
}

/// Returns whether the name of `field` suggests that it holds a credential.
pub(crate) fn has_credential_name(field: &FieldSource) -> bool {
    if let FieldSource::Xml(path) = field {
        return is_credential_name(&path.without_positions());
    }
    is_credential_name(field.name())
}

/// Returns whether a field with this name probably holds a credential. `name` can have several
/// segments, as in the JSON Pointer `/card/cvc` or the form field `card[cvc]`.
fn is_credential_name(name: &str) -> bool {
    let last_segment = name.rsplit(['/', '[']).next().unwrap_or(name);
    let last_letters = lowercase_letters(last_segment);
    if CREDENTIAL_NAMES.contains(&last_letters.as_str()) {
        return true;
    }

    // The remaining rules look at the letters of all segments together, so `/api/key` counts as
    // `apikey`. A final `value` is removed, so `/token/value` counts as `token`.
    let all_letters = lowercase_letters(name);
    let stem = all_letters.trim_end_matches("value");
    if stem.contains("password") {
        return true;
    }

    let has_suffix = CREDENTIAL_SUFFIXES
        .iter()
        .any(|suffix| stem.ends_with(suffix));
    has_suffix && !KEY_NAMES.contains(&last_letters.as_str())
}

fn lowercase_letters(text: &str) -> String {
    let letters: String = text.chars().filter(char::is_ascii_alphabetic).collect();
    letters.to_ascii_lowercase()
}
