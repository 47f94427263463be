//! Declares and validates the `[cors]` section. The doc comments of its fields are also user
//! documentation.

use http::{HeaderName, Uri};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    report::Report,
    value::{FromText, List, Located, ParseError},
};
use crate::proxy::reply::cors;

/// The `[cors]` section: access for browser scripts on other origins.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Cors {
    /// Exact origins, such as `https://shop.example`, whose scripts may send the key header and
    /// read oncegate's errors and replays. The upstream still sets the CORS headers of its own
    /// responses.
    allow_origins: List<Origin>,
    /// Also let these origins read the responses to requests with cookies
    /// (`credentials: "include"`).
    #[schemars(extend("default" = false))]
    allow_credentials: Located<bool>,
}

impl Cors {
    /// Validates the section. See [`cors::Settings::key_headers`] for `key_headers`.
    pub(super) fn resolve(
        &self,
        key_headers: Vec<HeaderName>,
        report: &mut Report,
    ) -> cors::Settings {
        let Self {
            allow_origins,
            allow_credentials,
        } = self;
        if allow_credentials.value
            && allow_origins.value.is_empty()
            && !report.is_invalid(allow_origins)
        {
            report
                .error(
                    allow_credentials.span.clone(),
                    "`allow_credentials` requires `allow_origins`",
                )
                .hint(
                    "list the origins of your pages: `allow_origins = [\"https://shop.example\"]`",
                );
        }
        cors::Settings {
            allow_origins: allow_origins
                .value
                .iter()
                .map(|origin| origin.value.0.clone())
                .collect(),
            allow_credentials: allow_credentials.value,
            key_headers,
        }
    }
}

/// An origin as browsers serialize it: in lower case and without a default port (RFC 6454 §6.2).
#[derive(Clone, PartialEq)]
struct Origin(String);

impl FromText for Origin {
    const EXPECTED: &'static str = "an origin like \"https://shop.example\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.contains('*') {
            let hint = "list each origin, such as `https://shop.example`";
            return Err(ParseError::new("an origin cannot contain a wildcard").hint(hint));
        }
        serialize_origin(&text.to_ascii_lowercase()).map(Self).ok_or_else(|| {
            let hint =
                "use `SCHEME://HOST` or `SCHEME://HOST:PORT`, in ASCII and without a path or \
                 trailing slash";
            ParseError::new("invalid origin").hint(hint)
        })
    }
}

fn serialize_origin(text: &str) -> Option<String> {
    let uri: Uri = text.parse().ok()?;
    let (scheme, host) = (
        uri.scheme_str()?,
        uri.host().filter(|host| !host.is_empty())?,
    );
    let without_port = format!("{scheme}://{host}");
    let origin = uri.port_u16().map_or_else(
        || without_port.clone(),
        |port| format!("{without_port}:{port}"),
    );
    let has_default_port = matches!(
        (scheme, uri.port_u16()),
        ("http", Some(80)) | ("https", Some(443))
    );
    // A difference means that `text` has more than a scheme, host and port.
    (origin == text).then_some(if has_default_port {
        without_port
    } else {
        origin
    })
}
