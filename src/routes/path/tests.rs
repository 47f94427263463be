//! Tests for path canonicalization and templates.

use proptest::prelude::*;

use super::*;

#[test]
fn equivalent_spellings_are_canonicalized() {
    for variant in [
        "/payments",
        "//payments",
        "/./payments",
        "/x/../payments",
        "/payments/",
        "/payments//",
        "/payments/.",
        "/payments;a=b",
        "/payments/;a=b",
        "/..;/payments",
        "/..;x=1/payments",
        "/%70ayments",
        "/payments%2f",
        "/payments%2F",
        "/%2e/payments",
        "/%2E%2e/payments",
        "/x%2f..%2fpayments",
        "%2Fpayments",
        "/payments?",
        "/payments?a=/..",
        "/payments#x",
        "/;/payments",
        "/a/b/../../payments",
        "/../../payments",
        "payments",
        "/payments/x/..",
        "/payments/%2e",
        "/%50ayments/../payments",
    ] {
        assert_eq!(canonical(variant), "/payments", "{variant}");
    }
}

#[test]
fn other_differences_are_preserved() {
    for (path, expected) in [
        ("/PAYMENTS", "/PAYMENTS"),
        ("/payments%20", "/payments%20"),
        ("/payments%00", "/payments%00"),
        ("/%252e/payments", "/%252e/payments"),
        ("/payments%252f", "/payments%252f"),
        ("\\payments", "/\\payments"),
        ("/payments\\", "/payments\\"),
        ("/payments.json", "/payments.json"),
        ("/payments%3Ba=b", "/payments%3Ba=b"),
        ("/%c0%afpayments", "/%C0%AFpayments"),
        ("/ｐayments", "/%EF%BD%90ayments"),
        ("/a%3fb", "/a%3Fb"),
        ("/...", "/..."),
    ] {
        assert_eq!(canonical(path), expected, "{path}");
    }
}

#[test]
fn root_and_asterisk_are_canonical() {
    for path in ["/", "", "//", "/.", "/..", "/a/..", "?x", "/;a", "%2F"] {
        assert_eq!(canonical(path), "/", "{path}");
    }
    assert_eq!(canonical("*"), "*");
    assert!(matches!(canonical("/api/payments/42?x=1"), Cow::Borrowed("/api/payments/42")));
}

#[test]
fn stray_percent_cannot_form_new_escape() {
    assert_eq!(canonical("/%%32e"), "/%252e");
    assert_eq!(canonical("/%2%65"), "/%252e");
    assert_eq!(canonical("/a%"), "/a%25");
    assert_eq!(canonical("/a%zz"), "/a%25zz");
}

#[test]
fn encoded_slash_has_alternate_interpretation() {
    for (path, expected) in [
        ("/acc/1%2fx/transfers", "/acc/1%2Fx/transfers"),
        ("/acc/%2F/transfers/", "/acc/%2F/transfers"),
        ("//%61cc/1%2Fx;v=1/./transfers?a=b", "/acc/1%2Fx/transfers"),
        ("/acc/1%2f../transfers", "/acc/1%2F../transfers"),
        ("/%2f", "/%2F"),
        ("%2Fpay", "/%2Fpay"),
    ] {
        assert_eq!(canonical_with_encoded_slashes(path).as_deref(), Some(expected), "{path}");
    }
    for path in ["/", "*", "/acc/1/transfers", "/acc/%252f/x", "/a%2", "/a%2e%20", "/a?b=%2f", "/a#%2F"] {
        assert_eq!(canonical_with_encoded_slashes(path), None, "{path}");
    }
}

fn matches(template: &str, path: &str) -> bool {
    PathTemplate::parse(template).unwrap().matches(&canonical(path), false)
}

