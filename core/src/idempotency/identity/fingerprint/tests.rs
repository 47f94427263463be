//! Tests for request fingerprints.

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use proptest::prelude::*;

use super::{Fingerprint, overriding_methods};
use crate::idempotency::{
    RequestHead,
    message::JsonPointer,
    policy::{BodyFormat, FingerprintRules},
};

/// A request builder for fingerprint tests.
#[derive(Clone, Debug, PartialEq)]
struct Request {
    method: String,
    authority: String,
    target: String,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

fn request() -> Request {
    Request {
        method: "POST".into(),
        authority: "api.example".into(),
        target: "/pay?a=1".into(),
        headers: vec![("content-type", "application/json".into())],
        body: br#"{"amount":1,"to":"x"}"#.to_vec(),
    }
}

impl Request {
    fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    fn content_type(mut self, value: &str) -> Self {
        self.headers.retain(|(name, _)| *name != "content-type");
        self.header("content-type", value)
    }

    fn body(self, body: impl AsRef<[u8]>) -> Self {
        Self {
            body: body.as_ref().to_vec(),
            ..self
        }
    }

    fn fingerprint(&self, rules: &FingerprintRules) -> Fingerprint {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            headers.append(
                HeaderName::from_static(name),
                HeaderValue::from_bytes(value.as_bytes()).unwrap(),
            );
        }
        let head = RequestHead {
            method: &Method::from_bytes(self.method.as_bytes()).unwrap(),
            authority: &self.authority,
            target: &self.target,
            headers: &headers,
        };
        Fingerprint::compute(rules, &head, &self.body)
    }

    fn raw(&self) -> Fingerprint {
        self.fingerprint(&rules(BodyFormat::Raw))
    }
}

fn rules(body: BodyFormat) -> FingerprintRules {
    FingerprintRules {
        body,
        ignore: Vec::new(),
        headers: Vec::new(),
        detects_json: true,
        echo: None,
    }
}

