//! Describes which parts of a request its fingerprint covers, for `oncegate explain`.
//!
//! An *echo* is a JSON value, such as a JSON-RPC ID, that the fingerprint ignores. It may differ in
//! a retry, and the replay then takes it from that retry.

use oncegate_core::idempotency::{
    Policy,
    identity::{
        echo::Echo,
        fingerprint::{format_of, selects_operation},
    },
    message::{JsonPointer, Message},
    policy::BodyFormat,
};

use super::{policy_summary::list, request::ExplainRequest};
use crate::cli::output::pluralize;

/// Says whether the request has a value at `pointer` that a replay can echo.
pub(super) fn describe_echo(pointer: &JsonPointer, request: &ExplainRequest) -> String {
    let field = pointer.as_str();
    let message = Message::request(&request.head(), &request.body);

    if Echo::find(pointer, &message).is_some() {
        format!("the fingerprint ignores the value of json:{field}, and a replay gets it")
    } else {
        format!("none: json:{field} is not a readable string or number of up to 255 bytes")
    }
}

/// Lists the parts of the request that its fingerprint covers.
pub(super) fn fingerprint_inputs(policy: &Policy, request: &ExplainRequest) -> String {
    let rules = &policy.fingerprint;
    let mut parts = vec!["method, host, path and query, Content-Type, Content-Encoding".to_owned()];

    // Besides the configured headers, a fingerprint always covers those that select an operation,
    // such as `SOAPAction` or a method override.
    let mut headers = rules.headers.clone();
    for name in request.headers.keys() {
        if selects_operation(name.as_str()) && !headers.contains(name) {
            headers.push(name.clone());
        }
    }
    if !headers.is_empty() {
        parts.push(list(&headers));
    }

    let bytes = pluralize(request.body.len(), "byte");
    let ignored = if rules.ignore.is_empty() {
        String::new()
    } else {
        format!(" without {}", list(&rules.ignore))
    };
    // This is the configured format, except that `Auto` becomes `Json` if it detects JSON.
    let format = format_of(rules, &request.headers, &request.body);
    let body = match format {
        BodyFormat::Auto => format!("body ({bytes}, raw unless multipart)"),
        BodyFormat::Raw => format!("body ({bytes}, raw)"),
        kind @ (BodyFormat::Json | BodyFormat::Xml | BodyFormat::Form) => {
            format!("body ({bytes}, as {kind}{ignored}; raw if parsing fails)")
        }
        BodyFormat::Multipart => format!("body ({bytes}, as multipart; raw if parsing fails)"),
        BodyFormat::None => "not the body".to_owned(),
    };
    parts.push(body);

    parts.join(", ")
}
