//! Declares and validates the `[cors]` section. The doc comments of its fields are also user
//! documentation.

use http::{HeaderName, Uri};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    sink::Sink,
    value::{FromText, List, Located, ParseError},
};
use crate::proxy::reply::cors;

/// The `[cors]` section: access for browser scripts on other origins.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Cors {
    /// Scripts on these origins may send the key header, and read oncegate's errors and replays.
    /// Each entry is an exact origin, such as `https://shop.example`. The upstream still sets the
    /// CORS headers of its own responses.
    allow_origins: List<Origin>,
    /// With `true`, these origins may also read the responses to requests with cookies
    /// (`credentials: "include"`).
    #[schemars(extend("default" = false))]
    allow_credentials: Located<bool>,
}

impl Cors {
    /// Validates the section and builds its settings. `key_headers` are the request headers that
    /// carry an idempotency key or a cancellation, which the allowed origins may send.
    pub(super) fn resolve(&self, key_headers: Vec<HeaderName>, sink: &mut Sink) -> cors::Settings {
        // An invalid list is empty too, but it has its own error.
        let has_no_origins =
            self.allow_origins.value.is_empty() && !sink.is_invalid(&self.allow_origins);
        if self.allow_credentials.value && has_no_origins {
            let span = self.allow_credentials.span.clone();
            let message = "`allow_credentials` requires `allow_origins`";
            let hint =
                "list the origins of your pages: `allow_origins = [\"https://shop.example\"]`";
            sink.error(span, message).hint(hint);
        }

        let origins = self.allow_origins.value.iter();
        cors::Settings {
            allow_origins: origins.map(|origin| origin.value.0.clone()).collect(),
            allow_credentials: self.allow_credentials.value,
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

        let Some(origin) = serialize_origin(&text.to_ascii_lowercase()) else {
            let hint = "use `SCHEME://HOST` or `SCHEME://HOST:PORT`, in ASCII and without a path \
                        or trailing slash";
            return Err(ParseError::new("invalid origin").hint(hint));
        };
        Ok(Self(origin))
    }
}

/// Returns the origin `text` without its default port, or `None` if `text` is not an origin.
fn serialize_origin(text: &str) -> Option<String> {
    let uri: Uri = text.parse().ok()?;
    let scheme = uri.scheme_str()?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    let port = uri.port_u16();

    let without_port = format!("{scheme}://{host}");
    let origin = match port {
        Some(port) => format!("{without_port}:{port}"),
        None => without_port.clone(),
    };
    // A difference means that `text` has more than a scheme, host and port.
    if origin != text {
        return None;
    }

    let has_default_port = matches!((scheme, port), ("http", Some(80)) | ("https", Some(443)));
    if has_default_port {
        Some(without_port)
    } else {
        Some(origin)
    }
}
