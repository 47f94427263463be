//! The request's `Accept` chooses the format of a problem.

use serde_json::Value;

use crate::support::{
    client::{Req, Response},
    problems::{Problem, Problems},
    proxy::Proxy,
    upstream::Upstream,
};

const JSON: &str = "application/json";
const PROBLEM_JSON: &str = "application/problem+json";
const TEXT: &str = "text/plain; charset=utf-8";
const HTML: &str = "text/html; charset=utf-8";

const NAVIGATION: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

/// Asserts that `response` says the same as `problem`, in the format `media_type`.
#[track_caller]
fn assert_format(problem: &Response, response: &Response, media_type: &str) {
    assert_eq!(response.status, problem.status, "{response:?}");
    assert_eq!(response.headers("content-type"), [media_type]);
    for name in ["idempotency-status", "cache-control", "content-language"] {
        assert_eq!(response.header(name), problem.header(name), "{name}");
    }
    assert_eq!(
        response.has_header("retry-after"),
        problem.has_header("retry-after")
    );

    let (document, text) = (problem.json(), response.text());
    match media_type {
        TEXT => assert_eq!(Vec::from_iter(text.lines()), lines_of(&document)),
        HTML => {
            let record_id = document["record_id"].as_str().unwrap_or_default();
            let reference = format!("Reference: {} {record_id}<", problem.problem_type());
            assert!(text.contains("We could not confirm this request"), "{text}");
            assert!(text.contains(&reference), "{text}");
        }
        _ => assert_eq!(text, problem.text()),
    }
}

fn lines_of(document: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, value) in document.as_object().unwrap() {
        match value {
            Value::String(text) => lines.push(format!("{name}: {text}")),
            Value::Object(_) => {
                lines.extend(lines_of(value).iter().map(|line| format!("{name}.{line}")));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) => {
                lines.push(format!("{name}: {value}"))
            }
        }
    }
    lines
}

#[test]
fn every_problem_type_has_each_format() {
    let formats = [
        (None, JSON),
        (Some("*/*"), JSON),
        (Some("text/xml"), TEXT),
        (Some(NAVIGATION), HTML),
    ];
    let accepts = formats.map(|(accept, _)| accept);

    for Problem {
        document,
        responses,
    } in Problems::collect(&accepts).all
    {
        let members = document.json();
        assert_eq!(document.headers("content-type"), [PROBLEM_JSON]);
        assert_eq!(members["message"], members["detail"]);
        assert_eq!(members.get("errors"), None);

        for ((accept, media_type), response) in formats.into_iter().zip(responses) {
            // A health check recognizes a loop by this media type.
            if accept.is_none() && document.status == 508 {
                assert_format(&document, &response, PROBLEM_JSON);
            } else {
                assert_format(&document, &response, media_type);
            }
        }
    }
}

#[test]
fn each_member_of_the_text_has_one_line() {
    let proxy = Proxy::builder(&Upstream::payments())
        .defaults(r#"key.pattern = "(?x)a\nstatus:\r\n201""#)
        .start();

    let text = proxy
        .send(&Req::pay("b").header("Accept", "application/soap+xml"))
        .text();

    assert!(text.contains("(?x)a"), "{text}");
    assert_eq!(text.lines().count(), 8, "{text}");
}

#[test]
fn error_json_replaces_every_format_but_the_page() {
    let proxy = Proxy::builder(&Upstream::payments())
        .defaults("error_json.failed = true")
        .start();

    for accept in [PROBLEM_JSON, "text/xml", "*/*"] {
        let response = proxy.send(&Req::pay("\"").header("Accept", accept));

        assert_eq!(response.headers("content-type"), [JSON]);
        assert_eq!(response.text(), r#"{"failed":true}"#);
    }
}
