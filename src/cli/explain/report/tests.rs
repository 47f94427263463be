//! Tests of `cli::explain::report`.

use std::path::Path;

use super::*;
use crate::config;

const CONFIG: &str = r#"
[upstream]
url = "http://127.0.0.1:9000"

[[route]]
name = "pay"
path = "/api/payments/{id}"
host = "*.example.com"
methods = ["POST"]
key = { required = true, pattern = "[a-z0-9-]+" }
scope = ["header:Authorization", "cookie:sid"]
fingerprint = { body = "json", ignore = ["/at"], headers = ["X-Tenant"] }
unknown = "retry"
in_flight = "wait"
retention = "7d"
max_request_body = "10B"

[[route]]
name = "ask"
path = "/ask"
unknown = "probe"
probe = { path = "/ask/{key}", executed = [200, "3xx"], settle = "2m" }
"#;

fn report_for(method: &str, target: &str, headers: &[&str], data: Option<&str>) -> String {
    let loaded = config::parse(CONFIG, "oncegate.toml", Path::new(""), &|_| None).expect("a valid file");
    let headers: Vec<String> = headers.iter().map(ToString::to_string).collect();
    let request = ExplainRequest::parse(method, target, &headers, data).expect("a request");
    explain(&loaded.settings, &request).0
}

#[test]
fn report_shows_probe_settings() {
    let report = report_for("POST", "/ask", &[HOST, AUTH, "Idempotency-Key: s3cret-1"], None);
    assert_line(&report, "", "in_flight reject, unknown probe, store_down reject");
    assert_line(&report, "", "probe GET /ask/{key}, executed 200 3xx");
    assert_line(&report, "", "not_executed 404, settle 2m");
}

#[track_caller]
fn assert_line(report: &str, label: &str, text: &str) {
    let line = format!("{label:<12} {text}");
    assert!(report.lines().any(|actual| actual == line), "no line {line:?} in\n{report}");
}

const AUTH: &str = "Authorization: Bearer hunter2";
const HOST: &str = "Host: api.example.com";

#[test]
fn protected_request_report_is_complete_and_omits_secrets() {
    let report = report_for("POST", "/api/payments/7?x=1", &[HOST, AUTH, "Idempotency-Key: s3cret-1"], Some("{}"));
    assert_line(&report, "request", "POST /api/payments/7?x=1");
    assert_line(&report, "host", "api.example.com");
    assert_line(&report, "route", "pay (*.example.com/api/payments/{id})");
    assert_line(&report, "policy", "mode enforce, methods POST");
    assert_line(&report, "", "key idempotency-key required, at most 255 bytes");
    assert_line(&report, "", "scope header:authorization cookie:sid, anonymous reject");
    assert_line(&report, "", "in_flight wait 10s, unknown retry, store_down reject");
    assert_line(&report, "", "lease 30s, retention 7d");
    assert_line(&report, "protected", "yes: idempotency-key carries a key of 8 bytes");
    assert_line(&report, "caller", "identified by header:authorization");
    assert!(report.contains("x-tenant, body (2 bytes, as json without /at; raw if parsing fails)"), "{report}");
    for secret in ["hunter2", "s3cret"] {
        assert!(!report.contains(secret), "{report}");
    }
    let hex = |label: &str| {
        let line = report.lines().find_map(|line| line.strip_prefix(label)).expect("the line").trim().to_owned();
        assert!(line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit()), "{line}");
        line
    };
    assert_ne!(hex("fingerprint"), hex("record ID"));
}

#[test]
fn rejections_and_bypasses_include_reason() {
    let key = "Idempotency-Key: k";
    let cases: [(&str, &[&str], Option<&str>, &str); 7] = [
        (
            "POST",
            &[HOST, AUTH],
            None,
            "rejected: 400 key-missing (the route has key.required = true, but the request has no key)",
        ),
        (
            "POST",
            &[HOST, AUTH, "Idempotency-Key: K!"],
            None,
            "rejected: 400 key-invalid (the key does not match key.pattern)",
        ),
        (
            "POST",
            &[HOST, key],
            None,
            "rejected: 400 caller-unknown (the request has no credential listed in `scope`; add one with -H or \
             --client-cert)",
        ),
        (
            "POST",
            &[HOST, AUTH, key],
            Some("12345678901"),
            "rejected: 413 request-too-large (the body is larger than max_request_body = 10B)",
        ),
        (
            "PUT",
            &[HOST, AUTH, "X-HTTP-Method-Override: post"],
            None,
            "rejected: 400 request-invalid (a method-override header selects a method that requires a key)",
        ),
        ("GET", &[HOST], None, "no: the method is not one of POST PATCH"),
        ("POST", &[AUTH], None, "no: the request has no idempotency-key header, and the key is optional"),
    ];
    for (method, headers, data, text) in cases {
        assert_line(&report_for(method, "/api/payments/7", headers, data), "protected", text);
    }
}

#[test]
fn url_sets_host_and_control_characters_are_replaced() {
    let report = report_for("POST", "http://a.example.com/api/payments/7", &[AUTH, "Idempotency-Key: k"], None);
    assert_line(&report, "host", "a.example.com");
    let report = report_for("POST", "/", &["Host: \u{9b}31m"], None);
    assert!(report.chars().all(|c| c == '\n' || !c.is_control()), "{report:?}");
}

#[test]
fn invalid_arguments_fail_without_echoing_headers() {
    let line = ["Authorization hunter2".to_owned()];
    let error = ExplainRequest::parse("POST", "/", &line, None).expect_err("not a header");
    assert_eq!(error.text, "error: header 1 is not of the form 'Name: value'\n");
    for (method, target) in [("PO ST", "/"), ("POST", "payments"), ("POST", "example.com:80"), ("POST", "*")] {
        let error = ExplainRequest::parse(method, target, &[], None).expect_err("refused");
        assert_eq!(error.exit, crate::cli::Exit::Usage, "{method} {target}");
    }
}