fn rules_with_headers(names: &[&'static str]) -> FingerprintRules {
    FingerprintRules {
        headers: names
            .iter()
            .map(|name| HeaderName::from_static(name))
            .collect(),
        ..rules(BodyFormat::Raw)
    }
}

fn assert_all_different(fingerprints: impl IntoIterator<Item = Fingerprint>) {
    let fingerprints: Vec<_> = fingerprints.into_iter().collect();
    for (index, one) in fingerprints.iter().enumerate() {
        assert!(!fingerprints[..index].contains(one), "{index}");
    }
}

const FORMATS: [BodyFormat; 5] = [
    BodyFormat::Raw,
    BodyFormat::Json,
    BodyFormat::Form,
    BodyFormat::Multipart,
    BodyFormat::None,
];

// Method, target and headers

#[test]
fn fingerprint_is_deterministic() {
    for form in FORMATS {
        assert_eq!(
            request().fingerprint(&rules(form)),
            request().fingerprint(&rules(form)),
            "{form:?}"
        );
    }
}

#[test]
fn fingerprint_is_stable_across_versions() {
    // If these change, retries that span an upgrade are rejected with 422.
    let hex = |fingerprint: Fingerprint| {
        fingerprint
            .0
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    assert_eq!(
        FORMATS.map(|form| hex(request().fingerprint(&rules(form)))),
        GOLDEN
    );
}

const GOLDEN: [&str; 5] = [
    "061c9009dcce1821cc5fdbd6e365f15b803655c21f0d06cf2b6269a44b6ed2a7",
    "26c092cab52143a34d2bff0d6483231ff78365e163722e9add5d123d78341498",
    "061c9009dcce1821cc5fdbd6e365f15b803655c21f0d06cf2b6269a44b6ed2a7",
    "061c9009dcce1821cc5fdbd6e365f15b803655c21f0d06cf2b6269a44b6ed2a7",
    "28883399cb260a81529bb1e3de422263f374c745920f6f61805488fc29c2cb51",
];

#[test]
fn covers_method_authority_path_query_and_body() {
    assert_all_different([
        request().raw(),
        Request {
            method: "PATCH".into(),
            ..request()
        }
        .raw(),
        Request {
            authority: "api2.example".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay2?a=1".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay?a=2".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay?a=1&b=2".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay?".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay//?a=1".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/pay?a=1/".into(),
            ..request()
        }
        .raw(),
        Request {
            target: "/p%61y?a=1".into(),
            ..request()
        }
        .raw(),
        request().body("").raw(),
        request().body(" ").raw(),
    ]);
}

#[test]
fn trailing_slash_is_ignored() {
    assert_eq!(
        request().raw(),
        Request {
            target: "/pay/?a=1".into(),
            ..request()
        }
        .raw()
    );
}

#[test]
fn authority_case_and_default_port_are_ignored() {
    for authority in [
        "API.example",
        "api.example:80",
        "Api.Example:443",
        "api.example:",
    ] {
        assert_eq!(
            request().raw(),
            Request {
                authority: authority.into(),
                ..request()
            }
            .raw(),
            "{authority}"
        );
    }
    let fingerprint = |authority: &str| {
        Request {
            authority: authority.into(),
            ..request()
        }
        .raw()
    };
    assert_eq!(
        fingerprint("[2001:DB8::80]:80"),
        fingerprint("[2001:db8::80]")
    );
    assert_all_different([
        fingerprint("api.example"),
        fingerprint("api.example:8080"),
        fingerprint("api.example:180"),
        fingerprint("api.example:081"),
        fingerprint(""),
    ]);
    assert_all_different([
        fingerprint("[2001:db8::80]"),
        fingerprint("[2001:db8:]"),
        fingerprint("[2001:db8::]"),
    ]);
}

#[test]
fn covers_method_override_headers() {
    let mut all = vec![request().raw()];
    for name in METHOD_OVERRIDES {
        all.push(request().header(name, "").raw());
        all.push(request().header(name, "DELETE").raw());
        all.push(request().header(name, "delete").raw());
        all.push(
            request()
                .header(name, "DELETE")
                .header(name, "DELETE")
                .raw(),
        );
        all.push(request().header(name, "DELETE, DELETE").raw());
    }
    assert_all_different(all);
}

const METHOD_OVERRIDES: [&str; 3] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
];

/// Spellings with underscores, which CGI treats as method override headers.
const ALIASES: [&str; 5] = [
    "x_http_method_override",
    "x_http_method",
    "x_method_override",
    "x-http_method-override",
    "x-http_method",
];

#[test]
fn covers_underscore_aliases_of_method_overrides() {
    let mut all = vec![request().raw()];
    all.extend(METHOD_OVERRIDES.map(|name| request().header(name, "PUT").raw()));
    for name in ALIASES {
        all.push(request().header(name, "").raw());
        all.push(request().header(name, "PUT").raw());
        all.push(request().header(name, "PUT").header(name, "PUT").raw());
        all.push(
            request()
                .header("x-http-method", "PUT")
                .header(name, "PUT")
                .raw(),
        );
    }
    all.push(
        request()
            .header("x_http_method", "PUT")
            .header("x_method_override", "PATCH")
            .raw(),
    );
    assert_all_different(all);
    // Header order and similar but unrelated names are ignored.
    assert_eq!(
        request()
            .header("x_http_method", "PUT")
            .header("x_method_override", "PATCH")
            .raw(),
        request()
            .header("x_method_override", "PATCH")
            .header("x_http_method", "PUT")
            .raw(),
    );
    assert_eq!(
        request().raw(),
        request()
            .header("x_http_methods", "PUT")
            .header("x_method", "PUT")
            .raw()
    );
}

#[test]
fn covers_headers_that_name_the_operation() {
    let mut all = vec![request().raw()];
    for name in ["next-action", "next_action", "soapaction", "x-amz-target"] {
        all.push(request().header(name, "").raw());
        all.push(request().header(name, "pay").raw());
        all.push(request().header(name, "refund").raw());
    }

    assert_all_different(all);
}

#[test]
fn operation_header_is_not_a_method_override() {
    let name = HeaderName::from_static("soapaction");
    let headers = HeaderMap::from_iter([(name, HeaderValue::from_static("POST"))]);

    assert_eq!(overriding_methods(&headers).count(), 0);
}

#[test]
fn overriding_methods_returns_every_list_element() {
    let overrides = |lines: &[(&'static str, &str)]| {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(
                HeaderName::from_static(name),
                HeaderValue::from_str(value).unwrap(),
            );
        }
        let mut methods: Vec<String> = overriding_methods(&headers)
            .map(|method| method.to_string())
            .collect();
        methods.sort_unstable();
        methods.join(" ")
    };
    for name in METHOD_OVERRIDES.into_iter().chain(ALIASES) {
        for (value, methods) in [
            ("POST", "POST"),
            ("post", "POST"),
            (" \tPost ", "POST"),
            ("POST,", "POST"),
            (",,POST , x", "POST X"),
            ("delete,put", "DELETE PUT"),
            ("", ""),
            ("PO ST", ""),
        ] {
            assert_eq!(overrides(&[(name, value)]), methods, "{name}: {value}");
        }
        assert_eq!(
            overrides(&[
                (name, "PUT"),
                (name, "POST"),
                ("x-method-override", "PATCH")
            ]),
            "PATCH POST PUT",
            "{name}"
        );
    }
    assert_eq!(
        overrides(&[
            ("x-http-methods", "POST"),
            ("method-override", "POST"),
            ("x.http.method", "POST")
        ]),
        ""
    );
}

