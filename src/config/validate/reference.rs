//! Parses and checks the `reference` setting. References are shown to operators, so they must not
//! be credentials.

use oncegate_core::idempotency::{
    FieldSource,
    identity::caller::is_credential_header,
    message::{ParseSourceError, request::is_same_name},
    policy::ReferenceSource,
    record::details::{MAX_REFERENCES, MAX_SOURCE_LEN},
};

use super::{header_of, reads_field};
use crate::config::{
    file::ConfigFile,
    report::Report,
    route_section::Rules,
    value::{FromText, ParseError},
};

/// Endings of the names of credentials, in lower case and without punctuation.
const CREDENTIAL_SUFFIXES: &str = "accesskey apikey appkey assertion auth authentication authkey \
     authorization bearer cardnumber cookie credential credentials cvc cvv functionskey jwt \
     masterkey passcode passphrase passwd password privatekey pwd secret secretkey sessionkey \
     signature subscriptionkey token";

/// Credentials that must match a whole name, because harmless names such as `checkout_session_id`
/// end with them.
const CREDENTIAL_NAMES: &str =
    "jsessionid otp pass phpsessid pin session sessionid sig xsession xsessionid";

/// Common names of idempotency keys. They end in `token`, but are not credentials.
const KEY_NAMES: [&str; 3] = ["clienttoken", "clientrequesttoken", "idempotencytoken"];

impl FromText for ReferenceSource {
    const EXPECTED: &'static str = "a source like \"json:/order_id\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.len() > MAX_SOURCE_LEN {
            return Err(ParseError::new(format!(
                "a reference source is limited to {MAX_SOURCE_LEN} bytes"
            )));
        }
        text.parse().map_err(|error: ParseSourceError| {
            let hint = if error == ParseSourceError::UnknownKind {
                "use `json:/POINTER`, `xml:/PATH`, `header:NAME`, `form:NAME`, `query:NAME`, \
                 `path` or `key`"
                    .to_owned()
            } else {
                error.to_string()
            };
            ParseError::new("invalid reference source").hint(hint)
        })
    }
}

/// Returns the sources in `rules`, and reports an error for each one that is not allowed.
pub(super) fn resolve(
    rules: &Rules,
    file: &ConfigFile,
    report: &mut Report,
) -> Vec<ReferenceSource> {
    let mut sources = Vec::new();
    for entry in &rules.reference.value {
        let (source, span) = (&entry.value, entry.span.clone());
        if let ReferenceSource::Field(field) = source
            && let Some(cause) = credential_cause(field, file)
        {
            let hint = "references are stored and shown to operators; use a business identifier \
                 such as an order ID";
            report
                .error(span, format!("`{source}` cannot be a reference: {cause}"))
                .hint(hint);
        } else if sources.contains(source) {
            report
                .error(span, format!("`{source}` appears twice in `reference`"))
                .hint("remove one of them");
        } else if sources.len() == MAX_REFERENCES {
            let message = format!("`reference` has more than {MAX_REFERENCES} entries");
            report
                .error(span, message)
                .hint("list only the values that you need to find an operation");
        }
        sources.push(source.clone());
    }
    sources
}

/// Returns why `field` counts as a credential, if it does.
fn credential_cause(field: &FieldSource, file: &ConfigFile) -> Option<&'static str> {
    const CREDENTIAL_NAME: &str = "its name indicates a credential";
    let name = field.name();
    if let FieldSource::Header(header) = field {
        // Clients often send the same headers to every route, so the settings of all routes count.
        let in_scope = file
            .scope_sources()
            .filter_map(|source| header_of(&source.value));
        let in_forward_auth = file
            .all_rules()
            .flat_map(|rules| &rules.forward_auth.headers.value);
        let mut credentials = in_scope.chain(in_forward_auth.map(|entry| &entry.value));
        if credentials.any(|credential| is_same_name(credential.as_str(), name)) {
            return Some("`scope` or `forward_auth.headers` lists it as a credential");
        }
        if is_credential_header(header) {
            return Some(CREDENTIAL_NAME);
        }
    }
    if file
        .scope_sources()
        .any(|source| reads_field(&source.value, field))
    {
        return Some("`scope` lists it as a credential");
    }
    is_credential_name(name).then_some(CREDENTIAL_NAME)
}

/// `name` can have several segments, as in the JSON Pointer `/card/cvc` or the form field
/// `card[cvc]`.
pub(crate) fn is_credential_name(name: &str) -> bool {
    let letters = |text: &str| {
        text.replace(|c: char| !c.is_ascii_alphabetic(), "")
            .to_ascii_lowercase()
    };
    let (whole, last_segment) = (
        letters(name),
        letters(name.rsplit(['/', '[']).next().unwrap_or(name)),
    );
    // A wrapper such as `/token/value` is judged by the name before it.
    let whole = whole.trim_end_matches("value");
    let has_suffix = CREDENTIAL_SUFFIXES
        .split(' ')
        .any(|suffix| whole.ends_with(suffix));
    (has_suffix && !KEY_NAMES.contains(&last_segment.as_str()))
        || whole.contains("password")
        || CREDENTIAL_NAMES
            .split(' ')
            .any(|known| last_segment == known)
}