#[test]
fn parameter_matches_one_segment_and_rest_any_number() {
    assert!(matches("/accounts/{id}/transfers", "/accounts/42/transfers"));
    assert!(matches("/accounts/{id}/transfers", "/accounts/a%20b/transfers/"));
    assert!(!matches("/accounts/{id}/transfers", "/accounts/transfers"));
    assert!(!matches("/accounts/{id}/transfers", "/accounts//transfers"));
    assert!(!matches("/accounts/{id}/transfers", "/accounts/a%2Fb/transfers"));
    assert!(!matches("/accounts/{id}", "/accounts"));
    for path in ["/files", "/files/", "/files/a", "/files/a/b/c"] {
        assert!(matches("/files/{*rest}", path), "{path}");
    }
    assert!(!matches("/files/{*rest}", "/file"));
    assert!(!matches("/files/{*rest}", "/filesystem"));
    assert!(matches("/{*rest}", "/"));
    assert!(matches("/", "/"));
    assert!(!matches("/", "/a"));
    assert!(!matches("/{*rest}", "*"));
}

#[test]
fn parameter_may_have_a_prefix_and_a_suffix() {
    let parse = |text| PathTemplate::parse(text).unwrap();
    let template = parse("/issues/v{id}.json");
    for (path, value) in
        [("/issues/v1.json", "1"), ("/issues/%76a%20b%2Ejson/", "a b"), ("/issues/vv.json.json", "v.json")]
    {
        assert!(template.matches(&canonical(path), false), "{path}");
        assert_eq!(template.parameter("id", path).as_deref(), Some(value));
    }
    for path in ["/issues/v.json", "/issues/1.json", "/issues/v1.xml", "/issues/v1/2.json", "/issues/v1"] {
        assert!(!template.matches(path, false) && template.parameter("id", path).is_none(), "{path}");
    }
    assert!(!template.matches("/issues/VAb.JSON", false) && template.matches(&fold_case("/issues/VAb.JSON"), true));
    assert_eq!(template.parameter("id", "/issues/VAb.JSON").as_deref(), Some("Ab"));
    assert!(!matches("/a{id}a", "/a"));
    assert_eq!(parse("/{id}0").parameter("id", "/a%20"), None, "the suffix is part of an escape");

    for (other, overlaps, is_equivalent) in [
        ("/issues/v{x}.json", true, true),
        ("/issues/{x}", true, false),
        ("/issues/v1{x}n", true, false),
        ("/issues/v1.json", true, false),
        ("/issues/v1.xml", false, false),
        ("/issues/{x}.xml", false, false),
        ("/issues/w{x}", false, false),
    ] {
        for (one, two) in [(&template, &parse(other)), (&parse(other), &template)] {
            assert_eq!((one.overlaps(two), one.is_equivalent(two, false)), (overlaps, is_equivalent), "{other}");
        }
    }
}

#[test]
fn templates_are_canonicalized() {
    for template in ["/payments", "/payments/", "//payments", "/%70ayments", "/x/../payments"] {
        assert!(matches(template, "/payments"), "{template}");
    }
    assert!(matches("/café", "/caf%c3%a9"));
    assert!(matches("/caf%C3%A9", "/café"));
}

#[test]
fn case_folding_covers_non_ascii() {
    let matches =
        |template: &str, path: &str| PathTemplate::parse(template).unwrap().matches(&fold_case(&canonical(path)), true);
    assert!(matches("/API/Payments", "/api/PAYMENTS/"));
    assert!(matches("/café", "/CAF%C3%89"));
    assert!(matches("/CAFÉ", "/caf%c3%a9"));
    assert!(matches("/strasse/{id}", "/ſTRASSE/1"));
    assert!(matches("/kilo", "/%E2%84%AAilo"));
    assert!(!matches("/payments", "/payment"));
    // Invalid UTF-8 is compared without decoding.
    assert!(matches("/%FF", "/%ff"));
    // An encoded slash or percent sign keeps its meaning.
    assert!(!matches("/a/b", "/a%252Fb"));
}

#[test]
fn specificity_order() {
    let ranked = [
        "/a/b/c",
        "/a/b/{x}.json",
        "/a/b/v{x}",
        "/a/b/{x}",
        "/a/b",
        "/a/b/{*x}",
        "/a/{x}/c",
        "/a/{x}",
        "/a",
        "/a/{*x}",
        "/{x}/b",
        "/{x}",
        "/",
        "/{*x}",
    ];
    let parse = |text: &str| PathTemplate::parse(text).unwrap();
    for (index, one) in ranked.iter().enumerate() {
        for (other_index, other) in ranked.iter().enumerate() {
            assert_eq!(parse(one).is_more_specific_than(&parse(other)), index < other_index, "{one} and {other}");
        }
    }
}