#[test]
fn covers_content_type_except_boundary() {
    assert_all_different(
        [
            "application/json",
            "application/json; charset=utf-8",
            "application/JSON",
            "text/plain",
        ]
        .map(|it| request().content_type(it).raw()),
    );
    let multipart = |boundary: &str| {
        request()
            .content_type(&format!("multipart/form-data; boundary={boundary}"))
            .body("x")
    };
    for form in FORMATS {
        assert_eq!(
            multipart("a").fingerprint(&rules(form)),
            multipart("b").fingerprint(&rules(form)),
            "{form:?}"
        );
    }
}

#[test]
fn covers_content_encoding() {
    let encoded = |coding: &str| request().header("content-encoding", coding).raw();
    assert_all_different([
        request().raw(),
        encoded(""),
        encoded("identity"),
        encoded("gzip"),
        encoded("br"),
    ]);
}

#[test]
fn other_headers_are_ignored() {
    let other = request()
        .header("user-agent", "x")
        .header("authorization", "y")
        .header("date", "z")
        .header("cookie", "c=1");
    assert_eq!(request().raw(), other.header("idempotency-key", "k").raw());
}

#[test]
fn covers_configured_headers() {
    let listed = rules_with_headers(&["if-match", "prefer"]);
    assert_all_different([
        request().fingerprint(&listed),
        request().header("if-match", "").fingerprint(&listed),
        request().header("prefer", "").fingerprint(&listed),
        request().header("if-match", "a").fingerprint(&listed),
        request().header("prefer", "a").fingerprint(&listed),
        request()
            .header("if-match", "a")
            .header("if-match", "b")
            .fingerprint(&listed),
        request()
            .header("if-match", "b")
            .header("if-match", "a")
            .fingerprint(&listed),
        request().header("if-match", "a, b").fingerprint(&listed),
        request()
            .header("if-match", "a")
            .header("prefer", "b")
            .fingerprint(&listed),
    ]);
}

#[test]
fn order_of_configured_headers_is_ignored() {
    let request = request().header("if-match", "a").header("prefer", "b");
    let one = request.fingerprint(&rules_with_headers(&["if-match", "prefer"]));
    assert_eq!(
        one,
        request.fingerprint(&rules_with_headers(&["prefer", "if-match", "prefer"]))
    );
}

#[test]
fn whitespace_around_values_is_ignored() {
    let listed = rules_with_headers(&["prefer"]);
    assert_eq!(
        request().header("prefer", "a").fingerprint(&listed),
        request().header("prefer", " a\t").fingerprint(&listed)
    );
    assert_eq!(
        request().content_type("a/b").raw(),
        request().content_type(" a/b ").raw()
    );
}

