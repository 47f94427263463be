//! Parses the values that are parts of HTTP: methods, requests, header names and statuses.

use http::{
    HeaderName, Method, StatusCode, Uri,
    uri::{PathAndQuery, Scheme},
};
use oncegate_core::idempotency::{
    FieldSource,
    policy::{AuthorizeRequest, ParseStatusError, StatusPattern},
};
use schemars::{Schema, json_schema};

use super::BoundedInt;
use crate::{
    config::value::{FromText, ParseError},
    upstream::{HealthUri, Origin},
};

impl FromText for Method {
    const EXPECTED: &'static str = "a method like \"POST\"";
    const PATTERN: &'static str = "^[A-Z0-9_-]+$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let not_a_method = || {
            ParseError::new(format!("`{text}` is not a method"))
                .hint("list the methods one by one, such as `POST` and `PATCH`")
        };
        let method = Self::from_bytes(text.as_bytes()).map_err(|_| not_a_method())?;

        // HTTP allows names such as `*`, `POST|PUT` and `ANY`. They look like patterns, but would
        // match no real request, and so protect nothing.
        let uppercase = text.to_ascii_uppercase();
        let is_word = text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        if !is_word || matches!(uppercase.as_str(), "ANY" | "ALL") {
            return Err(not_a_method());
        }

        if uppercase != text {
            let hint = format!("did you mean `{uppercase}`?");
            return Err(ParseError::new(format!("method `{text}` must be uppercase")).hint(hint));
        }

        if matches!(method, Self::CONNECT | Self::TRACE) {
            let message =
                format!("`{text}` cannot be protected: oncegate never forwards this method");
            return Err(ParseError::new(message));
        }

        Ok(method)
    }
}

impl FromText for AuthorizeRequest {
    const EXPECTED: &'static str = "a request like \"GET /me\"";
    // The setting is optional, and the empty string clears it.
    const PATTERN: &'static str = "^$|^(GET|HEAD) /";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let message = "the authorization request must use GET or HEAD";
        parse_request(text, &[Method::GET, Method::HEAD], message)
    }
}

/// The value of `forward_auth.request`.
#[derive(Clone)]
pub(in crate::config) struct LookupRequest(pub(in crate::config) AuthorizeRequest);

impl FromText for LookupRequest {
    const EXPECTED: &'static str = AuthorizeRequest::EXPECTED;
    const PATTERN: &'static str = "^$|^(GET|HEAD|POST) /";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let message = "the lookup must use GET, HEAD or POST";
        parse_request(text, &[Method::GET, Method::HEAD, Method::POST], message).map(Self)
    }
}

/// `wrong_method` is the message for a method that `methods` lacks.
fn parse_request(
    text: &str,
    methods: &[Method],
    wrong_method: &str,
) -> Result<AuthorizeRequest, ParseError> {
    let invalid = |message: &str| ParseError::new(message).hint("for example `GET /me`");

    let Some((method_name, path)) = text.split_once(' ') else {
        return Err(invalid("expected a method and a path"));
    };
    let Some(method) = methods.iter().find(|method| *method == method_name) else {
        let hint = "for example `GET /me`; to identify callers without such an endpoint, see \
                    docs/guides/caller-scope.md#globally-unique-keys";
        return Err(ParseError::new(wrong_method).hint(hint));
    };

    // Every caller would get the ID of the same text.
    if let Some(name) = field_placeholder(path) {
        let message = format!("`{{{name}}}` is not replaced in this URL");
        let hint = "the request carries the caller's headers; a lookup can also send them in \
                    `forward_auth.body`";
        return Err(ParseError::new(message).hint(hint));
    }

    // The parser silently drops a fragment, which the comparison with `path` detects.
    if let Ok(target) = path.parse::<PathAndQuery>()
        && path.starts_with('/')
        && target.as_str() == path
    {
        return Ok(AuthorizeRequest {
            method: method.clone(),
            target,
        });
    }

    let message = "the request target must be a percent-encoded path starting with `/`";
    Err(invalid(message))
}

/// Returns the first placeholder for a field in `target`, such as `header:X-Token`. Within other
/// braces, such text is GraphQL, as in `{user(by:{form:web}){id}}`, unless it is in quotes.
fn field_placeholder(target: &str) -> Option<&str> {
    let mut depth = 0_usize;

    for (index, character) in target.char_indices() {
        if character == '}' {
            depth = depth.saturating_sub(1);
        } else if character == '{' {
            let (before, after) = (&target[..index], &target[index + 1..]);
            let is_graphql = depth > 0 && !before.ends_with('"') && !before.ends_with("%22");
            let (name, _) = after.split_once('}')?;

            if !is_graphql && !name.contains('{') && name.parse::<FieldSource>().is_ok() {
                return Some(name);
            }
            depth += 1;
        }
    }
    None
}

