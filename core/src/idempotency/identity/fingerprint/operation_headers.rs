//! The headers that select what the upstream does with a request, as the method and the path do.
//!
//! An underscore in a name counts as a hyphen, because CGI, WSGI, Rack and PHP treat them alike.
//!
//! The tests of the parent module cover this file.

use http::{HeaderMap, Method};

use crate::idempotency::message::request::is_same_name;

/// Headers that some frameworks use in place of the request method.
const METHOD_OVERRIDES: [&str; 3] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
];

/// Headers that name one of several operations at the same URL: those of Next.js Server Actions,
/// SOAP 1.1 (§6.1.1) and AWS's JSON protocols.
const OPERATION_HEADERS: [&str; 3] = ["next-action", "soapaction", "x-amz-target"];

/// Returns whether the lowercase header `name` is a method override or names the operation. Such a
/// header is part of every fingerprint.
pub fn selects_operation(name: &str) -> bool {
    let names_operation = OPERATION_HEADERS
        .iter()
        .any(|canonical| is_same_name(canonical, name));

    names_operation || is_method_override(name)
}

/// Returns whether the lowercase header `name` is a method override.
fn is_method_override(name: &str) -> bool {
    METHOD_OVERRIDES
        .iter()
        .any(|canonical| is_same_name(canonical, name))
}

/// Returns the valid methods in all method override headers, in uppercase.
///
/// Every list element is included, because some frameworks use the first and others the last.
pub(crate) fn overriding_methods(headers: &HeaderMap) -> impl Iterator<Item = Method> + '_ {
    headers
        .keys()
        .filter(|name| is_method_override(name.as_str()))
        .flat_map(|name| headers.get_all(name))
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b','))
        .map(|element| element.trim_ascii().to_ascii_uppercase())
        .filter_map(|name| Method::from_bytes(&name).ok())
}