#[test]
fn debug_output_shows_no_digest() {
    assert_eq!(format!("{:?}", request().raw()), "Fingerprint(…)");
}

// Body

#[test]
fn raw_bodies_are_compared_byte_for_byte() {
    assert_ne!(
        request().body(r#"{"a":1}"#).raw(),
        request().body(r#"{"a": 1}"#).raw()
    );
}

#[test]
fn format_none_ignores_body() {
    let none = rules(BodyFormat::None);
    assert_eq!(
        request().fingerprint(&none),
        request().body("other").fingerprint(&none)
    );
    assert_ne!(
        request().fingerprint(&none),
        Request {
            target: "/other".into(),
            ..request()
        }
        .fingerprint(&none)
    );
}

#[test]
fn json_bodies_are_canonicalized() {
    let json = rules(BodyFormat::Json);
    let one = request()
        .body(r#"{"amount":1.0,"to":"x"}"#)
        .fingerprint(&json);
    assert_eq!(
        one,
        request()
            .body("{ \"to\": \"\\u0078\",\n \"amount\": 1.0 }")
            .fingerprint(&json)
    );
    assert_ne!(
        one,
        request()
            .body(r#"{"amount":1,"to":"x"}"#)
            .fingerprint(&json)
    );
}

#[test]
fn invalid_json_is_compared_raw() {
    let json = rules(BodyFormat::Json);
    for (one, two) in [
        ("{\"a\":1,\"a\":2}", "{\"a\":1, \"a\":2}"),
        ("{\"a\":1} x", "{\"a\": 1} x"),
        ("\u{feff}{}", "\u{feff}{ }"),
        ("", " "),
        ("<a/>", "<a />"),
    ] {
        assert_ne!(
            request().body(one).fingerprint(&json),
            request().body(two).fingerprint(&json),
            "{one}"
        );
        assert_eq!(
            request().body(one).fingerprint(&json),
            request().body(one).fingerprint(&json),
            "{one}"
        );
    }
}

#[test]
fn raw_body_cannot_collide_with_canonical_body() {
    let json = rules(BodyFormat::Json);
    let canonical = super::json::canonical(&request().body, &[]).unwrap();
    assert_ne!(
        request().fingerprint(&json),
        request().body(canonical).fingerprint(&json)
    );
    assert_ne!(request().fingerprint(&json), request().raw());
}

#[test]
fn ignored_json_members_are_omitted() {
    let json = FingerprintRules {
        ignore: vec!["/meta/sent_at".into()],
        ..rules(BodyFormat::Json)
    };
    let one = request()
        .body(r#"{"a":1,"meta":{"sent_at":1}}"#)
        .fingerprint(&json);
    assert_eq!(
        one,
        request()
            .body(r#"{"a":1,"meta":{"sent_at":2}}"#)
            .fingerprint(&json)
    );
    assert_ne!(
        one,
        request()
            .body(r#"{"a":2,"meta":{"sent_at":1}}"#)
            .fingerprint(&json)
    );
}

/// Returns whether `rules` compare the body of `request` as JSON.
fn is_compared_as_json(request: &Request, other_rules: &FingerprintRules) -> bool {
    let fingerprint = request.fingerprint(other_rules);
    let is_json = fingerprint == request.fingerprint(&rules(BodyFormat::Json));

    assert_eq!(is_json, fingerprint != request.raw());
    is_json
}

#[test]
fn auto_detects_json_by_its_content_type() {
    for (content_type, expected) in [
        ("application/json", true),
        ("Application/JSON ; charset=utf-8", true),
        ("application/merge-patch+json", true),
        ("text/json", true),
        ("application/x-ndjson", false),
        ("application/x-www-form-urlencoded", false),
        ("multipart/x+json", false),
        ("text/plain; type=application/json", false),
    ] {
        let request = request().content_type(content_type);

        let is_json = is_compared_as_json(&request, &rules(BodyFormat::Auto));
        assert_eq!(is_json, expected, "{content_type}");
    }

    let repeated = request().header("content-type", "application/json");
    assert!(!is_compared_as_json(&repeated, &rules(BodyFormat::Auto)));
}

#[test]
fn auto_detects_only_objects_and_arrays_of_up_to_64_kib() {
    let of_length = |length: usize| format!("[{}]", " ".repeat(length - 2));

    for (body, expected) in [
        (" \n{}".to_owned(), true),
        (of_length(65_536), true),
        (of_length(65_537), false),
        (r#""&op=pay&""#.to_owned(), false),
    ] {
        let is_json = is_compared_as_json(&request().body(&body), &rules(BodyFormat::Auto));
        assert_eq!(is_json, expected, "{} bytes", body.len());
    }
}

#[test]
fn auto_compares_json_raw_if_detection_is_off() {
    let without_detection = FingerprintRules {
        detects_json: false,
        ..rules(BodyFormat::Auto)
    };

    assert!(!is_compared_as_json(&request(), &without_detection));
}

fn rules_with_echo(body: BodyFormat) -> FingerprintRules {
    FingerprintRules {
        echo: JsonPointer::parse("/amount").ok(),
        ..rules(body)
    }
}

#[test]
fn fingerprint_with_an_echo_is_stable_across_versions() {
    let hash = |format| hex::encode(request().fingerprint(&rules_with_echo(format)).0);

    assert_eq!(
        hash(BodyFormat::Auto),
        "1c831f9c6528787c4ca4c43149cd3bae49344870e35689f499d4d4376f94263d"
    );
    assert_eq!(
        hash(BodyFormat::Raw),
        "e16d0ff662ef37189fc26727d91b086dbee847c6d14c5c03bc74eca7f0cccdcc"
    );
}

#[test]
fn echoed_value_is_ignored_in_every_format_but_its_presence_is_not() {
    for format in FORMATS.into_iter().chain([BodyFormat::Auto]) {
        let fingerprint = |body: &str| request().body(body).fingerprint(&rules_with_echo(format));

        let with_number = fingerprint(r#"{"amount":0}"#);
        assert_eq!(with_number, fingerprint(r#"{"amount":"a"}"#), "{format}");
        assert_ne!(with_number, fingerprint(r#"{"amount":null}"#), "{format}");
        assert_ne!(with_number, fingerprint("{}"), "{format}");
    }
}

#[test]
fn rest_of_a_body_with_an_echo_is_compared_as_configured() {
    for (format, length, is_normalized) in [
        (BodyFormat::Auto, 64 << 10, true),
        (BodyFormat::Auto, (64 << 10) + 1, false),
        (BodyFormat::Json, 1 << 20, true),
        (BodyFormat::Json, (1 << 20) + 1, false),
        (BodyFormat::Raw, 100, false),
    ] {
        let first = r#"{"amount":1,"to":"x"}"#;
        let padding = " ".repeat(length - first.len());
        let fingerprint = |body: &str| {
            let padded = request().body(format!("{body}{padding}"));
            padded.fingerprint(&rules_with_echo(format))
        };

        let original = fingerprint(first);
        assert_eq!(original, fingerprint(r#"{"amount":1000,"to":"x"}"#));
        assert_ne!(original, fingerprint(r#"{"amount":1,"to":"y"}"#));

        let reordered = fingerprint(r#"{"to":"x","amount":2}"#);
        assert_eq!(original == reordered, is_normalized, "{format} {length}");
    }
}

const FORM: &str = "application/x-www-form-urlencoded";

#[test]
fn forms_are_compared_by_their_pairs() {
    let form = FingerprintRules {
        ignore: vec!["t".into()],
        ..rules(BodyFormat::Form)
    };
    let one = request()
        .content_type(FORM)
        .body("b=x+y&a=1&t=1")
        .fingerprint(&form);
    assert_eq!(
        one,
        request()
            .content_type(FORM)
            .body("t=2&a=1&b=x%20y")
            .fingerprint(&form)
    );
    assert_ne!(
        one,
        request()
            .content_type(FORM)
            .body("a=1&b=xy")
            .fingerprint(&form)
    );
    assert_ne!(
        one,
        request()
            .content_type(FORM)
            .body("a=1&a=1&b=x+y")
            .fingerprint(&form)
    );
}

#[test]
fn invalid_form_is_compared_raw() {
    let form = rules(BodyFormat::Form);
    let fingerprint = |content_type: &str, body: &str| {
        request()
            .content_type(content_type)
            .body(body)
            .fingerprint(&form)
    };
    assert_ne!(
        fingerprint(FORM, "a=%zz&b=1"),
        fingerprint(FORM, "b=1&a=%zz")
    );
    assert_ne!(
        fingerprint("application/json", r#"{"sum":"1+1"}"#),
        fingerprint("application/json", r#"{"sum":"1 1"}"#)
    );
    assert_ne!(
        fingerprint("text/plain", "b&a"),
        fingerprint("text/plain", "a&b")
    );
}

#[test]
fn form_field_boundaries_are_significant() {
    let form = rules(BodyFormat::Form);
    let fingerprint = |body: &str| request().content_type(FORM).body(body).fingerprint(&form);
    assert_all_different(
        ["a=bc", "ab=c", "abc=", "abc", "a=b&c=", "a=b&c", "a=b%26c"].map(fingerprint),
    );
}

fn multipart(boundary: &str, parts: &[&str]) -> Request {
    let mut body = String::new();
    for part in parts {
        body += &format!(
            "--{boundary}\r\nContent-Disposition: form-data; name=\"f\"\r\n\r\n{part}\r\n"
        );
    }
    body += &format!("--{boundary}--\r\n");
    request()
        .content_type(&format!("multipart/form-data; boundary={boundary}"))
        .body(body)
}

#[test]
fn multipart_bodies_are_compared_without_the_boundary() {
    let form = rules(BodyFormat::Multipart);
    let one = multipart("aaaa", &["1", "2"]).fingerprint(&form);
    assert_eq!(one, multipart("bbbb", &["1", "2"]).fingerprint(&form));
    assert_ne!(
        multipart("aaaa", &["1", "2"]).raw(),
        multipart("bbbb", &["1", "2"]).raw()
    );
    assert_all_different([
        one,
        multipart("aaaa", &["2", "1"]).fingerprint(&form),
        multipart("aaaa", &["12", ""]).fingerprint(&form),
        multipart("aaaa", &["1"]).fingerprint(&form),
        multipart("aaaa", &["1", "2", ""]).fingerprint(&form),
        multipart("aaaa", &[]).fingerprint(&form),
    ]);
}

#[test]
fn covers_multipart_preamble_and_epilogue() {
    let form = rules(BodyFormat::Multipart);
    let plain = multipart("aaaa", &["1"]);
    let body = String::from_utf8(plain.body.clone()).unwrap();
    let with = |body: String| plain.clone().body(body).fingerprint(&form);
    assert_all_different([
        plain.fingerprint(&form),
        with(format!("\r\n{body}")),
        with(format!("x\r\n{body}")),
        with(format!("{body}x")),
        with(body.trim_end().to_owned()),
    ]);
}

#[test]
fn invalid_multipart_is_compared_raw() {
    let form = rules(BodyFormat::Multipart);
    let (one, two) = (
        multipart("aaaa", &["1 --aaaa"]),
        multipart("bbbb", &["1 --bbbb"]),
    );
    assert_ne!(one.fingerprint(&form), two.fingerprint(&form));
    assert_eq!(one.fingerprint(&form), one.fingerprint(&form));
    let (one, two) = (request().body("{\"a\":1}"), request().body("{\"a\": 1}"));
    assert_ne!(one.fingerprint(&form), two.fingerprint(&form));
}

#[test]
fn same_bytes_with_different_boundary_differ() {
    let body = "--a\r\n\r\n1\r\n--b\r\n\r\n2\r\n--b--\r\n--a--\r\n";
    let with_boundary = |boundary: &str| {
        request()
            .content_type(&format!("multipart/form-data; boundary={boundary}"))
            .body(body)
    };
    for form in [
        BodyFormat::Raw,
        BodyFormat::Json,
        BodyFormat::Form,
        BodyFormat::Multipart,
    ] {
        assert_ne!(
            with_boundary("a").fingerprint(&rules(form)),
            with_boundary("b").fingerprint(&rules(form)),
            "{form:?}"
        );
    }
}

#[test]
fn compressed_body_is_compared_raw() {
    for coding in ["gzip", "identity, gzip", "GZIP", "br"] {
        for (form, one, two) in [
            (
                BodyFormat::Json,
                request().body("{}"),
                request().body("{ }"),
            ),
            (
                BodyFormat::Form,
                request().content_type(FORM).body("a&b"),
                request().content_type(FORM).body("b&a"),
            ),
            (
                BodyFormat::Multipart,
                multipart("aaaa", &["1"]),
                multipart("bbbb", &["1"]),
            ),
        ] {
            let [one, two] = [one, two].map(|it| {
                it.header("content-encoding", coding)
                    .fingerprint(&rules(form))
            });
            assert_ne!(one, two, "{coding} {form:?}");
        }
    }
}

#[test]
fn identity_encoded_body_is_parsed() {
    for coding in ["identity", "Identity", "", "identity, identity"] {
        let [one, two] = ["{}", "{ }"].map(|body| {
            request()
                .body(body)
                .header("content-encoding", coding)
                .fingerprint(&rules(BodyFormat::Json))
        });
        assert_eq!(one, two, "{coding}");
    }
}

// Boundaries between hashed parts

/// Headers of the generated requests. `request_from_parts` takes the method, a value for each of
/// these, then the authority, path, query and body.
const HEADERS: [&str; 8] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
    "content-type",
    "content-type",
    "content-encoding",
    "if-match",
    "if-match",
];

fn request_from_parts(parts: &[String]) -> Request {
    let (method, rest) = parts.split_first().unwrap();
    let (values, rest) = rest.split_at(HEADERS.len());
    let [authority, path, query, body] = rest else {
        unreachable!("four parts follow the header values")
    };
    Request {
        method: method.clone(),
        authority: authority.clone(),
        target: format!("/{path}?{query}"),
        headers: HEADERS.into_iter().zip(values.iter().cloned()).collect(),
        body: body.clone().into_bytes(),
    }
}

proptest! {
    #[test]
    fn moving_byte_between_parts_changes_fingerprint(
        texts in prop::collection::vec("[a-z]{2,5}", HEADERS.len() + 5),
        from in 0..HEADERS.len() + 5,
        to in 0..HEADERS.len() + 5,
        front: bool,
    ) {
        let mut moved = texts.clone();
        let byte = if front { Some(moved[from].remove(0)) } else { moved[from].pop() }.unwrap();
        if front { moved[to].push(byte) } else { moved[to].insert(0, byte) }
        let request = request_from_parts(&texts);
        for form in [BodyFormat::Raw, BodyFormat::Json, BodyFormat::Form, BodyFormat::Multipart] {
            let rules = FingerprintRules { body: form, ..rules_with_headers(&["if-match"]) };
            prop_assert_eq!(texts == moved, request.fingerprint(&rules) == request_from_parts(&moved).fingerprint(&rules));
        }
    }

    #[test]
    fn arbitrary_requests_do_not_panic(
        authority in "[a-z:\\[\\]0-9@]{0,12}",
        target in "[/?*a%]{0,8}",
        content_type in "(multipart/x; boundary=b|application/json|[ -~]{0,12})",
        coding in "(gzip|identity|[ -~]{0,6})?",
        body: Vec<u8>,
        ignore in prop::collection::vec("(/[a-z~01]{0,2}){0,3}", 0..3),
    ) {
        let request = Request { authority, target, ..request() }.content_type(&content_type).header("content-encoding", &coding).body(body);
        for form in FORMATS {
            let rules = FingerprintRules { ignore: ignore.clone(), ..rules(form) };
            prop_assert_eq!(request.fingerprint(&rules), request.fingerprint(&rules));
        }
    }

    #[test]
    fn changed_body_byte_changes_fingerprint(body in prop::collection::vec(any::<u8>(), 1..64), at: prop::sample::Index, flip in 1u8..) {
        let mut changed = body.clone();
        changed[at.index(body.len())] ^= flip;
        prop_assert_ne!(request().body(&body).raw(), request().body(&changed).raw());
    }
}