impl FromText for HealthUri {
    const EXPECTED: &'static str = "a path like \"/health\", or a URL";
    const PATTERN: &'static str = "^(/|https?://)";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let invalid = |message: &str| {
            ParseError::new(message).hint("for example `/health` or `https://example.com/health`")
        };
        let malformed = || invalid("expected a percent-encoded path starting with `/`, or a URL");

        // The parser silently drops a fragment.
        if text.contains('#') {
            return Err(malformed());
        }
        let uri = text.parse::<Uri>().map_err(|_| malformed())?.into_parts();

        let origin = match (uri.scheme, uri.authority) {
            (None, None) if text.starts_with('/') => None,
            (Some(_), Some(authority)) if authority.as_str().contains('@') => {
                return Err(invalid("the health check cannot send credentials"));
            }
            (Some(_), Some(authority))
                if authority != authority.host() && authority.port().is_none() =>
            {
                return Err(invalid("the port must be a number up to 65535"));
            }
            (Some(scheme), Some(authority)) if [Scheme::HTTP, Scheme::HTTPS].contains(&scheme) => {
                Some(Origin { scheme, authority })
            }
            (_, _) => return Err(malformed()),
        };

        let target = uri.path_and_query.ok_or_else(malformed)?;
        Ok(Self { target, origin })
    }
}

/// Framing, routing and hop-by-hop headers (RFC 9110 §7.6.1). Proxies may change them, so the
/// configuration cannot refer to them.
const FORBIDDEN_HEADERS: [&str; 12] = [
    "cdn-loop",
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "via",
];

impl FromText for HeaderName {
    const EXPECTED: &'static str = "a header name";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let name = Self::from_bytes(text.as_bytes())
            .map_err(|_| ParseError::new(format!("`{text}` is not a valid header name")))?;

        if FORBIDDEN_HEADERS.contains(&name.as_str()) {
            let hint =
                "framing, routing and hop-by-hop headers can change in transit; use another header";
            return Err(ParseError::new(format!("`{text}` cannot be used here")).hint(hint));
        }

        Ok(name)
    }
}

/// The status returned when a key is reused for a different request: 422 or 409.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::config) struct MismatchStatus(pub(in crate::config) StatusCode);

impl FromText for MismatchStatus {
    const EXPECTED: &'static str = "422 or 409";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text {
            "422" => Ok(Self(StatusCode::UNPROCESSABLE_ENTITY)),
            "409" => Ok(Self(StatusCode::CONFLICT)),
            _ => Err(ParseError::new("`mismatch_status` must be 422 or 409")),
        }
    }

    fn schema() -> Schema {
        json_schema!({ "type": "integer", "enum": [422, 409] })
    }
}

/// The status returned when a retry can be neither executed nor replayed: 409 or 504.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::config) struct ConflictStatus(pub(in crate::config) StatusCode);

impl FromText for ConflictStatus {
    const EXPECTED: &'static str = "409 or 504";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text {
            "409" => Ok(Self(StatusCode::CONFLICT)),
            "504" => Ok(Self(StatusCode::GATEWAY_TIMEOUT)),
            _ => Err(ParseError::new("`conflict_status` must be 409 or 504")),
        }
    }

    fn schema() -> Schema {
        json_schema!({ "type": "integer", "enum": [409, 504] })
    }
}

/// The status of a final response, which excludes 1xx.
type StatusNumber = BoundedInt<200, 999>;

impl FromText for StatusPattern {
    const EXPECTED: &'static str = "a status like 404, \"4xx\" or \"411-415\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        // A number outside the range gets the error that names the range, which is more helpful
        // than one about the syntax. `i128` also covers negative and very large numbers.
        if text.parse::<i128>().is_ok() {
            StatusNumber::parse(text)?;
        }

        text.parse()
            .map_err(|error: ParseStatusError| ParseError::new(error.message).hint(error.hint))
    }

    fn schema() -> Schema {
        let class_or_range = json_schema!({
            "type": "string",
            "pattern": "^([2-9]xx|[2-9][0-9]{2}-[2-9][0-9]{2})$",
        });
        json_schema!({ "anyOf": [StatusNumber::schema(), class_or_range], "x-type": "status" })
    }
}
