//! Tests for request fingerprints.

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use proptest::prelude::*;

use super::{Fingerprint, overriding_methods};
use crate::idempotency::{
    Fields, Message, RequestHead,
    message::JsonPointer,
    policy::{BodyFormat, FingerprintRules},
};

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
    fn method(mut self, method: &str) -> Self {
        self.method = method.into();
        self
    }

    fn authority(mut self, authority: &str) -> Self {
        self.authority = authority.into();
        self
    }

    fn target(mut self, target: &str) -> Self {
        self.target = target.into();
        self
    }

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

    fn hashed_as(&self, format: BodyFormat) -> Fingerprint {
        self.fingerprint(&rules(format))
    }

    fn raw(&self) -> Fingerprint {
        self.hashed_as(BodyFormat::Raw)
    }
}

fn rules(body: BodyFormat) -> FingerprintRules {
    FingerprintRules {
        body,
        ignore: Vec::new(),
        headers: Vec::new(),
        detects_json: true,
        echo: None,
        credentials: Vec::new(),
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

const FORMATS_THAT_READ_THE_BODY: [BodyFormat; 4] = [
    BodyFormat::Raw,
    BodyFormat::Json,
    BodyFormat::Form,
    BodyFormat::Multipart,
];

const METHOD_OVERRIDES: [&str; 3] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
];

/// Spellings with underscores, which CGI treats as method override headers.
const UNDERSCORE_ALIASES: [&str; 5] = [
    "x_http_method_override",
    "x_http_method",
    "x_method_override",
    "x-http_method-override",
    "x-http_method",
];

// Method, target and headers

#[test]
fn fingerprint_is_deterministic() {
    for format in FORMATS {
        assert_eq!(
            request().hashed_as(format),
            request().hashed_as(format),
            "{format:?}"
        );
    }
}

#[test]
fn fingerprint_is_stable_across_versions() {
    // If these change, retries that span an upgrade are rejected with 422.
    const RAW: &str = "061c9009dcce1821cc5fdbd6e365f15b803655c21f0d06cf2b6269a44b6ed2a7";
    const JSON: &str = "26c092cab52143a34d2bff0d6483231ff78365e163722e9add5d123d78341498";
    const NONE: &str = "28883399cb260a81529bb1e3de422263f374c745920f6f61805488fc29c2cb51";

    let hash = |format| hex::encode(request().hashed_as(format).0);
    assert_eq!(hash(BodyFormat::Raw), RAW);
    assert_eq!(hash(BodyFormat::Json), JSON);
    assert_eq!(hash(BodyFormat::None), NONE);

    // The body is JSON, so these formats fall back to its raw bytes.
    assert_eq!(hash(BodyFormat::Form), RAW);
    assert_eq!(hash(BodyFormat::Multipart), RAW);
}

#[test]
fn covers_method_authority_path_query_and_body() {
    assert_all_different([
        request().raw(),
        request().method("PATCH").raw(),
        request().authority("api2.example").raw(),
        request().target("/pay2?a=1").raw(),
        request().target("/pay?a=2").raw(),
        request().target("/pay?a=1&b=2").raw(),
        request().target("/pay?").raw(),
        request().target("/pay").raw(),
        request().target("/pay//?a=1").raw(),
        request().target("/pay?a=1/").raw(),
        request().target("/p%61y?a=1").raw(),
        request().body("").raw(),
        request().body(" ").raw(),
    ]);
}

#[test]
fn trailing_slash_is_ignored() {
    assert_eq!(request().raw(), request().target("/pay/?a=1").raw());
}

#[test]
fn authority_case_and_default_port_are_ignored() {
    let hash = |authority: &str| request().authority(authority).raw();

    for spelling in [
        "API.example",
        "api.example:80",
        "Api.Example:443",
        "api.example:",
    ] {
        assert_eq!(hash("api.example"), hash(spelling), "{spelling}");
    }
    assert_eq!(hash("[2001:DB8::80]:80"), hash("[2001:db8::80]"));

    let names = [
        "api.example",
        "api.example:8080",
        "api.example:180",
        "api.example:081",
        "",
    ];
    assert_all_different(names.map(hash));

    // An `:80` or `:` at the end of an IPv6 address must not be mistaken for a port.
    let addresses = ["[2001:db8::80]", "[2001:db8:]", "[2001:db8::]"];
    assert_all_different(addresses.map(hash));
}

#[test]
fn covers_method_override_headers() {
    let mut requests = vec![request()];
    for name in METHOD_OVERRIDES {
        requests.extend([
            request().header(name, ""),
            request().header(name, "DELETE"),
            request().header(name, "delete"),
            request().header(name, "DELETE").header(name, "DELETE"),
            request().header(name, "DELETE, DELETE"),
        ]);
    }

    assert_all_different(requests.iter().map(Request::raw));
}

#[test]
fn covers_underscore_aliases_of_method_overrides() {
    let two_aliases = request()
        .header("x_http_method", "PUT")
        .header("x_method_override", "PATCH");

    let mut requests = vec![request(), two_aliases.clone()];
    for name in METHOD_OVERRIDES {
        requests.push(request().header(name, "PUT"));
    }
    for alias in UNDERSCORE_ALIASES {
        requests.extend([
            request().header(alias, ""),
            request().header(alias, "PUT"),
            request().header(alias, "PUT").header(alias, "PUT"),
            request()
                .header("x-http-method", "PUT")
                .header(alias, "PUT"),
        ]);
    }
    assert_all_different(requests.iter().map(Request::raw));

    let reordered = request()
        .header("x_method_override", "PATCH")
        .header("x_http_method", "PUT");
    assert_eq!(two_aliases.raw(), reordered.raw());

    let unrelated_names = request()
        .header("x_http_methods", "PUT")
        .header("x_method", "PUT");
    assert_eq!(request().raw(), unrelated_names.raw());
}

#[test]
fn covers_headers_that_name_the_operation() {
    // Next.js, SOAP and AWS serve many operations at one path, and select one with these headers.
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
    for name in METHOD_OVERRIDES.into_iter().chain(UNDERSCORE_ALIASES) {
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

        let several = [
            (name, "PUT"),
            (name, "POST"),
            ("x-method-override", "PATCH"),
        ];
        assert_eq!(overrides(&several), "PATCH POST PUT", "{name}");
    }

    let unrelated = [
        ("x-http-methods", "POST"),
        ("method-override", "POST"),
        ("x.http.method", "POST"),
    ];
    assert_eq!(overrides(&unrelated), "");
}

/// Returns the overriding methods in the header `lines`, sorted and separated by spaces.
fn overrides(lines: &[(&'static str, &str)]) -> String {
    let mut headers = HeaderMap::new();
    for &(name, value) in lines {
        headers.append(name, HeaderValue::from_str(value).unwrap());
    }

    let mut methods: Vec<String> = overriding_methods(&headers)
        .map(|method| method.to_string())
        .collect();
    methods.sort_unstable();
    methods.join(" ")
}

#[test]
fn covers_content_type_except_boundary() {
    let types = [
        "application/json",
        "application/json; charset=utf-8",
        "application/JSON",
        "text/plain",
    ];
    assert_all_different(types.map(|value| request().content_type(value).raw()));

    // The boundary does not occur in the body, so even `Raw` leaves it out.
    let one = request()
        .content_type("multipart/form-data; boundary=a")
        .body("x");
    let other = request()
        .content_type("multipart/form-data; boundary=b")
        .body("x");
    for format in FORMATS {
        assert_eq!(one.hashed_as(format), other.hashed_as(format), "{format:?}");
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
    let requests = [
        request(),
        request().header("if-match", ""),
        request().header("prefer", ""),
        request().header("if-match", "a"),
        request().header("prefer", "a"),
        request().header("if-match", "a").header("if-match", "b"),
        request().header("if-match", "b").header("if-match", "a"),
        request().header("if-match", "a, b"),
        request().header("if-match", "a").header("prefer", "b"),
    ];

    assert_all_different(requests.map(|request| request.fingerprint(&listed)));
}

#[test]
fn order_of_configured_headers_is_ignored() {
    let request = request().header("if-match", "a").header("prefer", "b");
    let original = rules_with_headers(&["if-match", "prefer"]);
    let reordered = rules_with_headers(&["prefer", "if-match", "prefer"]);

    assert_eq!(
        request.fingerprint(&original),
        request.fingerprint(&reordered)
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
    let hash = |request: Request| request.hashed_as(BodyFormat::None);

    assert_eq!(hash(request()), hash(request().body("other")));
    assert_ne!(hash(request()), hash(request().target("/other")));
}

#[test]
fn json_bodies_are_canonicalized() {
    let hash = |body: &str| request().body(body).hashed_as(BodyFormat::Json);

    let original = hash(r#"{"amount":1.0,"to":"x"}"#);
    assert_eq!(original, hash("{ \"to\": \"\\u0078\",\n \"amount\": 1.0 }"));
    assert_ne!(original, hash(r#"{"amount":1,"to":"x"}"#));
}

#[test]
fn invalid_json_is_compared_raw() {
    let hash = |body: &str| request().body(body).hashed_as(BodyFormat::Json);

    for (body, with_space) in [
        ("{\"a\":1,\"a\":2}", "{\"a\":1, \"a\":2}"),
        ("{\"a\":1} x", "{\"a\": 1} x"),
        ("\u{feff}{}", "\u{feff}{ }"),
        ("", " "),
        ("<a/>", "<a />"),
    ] {
        assert_ne!(hash(body), hash(with_space), "{body}");
        assert_eq!(hash(body), hash(body), "{body}");
    }
}

#[test]
fn raw_body_cannot_collide_with_canonical_body() {
    let canonical = super::json::parse(&request().body, &[]).unwrap().canonical;
    let with_canonical_bytes = request().body(canonical);

    // The canonical bytes are an internal encoding that is not JSON, so that body is compared raw.
    let original = request().hashed_as(BodyFormat::Json);
    assert_ne!(original, with_canonical_bytes.hashed_as(BodyFormat::Json));
    assert_ne!(original, request().raw());
}

#[test]
fn ignored_json_members_are_omitted() {
    let rules = FingerprintRules {
        ignore: vec!["/meta/sent_at".into()],
        ..rules(BodyFormat::Json)
    };
    let hash = |body: &str| request().body(body).fingerprint(&rules);

    let original = hash(r#"{"a":1,"meta":{"sent_at":1}}"#);
    assert_eq!(original, hash(r#"{"a":1,"meta":{"sent_at":2}}"#));
    assert_ne!(original, hash(r#"{"a":2,"meta":{"sent_at":1}}"#));
}

/// Returns whether `tested_rules` compare the body of `request` as JSON. Also asserts that they
/// otherwise compare it raw.
fn is_compared_as_json(request: &Request, tested_rules: &FingerprintRules) -> bool {
    let fingerprint = request.fingerprint(tested_rules);
    let is_json = fingerprint == request.hashed_as(BodyFormat::Json);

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
        // A lone JSON string could also be read as a form.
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

/// `Auto` normalizes up to 64 KiB, and `Json` up to 1 MiB. On either side of those limits, the
/// length of the echoed value must not affect the fingerprint.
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
    let rules = FingerprintRules {
        ignore: vec!["t".into()],
        ..rules(BodyFormat::Form)
    };
    let hash = |body: &str| request().content_type(FORM).body(body).fingerprint(&rules);

    let original = hash("b=x+y&a=1&t=1");
    assert_eq!(original, hash("t=2&a=1&b=x%20y"));
    assert_ne!(original, hash("a=1&b=xy"));
    assert_ne!(original, hash("a=1&a=1&b=x+y"));
}

#[test]
fn invalid_form_is_compared_raw() {
    for (content_type, one, other) in [
        (FORM, "a=%zz&b=1", "b=1&a=%zz"),
        ("application/json", r#"{"sum":"1+1"}"#, r#"{"sum":"1 1"}"#),
        ("text/plain", "b&a", "a&b"),
    ] {
        let labelled = request().content_type(content_type);
        let hash = |body: &str| labelled.clone().body(body).hashed_as(BodyFormat::Form);

        assert_ne!(hash(one), hash(other), "{content_type}");
    }
}

#[test]
fn form_field_boundaries_are_significant() {
    let bodies = ["a=bc", "ab=c", "abc=", "abc", "a=b&c=", "a=b&c", "a=b%26c"];
    let requests = bodies.map(|body| request().content_type(FORM).body(body));

    assert_all_different(requests.map(|request| request.hashed_as(BodyFormat::Form)));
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
    let hash = |request: &Request| request.hashed_as(BodyFormat::Multipart);
    let original = multipart("aaaa", &["1", "2"]);
    let other_boundary = multipart("bbbb", &["1", "2"]);

    assert_eq!(hash(&original), hash(&other_boundary));
    assert_ne!(original.raw(), other_boundary.raw());

    assert_all_different([
        hash(&original),
        hash(&multipart("aaaa", &["2", "1"])),
        hash(&multipart("aaaa", &["12", ""])),
        hash(&multipart("aaaa", &["1"])),
        hash(&multipart("aaaa", &["1", "2", ""])),
        hash(&multipart("aaaa", &[])),
    ]);
}

#[test]
fn covers_multipart_preamble_and_epilogue() {
    let plain = multipart("aaaa", &["1"]);
    let body = str::from_utf8(&plain.body).unwrap();
    let hash = |body: &str| plain.clone().body(body).hashed_as(BodyFormat::Multipart);

    assert_all_different([
        hash(body),
        hash(&format!("\r\n{body}")),
        hash(&format!("x\r\n{body}")),
        hash(&format!("{body}x")),
        hash(body.trim_end()),
    ]);
}

#[test]
fn invalid_multipart_is_compared_raw() {
    let hash = |request: &Request| request.hashed_as(BodyFormat::Multipart);

    // Each of these has its delimiter inside a part.
    let one = multipart("aaaa", &["1 --aaaa"]);
    let other = multipart("bbbb", &["1 --bbbb"]);
    assert_ne!(hash(&one), hash(&other));
    assert_eq!(hash(&one), hash(&one));

    let json = request().body("{\"a\":1}");
    let json_with_space = request().body("{\"a\": 1}");
    assert_ne!(hash(&json), hash(&json_with_space));
}

#[test]
fn same_bytes_with_different_boundary_differ() {
    let body = "--a\r\n\r\n1\r\n--b\r\n\r\n2\r\n--b--\r\n--a--\r\n";
    let with_boundary = |boundary: &str| {
        request()
            .content_type(&format!("multipart/form-data; boundary={boundary}"))
            .body(body)
    };

    for format in FORMATS_THAT_READ_THE_BODY {
        assert_ne!(
            with_boundary("a").hashed_as(format),
            with_boundary("b").hashed_as(format),
            "{format:?}"
        );
    }
}

#[test]
fn compressed_body_is_compared_raw() {
    let form = |body: &str| request().content_type(FORM).body(body);

    for coding in ["gzip", "identity, gzip", "GZIP", "br"] {
        // The two requests in each row would be equivalent if they were not compressed.
        for (format, one, other) in [
            (
                BodyFormat::Json,
                request().body("{}"),
                request().body("{ }"),
            ),
            (BodyFormat::Form, form("a&b"), form("b&a")),
            (
                BodyFormat::Multipart,
                multipart("aaaa", &["1"]),
                multipart("bbbb", &["1"]),
            ),
        ] {
            let hash = |plain: Request| plain.header("content-encoding", coding).hashed_as(format);
            assert_ne!(hash(one), hash(other), "{coding} {format:?}");
        }
    }
}

#[test]
fn identity_encoded_body_is_parsed() {
    for coding in ["identity", "Identity", "", "identity, identity"] {
        let encoded = request().header("content-encoding", coding);
        let hash = |body: &str| encoded.clone().body(body).hashed_as(BodyFormat::Json);

        assert_eq!(hash("{}"), hash("{ }"), "{coding}");
    }
}

// Boundaries between hashed parts

/// The headers of the generated requests. Two names are repeated, so that bytes also move between
/// the values of one header.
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

/// The five other parts are the method, the authority, the path, the query and the body.
const PART_COUNT: usize = HEADERS.len() + 5;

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
        parts in prop::collection::vec("[a-z]{2,5}", PART_COUNT),
        from in 0..PART_COUNT,
        to in 0..PART_COUNT,
        moves_first_byte: bool,
    ) {
        let mut moved = parts.clone();
        if moves_first_byte {
            let byte = moved[from].remove(0);
            moved[to].push(byte);
        } else {
            let byte = moved[from].pop().unwrap();
            moved[to].insert(0, byte);
        }

        for format in FORMATS_THAT_READ_THE_BODY {
            let rules = FingerprintRules { body: format, ..rules_with_headers(&["if-match"]) };
            let before = request_from_parts(&parts).fingerprint(&rules);
            let after = request_from_parts(&moved).fingerprint(&rules);

            prop_assert_eq!(parts == moved, before == after);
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
        let request = request()
            .authority(&authority)
            .target(&target)
            .content_type(&content_type)
            .header("content-encoding", &coding)
            .body(body);

        for format in FORMATS {
            let rules = FingerprintRules { ignore: ignore.clone(), ..rules(format) };
            prop_assert_eq!(request.fingerprint(&rules), request.fingerprint(&rules));
        }
    }

    #[test]
    fn changed_body_byte_changes_fingerprint(
        body in prop::collection::vec(any::<u8>(), 1..64),
        position: prop::sample::Index,
        flipped_bits in 1u8..,
    ) {
        let mut changed = body.clone();
        changed[position.index(body.len())] ^= flipped_bits;

        prop_assert_ne!(request().body(&body).raw(), request().body(&changed).raw());
    }
}

#[test]
fn request_hash_needs_a_body_in_the_named_format() {
    let head = RequestHead {
        method: &Method::POST,
        authority: "api.example",
        target: "/pay",
        headers: &HeaderMap::new(),
    };

    for (format, body, is_accepted) in [
        (BodyFormat::Json, "{}", true),
        (BodyFormat::Json, "", true),
        (BodyFormat::Json, "{", false),
        (BodyFormat::Raw, "{", true),
    ] {
        let rules = rules(format);
        let message = Message::request(&head, body.as_bytes());
        let needed = Fingerprint::fields(&rules, message.body);

        let hash = Fingerprint::compute_normalized(&rules, &head, &Fields::read(&message, &needed));

        assert_eq!(hash.is_some(), is_accepted, "{format} {body}");
    }
}

#[test]
fn only_xml_needs_its_ignored_fields_to_be_located() {
    for (format, is_needed) in [(BodyFormat::Xml, true), (BodyFormat::Json, false)] {
        let rules = FingerprintRules {
            ignore: vec!["/a/time".to_owned()],
            ..rules(format)
        };
        let fields = Fingerprint::fields(&rules, b"<a/>");

        assert_eq!(fields.contains(&"xml:/a/time".parse().unwrap()), is_needed);
    }
}
