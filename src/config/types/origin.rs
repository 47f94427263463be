//! Parses an entry of `cors.allow_origins`.

use http::Uri;

use crate::config::value::{FromText, ParseError};

#[derive(Clone, PartialEq)]
pub(in crate::config) enum Origin {
    /// The entry `*`.
    Any,
    /// An origin as browsers serialize it: in lower case and without a default port
    /// (RFC 6454 §6.2).
    Exact(String),
}

impl FromText for Origin {
    const EXPECTED: &'static str = "an origin like \"https://shop.example\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text == "*" {
            return Ok(Self::Any);
        }
        if text.contains('*') {
            let hint = "list each origin, such as `https://shop.example`";
            return Err(ParseError::new("an origin cannot contain a wildcard").hint(hint));
        }

        let Some(origin) = serialize_origin(&text.to_ascii_lowercase()) else {
            let hint = "use `SCHEME://HOST` or `SCHEME://HOST:PORT`, in ASCII and without a path \
                        or trailing slash";
            return Err(ParseError::new("invalid origin").hint(hint));
        };
        Ok(Self::Exact(origin))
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
