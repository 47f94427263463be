//! Tests for diagnostic rendering.

use proptest::prelude::*;

use super::*;

fn diagnostic(text: &str, span: Option<Range<usize>>) -> Diagnostic {
    let source = Arc::new(Source::new("a.toml", text));
    Diagnostic::new(&source, Severity::Warning, span, "bad value", Some("fix it".to_owned()))
}

#[test]
fn renders_source_line_caret_and_hint() {
    let expected = "\
warning: bad value
 --> a.toml:2:5
  |
2 | é = *
  |     ^
  |
  = help: fix it";
    assert_eq!(diagnostic("x = 0\né = 1\nz = 2\n", Some(11..12)).render(false), expected);
}

#[test]
fn whole_file_diagnostic_has_no_source_line() {
    let diagnostic = diagnostic("", None);
    assert_eq!(diagnostic.render(false), "warning: bad value\n--> a.toml\n = help: fix it");
    assert_eq!((diagnostic.line, diagnostic.column), (1, 1));
    assert_eq!(diagnostic.to_string(), "a.toml: bad value (fix it)");
}

#[test]
fn color_is_optional() {
    let diagnostic = diagnostic("x", Some(0..1));
    assert!(diagnostic.render(true).contains('\u{1b}'));
    assert!(!diagnostic.render(false).contains('\u{1b}'));
}

#[test]
fn json_is_an_array_of_objects() {
    let mut diagnostic = diagnostic("\nab", Some(2..3));
    let expected = serde_json::json!([{
        "file": "a.toml",
        "line": 2,
        "column": 2,
        "severity": "warning",
        "message": "bad value",
        "hint": "fix it",
    }]);
    assert_eq!(to_json(std::slice::from_ref(&diagnostic)), expected);
    diagnostic.hint = None;
    assert_eq!(diagnostic.to_json()["hint"], serde_json::Value::Null);
    assert_eq!(diagnostic.to_string(), "a.toml:2:2: bad value");
}

#[test]
fn diagnostics_are_separated_by_blank_lines() {
    let one = diagnostic("x", None);
    let diagnostics = Diagnostics(vec![one.clone(), one]);
    let rendered = "warning: bad value\n--> a.toml\n = help: fix it\n";
    assert_eq!(diagnostics.render(false), format!("{rendered}\n{rendered}"));
    assert_eq!(diagnostics.to_string(), "a.toml: bad value (fix it)\na.toml: bad value (fix it)");
    assert_eq!(render(&[], false), "");
}

proptest! {
    #[test]
    fn renders_any_span_of_any_text(text in any::<String>(), start in 0..80usize, length in 0..80usize) {
        let diagnostic = diagnostic(&text, Some(start..start + length));
        for color in [true, false] {
            prop_assert!(diagnostic.render(color).contains("bad value"));
        }
    }
}
