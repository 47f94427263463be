//! Tests for `${…}` expansion.

use std::io::Write;

use super::*;

fn expand_with(text: &str, base_dir: &Path) -> Result<String, (String, String)> {
    let env = |name: &str| match name {
        "A" => Some("one".to_owned()),
        "_B2" => Some("two".to_owned()),
        "EMPTY" => Some(String::new()),
        "DOLLAR" => Some("${A}".to_owned()),
        _ => None,
    };
    let context = Context { env: &env, base_dir };
    expand(text, &context).map(|expanded| expanded.text).map_err(|(expression, error)| (expression, error.message))
}

fn expanded(text: &str) -> String {
    expand_with(text, Path::new("/nowhere")).unwrap()
}

fn expand_error(text: &str) -> (String, String) {
    expand_with(text, Path::new("/nowhere")).unwrap_err()
}

#[test]
fn expands_variables_at_any_position() {
    assert_eq!(expanded("${A}"), "one");
    assert_eq!(expanded("a ${A}${_B2} b ${A}"), "a onetwo b one");
    assert_eq!(expanded("${EMPTY}|"), "|");
}

#[test]
fn default_replaces_unset_or_empty_variable() {
    assert_eq!(expanded("${NONE:-x:y-z}"), "x:y-z");
    assert_eq!(expanded("${NONE:-}"), "");
    assert_eq!(expanded("${EMPTY:-x}"), "x");
    assert_eq!(expanded("${A:-x}"), "one");
}

#[test]
fn lone_and_escaped_dollar_signs_are_literal() {
    assert_eq!(expanded("^[a-z]+$"), "^[a-z]+$");
    assert_eq!(expanded("$A $$ {A}"), "$A $$ {A}");
    assert_eq!(expanded("$${A}"), "${A}");
    assert_eq!(expanded("$$${A}"), "$${A}");
    assert_eq!(expanded("$${A} ${A}"), "${A} one");
}

#[test]
fn expansion_is_not_recursive() {
    assert_eq!(expanded("${DOLLAR}"), "${A}");
}

#[test]
fn error_identifies_failing_expression() {
    let unset = |name: &str| format!("the environment variable `{name}` is not set");
    assert_eq!(expand_error("${A} ${NONE}"), ("${NONE}".to_owned(), unset("NONE")));
    assert_eq!(expand_error("x ${A"), ("${A".to_owned(), "`${` has no closing brace".to_owned()));
    for name in ["", " A", "1A", "A B", "A-B", "A:B", "é"] {
        let expression = format!("${{{name}}}");
        assert_eq!(expand_error(&expression), (expression, format!("`{name}` is not a valid variable name")));
    }
    assert_eq!(expand_error("${A:-${B}}").1, "the default value of `A` cannot contain `${`");
}

#[test]
fn file_reference_strips_trailing_newline() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &[u8]| {
        std::fs::File::create(dir.path().join(name)).unwrap().write_all(content).unwrap();
        format!("${{file:{name}}}")
    };
    let read = |expression: &str| expand_with(expression, dir.path());
    assert_eq!(read(&write("unix", b"s3cret\n")).unwrap(), "s3cret");
    assert_eq!(read(&write("dos", b"s3cret\r\n")).unwrap(), "s3cret");
    assert_eq!(read(&write("more", b" a\nb\n\n")).unwrap(), " a\nb\n");
    assert_eq!(read(&write("empty", b"")).unwrap(), "");
    assert_eq!(read(&format!("${{file:{}}}", dir.path().join("unix").display())).unwrap(), "s3cret");
}

#[test]
fn rejects_missing_large_and_binary_files() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("bytes"), b"\xff\xfe").unwrap();
    std::fs::write(dir.path().join("large"), vec![b'a'; 65_537]).unwrap();
    let error_for = |name: &str| {
        let (_, message) = expand_with(&format!("${{file:{name}}}"), dir.path()).unwrap_err();
        message.replace(&format!("{}/", dir.path().display()), "")
    };
    assert_eq!(error_for("bytes"), "cannot read the file bytes: it is not UTF-8");
    assert_eq!(error_for("large"), "cannot read the file large: it is larger than 64 KiB");
    assert_eq!(error_for("absent"), "cannot read the file absent: No such file or directory (os error 2)");
    assert_eq!(error_for("/dev/zero"), "cannot read the file /dev/zero: it is larger than 64 KiB");
    assert_eq!(expand_error("${file:}").1, "`${file:}` requires a path");
}

#[test]
fn reported_expression_omits_default_value() {
    let context = Context { env: &|_| None, base_dir: Path::new("") };
    let first = |text: &str| expand(text, &context).map_err(|(expression, _)| expression).unwrap().first_expression;
    assert_eq!(first("${A:-hunter2} ${B:-x}").as_deref(), Some("${A}"));
    assert_eq!(first("$${A}"), None);
}