#[test]
fn invalid_templates_are_rejected() {
    let parse = |text: &str| PathTemplate::parse(text).unwrap_err();
    assert_eq!(parse(""), TemplateError::NotAbsolute);
    assert_eq!(parse("payments"), TemplateError::NotAbsolute);
    assert_eq!(parse("/a?b"), TemplateError::Query('?'));
    assert_eq!(parse("/a#b"), TemplateError::Query('#'));
    assert_eq!(parse("/a;b"), TemplateError::Parameters);
    assert_eq!(parse("/a b"), TemplateError::Whitespace);
    for mixed in ["{*id}.json", "a{*id}", "{a}{b}", "{a}.{b}", "}a{", "{", "}", "{a", "a}"] {
        assert_eq!(parse(&format!("/{mixed}")), TemplateError::Mixed(mixed.to_owned()));
    }
    for nameless in ["{}", "{*}", "{a.b}", "{**}"] {
        assert_eq!(parse(&format!("/{nameless}")), TemplateError::Name(nameless.to_owned()));
    }
    assert_eq!(parse("/{a}/{a}"), TemplateError::DuplicateName("a".to_owned()));
    assert_eq!(parse("/{a}/{*a}"), TemplateError::DuplicateName("a".to_owned()));
    assert_eq!(parse("/{*a}/b"), TemplateError::RestNotLast("{*a}".to_owned()));
}

/// Generates paths that are dense in characters relevant to canonicalization.
fn paths() -> impl Strategy<Value = String> {
    prop_oneof![any::<String>(), "[/.;%aA2eEfF5?#\\\\é*]{0,24}", "(/|//|%2[fF]|\\.|%2[eE]|;|;a=b|%25|%|[a-c]){0,16}"]
}

proptest! {
    #[test]
    fn canonicalization_is_idempotent(path in paths()) {
        let once = canonical(&path).into_owned();
        prop_assert_eq!(canonical(&once), once.as_str());
        prop_assert!(once == "*" || once.starts_with('/'));
        prop_assert!(once.is_ascii() && !once.contains("//") && !once.contains(['?', '#', ';']));
        prop_assert!(once == "/" || !once.ends_with('/'));
    }

    #[test]
    fn fast_path_agrees_with_slow_path(path in paths()) {
        if is_canonical(&path) && !path.contains(['?', '#']) {
            let slow_path = format!("/.{path}");
            prop_assert_eq!(canonical(&slow_path), path);
        }
    }

    #[test]
    fn exact_match_implies_case_insensitive_match(text in paths(), path in paths()) {
        if let Ok(template) = PathTemplate::parse(&text) {
            let path = canonical(&path);
            if template.matches(&path, false) {
                prop_assert!(template.matches(&fold_case(&path), true));
            }
        }
    }

    #[test]
    fn redundant_syntax_does_not_change_path(
        segments in prop::collection::vec("[a-zA-Z0-9._~-]{1,6}", 1..5),
        decorations in prop::collection::vec(0..7usize, 5),
    ) {
        prop_assume!(segments.iter().all(|segment| segment != "." && segment != ".."));
        let plain: String = segments.iter().map(|segment| format!("/{segment}")).collect();
        let mut decorated = String::new();
        for (segment, decoration) in segments.iter().zip(decorations) {
            let encoded: String = segment.bytes().map(|byte| format!("%{byte:02x}")).collect();
            decorated += &match decoration {
                0 => format!("//{segment}"),
                1 => format!("/./{segment}"),
                2 => format!("/x/../{segment}"),
                3 => format!("/{segment};v=1"),
                4 => format!("/{encoded}"),
                5 => format!("%2f{segment}"),
                // `..` has no effect at the root.
                _ if decorated.is_empty() => format!("/..;/../{segment}"),
                _ => format!("/{segment}"),
            };
        }
        let decorated = decorated + "/";
        prop_assert_eq!(canonical(&decorated), plain.as_str(), "{}", decorated);
    }
}
