//! Tests for JSON canonicalization.

use proptest::prelude::*;

use super::{JsonPointer, parse};
use crate::idempotency::{FieldSource, Fields, Message};

fn canonical(body: &[u8], ignore: &[String]) -> Option<Vec<u8>> {
    parse(body, ignore).map(|parsed| parsed.canonical)
}

fn canonicalize(body: &str) -> Option<Vec<u8>> {
    canonical(body.as_bytes(), &[])
}

fn canonicalize_ignoring(body: &str, ignore: &[&str]) -> Vec<u8> {
    let ignore: Vec<String> = ignore.iter().map(|text| (*text).to_owned()).collect();
    canonical(body.as_bytes(), &ignore).unwrap()
}

fn assert_same(one: &str, two: &str) {
    assert_eq!(
        canonicalize(one).unwrap(),
        canonicalize(two).unwrap(),
        "{one} and {two}"
    );
}

fn assert_different(one: &str, two: &str) {
    assert_ne!(
        canonicalize(one).unwrap(),
        canonicalize(two).unwrap(),
        "{one} and {two}"
    );
}

fn assert_all_different(bodies: &[&str]) {
    for (index, one) in bodies.iter().enumerate() {
        for earlier in &bodies[..index] {
            assert_different(one, earlier);
        }
    }
}

fn assert_no_canonical_form(body: &str) {
    assert_eq!(canonicalize(body), None, "{body}");
}

#[test]
fn canonical_form_is_stable() {
    // If this changes, retries that span an upgrade are rejected with 422.
    let body = r#" {"b" : [1, -2.50e+3, true, false, null, "\u00e9\n"], "a": {}, "": ""} "#;
    // In the canonical form, a string starts with `"` and ends with 0xFF, a number starts with `#`,
    // and `tfn` is `true`, `false` and `null`. The empty name sorts last, because its first byte is
    // 0xFF.
    let expected = b"{\"a\xFF{}\"b\xFF[#1#-2.50e+3tfn\"\xC3\xA9\n\xFF]\"\xFF\"\xFF}";
    assert_eq!(canonicalize(body).unwrap(), expected);
}

#[test]
fn member_order_is_ignored() {
    assert_same(r#"{"a":1,"b":2,"c":3}"#, r#"{"c":3,"a":1,"b":2}"#);
    assert_same(
        r#"[{"a":{"x":1,"y":[]},"b":2}]"#,
        r#"[{"b":2,"a":{"y":[],"x":1}}]"#,
    );
    assert_different(r#"{"a":1,"b":2}"#, r#"{"a":2,"b":1}"#);
}

#[test]
fn names_are_sorted_by_all_their_bytes() {
    let body = r#"{"a":1,"abcde":2,"a\u0000":3,"abcd":4,"abcdd":5,"abc":6}"#;
    let expected = b"{\"a\0\xFF#3\"abcdd\xFF#5\"abcde\xFF#2\"abcd\xFF#4\"abc\xFF#6\"a\xFF#1}";
    assert_eq!(canonicalize(body).unwrap(), expected);

    assert_no_canonical_form(r#"{"abcde":1,"abcdf":2,"abcde":3}"#);
}

#[test]
fn whitespace_is_ignored() {
    assert_same(
        r#"{"a":[1,2],"b":{}}"#,
        "\r\n\t {\r\n\t \"a\" : [ 1 , 2 ] , \"b\" : { } }\r\n\t ",
    );
    assert_same("[]", "[ ]");
    assert_different(r#""a b""#, r#""ab""#);
}

#[test]
fn array_order_is_significant() {
    assert_different("[1,2]", "[2,1]");
    assert_different("[[1],2]", "[1,[2]]");
    assert_different("[[],[]]", "[[[]]]");
}

#[test]
fn numbers_are_compared_verbatim() {
    for (one, two) in [
        ("1", "1.0"),
        ("1", "1e0"),
        ("1e5", "1E5"),
        ("1e5", "1e+5"),
        ("0", "-0"),
        ("10", "1"),
    ] {
        assert_different(one, two);
    }

    // These are 2^53 + 1 and 2^53, which are equal as `f64`.
    assert_different("9007199254740993", "9007199254740992");
    assert_different("[12]", "[1,2]");
    assert_same("1e400", " 1e400 ");
}

#[test]
fn values_of_different_types_are_different() {
    let values = [
        "1", "\"1\"", "true", "\"true\"", "null", "\"null\"", "false", "[]", "{}", "\"\"",
        "[null]", "\"#1\"",
    ];

    assert_all_different(&values);
}

#[test]
fn strings_are_compared_unescaped() {
    assert_same(r#""a""#, r#""\u0061""#);
    assert_same(r#""é""#, r#""\u00E9""#);
    assert_same(r#""é""#, r#""\u00e9""#);
    assert_same(r#""/""#, r#""\/""#);
    assert_same(
        r#""\"\\\b\f\n\r\t""#,
        r#""\u0022\u005C\u0008\u000c\u000A\u000D\u0009""#,
    );
    assert_same("\"\u{1F600}\"", r#""\ud83d\ude00""#);
    assert_same(r#"{"a":1}"#, r#"{"\u0061":1}"#);

    // Unicode is not normalized, so `é` differs from `e` with a combining accent.
    assert_different("\"é\"", "\"e\u{301}\"");
    assert_different(r#""\u0000""#, r#""""#);
}

#[test]
fn lone_surrogates_stay_distinct() {
    assert_same(r#""\ud83d""#, r#""\uD83D""#);

    let strings = [
        r#""\ud83d""#,
        r#""\ude00""#,
        r#""\ude00\ud83d""#,
        r#""\ud83d\ude00""#,
        r#""\ud83d\ud83d\ude00""#,
        r#""\ud83d\n\ude00""#,
        r#""\ud83dx\ude00""#,
        r#""\ud83d\u0061""#,
        "\"\u{FFFD}\"",
        "\"\u{FFFD}\u{FFFD}\"",
    ];
    assert_all_different(&strings);
}

#[test]
fn repeated_members_are_rejected() {
    assert_no_canonical_form(r#"{"a":1,"a":1}"#);
    assert_no_canonical_form(r#"{"a":1,"b":2,"a":3}"#);
    assert_no_canonical_form(r#"{"a":1,"\u0061":2}"#);
    assert_no_canonical_form(r#"[{"x":{"a":1,"a":2}}]"#);
    assert!(canonicalize(r#"{"a":{"a":1},"b":{"a":1}}"#).is_some());
}

#[test]
fn repeated_ignored_members_are_rejected() {
    assert_eq!(canonical(br#"{"a":1,"a":2}"#, &["/a".to_owned()]), None);
    assert_eq!(
        canonical(br#"{"a":{"b":1,"b":2}}"#, &["/a".to_owned()]),
        None
    );
}

#[test]
fn invalid_json_is_rejected() {
    for body in [
        // Blank input and unbalanced brackets.
        "",
        " ",
        "{",
        "}",
        "[",
        "]",
        "{]",
        "[}",
        "[1",
        // Malformed arrays and objects.
        "[1,",
        "[1,]",
        "[,1]",
        "[1 2]",
        "{\"a\"}",
        "{\"a\":}",
        "{\"a\":1,}",
        "{,}",
        "{a:1}",
        "{'a':1}",
        "{1:1}",
        "{\"a\" 1}",
        // Malformed strings.
        "\"",
        "\"a",
        "\"\\",
        "\"\\\"",
        "\"\\x\"",
        "\"\\u12\"",
        "\"\\u12g4\"",
        "\"\\u+123\"",
        "\"\\ud83d\\u\"",
        "\"\\ud83d\\\"",
        "\"a\tb\"",
        "\"a\nb\"",
        "\"\0\"",
        "'a'",
        // Unknown literals.
        "tru",
        "True",
        "nul",
        "nan",
        "NaN",
        "Infinity",
        // Malformed numbers.
        "-",
        "-a",
        "+1",
        "01",
        "-01",
        "00",
        "1.",
        ".1",
        "1.e1",
        "1e",
        "1e+",
        "0x1",
        "1_0",
        // Trailing text, comments, and whitespace that JSON does not allow.
        "1 1",
        "1x",
        "truex",
        "true false",
        "{} {}",
        "[] ,",
        "// c\n1",
        "/* c */ 1",
        "\u{feff}1",
        "1\u{a0}",
        "\u{a0}1",
        "1\u{b}",
        "1\0",
    ] {
        assert_no_canonical_form(body);
    }
}

/// The cases are an invalid byte, a truncated character, an encoded surrogate, UTF-16, an invalid
/// byte after the value, and an overlong encoding.
#[test]
fn invalid_utf8_is_rejected() {
    for body in [
        &b"\"\xFF\""[..],
        b"\"\xC3\"",
        b"\"\xED\xA0\xBD\"",
        b"\xFE\xFF\x001",
        b"1\xFF",
        b"\"\xC0\x80\"",
    ] {
        assert_eq!(canonical(body, &[]), None, "{body:?}");
    }
}

#[test]
fn nesting_is_limited_to_128() {
    let nest = |open: &str, inside: &str, close: &str, depth: usize| {
        open.repeat(depth) + inside + &close.repeat(depth)
    };

    assert!(canonicalize(&nest("[", "1", "]", 128)).is_some());
    assert_no_canonical_form(&nest("[", "1", "]", 129));
    assert!(canonicalize(&nest(r#"{"a":"#, "1", "}", 128)).is_some());
    assert_no_canonical_form(&nest(r#"{"a":"#, "1", "}", 129));

    assert_no_canonical_form(&"[".repeat(1_000_000));
    assert_no_canonical_form(&nest("[", "", "]", 1_000_000));
    assert_no_canonical_form(&r#"{"a":["#.repeat(1_000_000));
}

#[test]
fn ignored_member_is_omitted() {
    let ignore = ["/time"];
    let form = |body: &str| canonicalize_ignoring(body, &ignore);

    assert_eq!(form(r#"{"a":1,"time":2}"#), form(r#"{"time":[{}],"a":1}"#));
    assert_eq!(form(r#"{"a":1,"time":2}"#), form(r#"{"a":1}"#));
    assert_ne!(form(r#"{"a":1,"time":2}"#), form(r#"{"a":2,"time":2}"#));
    assert_ne!(form(r#"{"a":{"time":1}}"#), form(r#"{"a":{"time":2}}"#));
    assert_eq!(form(r#"{"time":1}"#), form("{}"));
}

#[test]
fn pointer_traverses_objects_and_arrays() {
    let ignore = ["/a/1/b", "/a/0"];
    let form = |body: &str| canonicalize_ignoring(body, &ignore);

    assert_eq!(
        form(r#"{"a":[1,{"b":2,"c":3}]}"#),
        form(r#"{"a":[9,{"c":3,"b":8}]}"#)
    );
    assert_ne!(
        form(r#"{"a":[1,{"b":2,"c":3}]}"#),
        form(r#"{"a":[1,{"b":2,"c":4}]}"#)
    );
    assert_eq!(
        form(r#"{"a":{"0":1,"1":{"b":1}}}"#),
        form(r#"{"a":{"1":{}}}"#)
    );

    assert_eq!(
        canonicalize_ignoring("[1,2,3]", &["/1"]),
        canonicalize_ignoring("[1,5,3]", &["/1"])
    );
    assert_ne!(
        canonicalize_ignoring("[1,2,3]", &["/1"]),
        canonicalize_ignoring("[1,2,4]", &["/1"])
    );
}

/// Fingerprints are stored, so these forms must never change.
#[test]
fn star_is_each_element_of_an_array_and_a_name_in_an_object() {
    for (ignore, body, expected) in [
        (
            &["/*/t"][..],
            r#"[{"t":1,"a":2},{"t":3},4]"#,
            r#"[{"a":2},{},4]"#,
        ),
        (
            &["/*/t"],
            r#"[[{"t":1}],{"a":{"t":2}}]"#,
            r#"[[{"t":1}],{"a":{"t":2}}]"#,
        ),
        (
            &["/*/t"],
            r#"{"*":{"t":1},"a":{"t":2},"0":{"t":3}}"#,
            r#"{"*":{},"a":{"t":2},"0":{"t":3}}"#,
        ),
        (
            &["/*/a/*/t"],
            r#"[{"a":[{"t":1},{"t":2}],"t":3}]"#,
            r#"[{"a":[{},{}],"t":3}]"#,
        ),
        (
            &["/*/t", "/1/u"],
            r#"[{"t":1,"u":2},{"t":3,"u":4}]"#,
            r#"[{"u":2},{}]"#,
        ),
        (&["/*/0", "/0"], "[[1,2],[3,4]]", "[[4]]"),
        (&["/*"], "[1,[2],{}]", "[null,null,null]"),
        (&["/*", "/0", "/*/t"], "[1,2]", "[null,null]"),
        (&["/*/*"], "[[1],[],2]", "[[null],[],2]"),
        (&["/*"], r#"{"*":1,"a":2}"#, r#"{"a":2}"#),
        (&["/**", "/0*", "/*0"], "[1]", "[1]"),
    ] {
        let form = canonicalize_ignoring(body, ignore);
        assert_eq!(Some(form), canonicalize(expected), "{ignore:?} {body}");
    }
}

#[test]
fn element_that_a_star_ignores_must_be_valid() {
    for body in [r#"[{"t":1,"t":2}]"#, r#"[{"t":01}]"#] {
        for pointer in ["/*", "/*/t"] {
            assert_eq!(canonical(body.as_bytes(), &[pointer.to_owned()]), None);
        }
    }
}

/// This would not finish if each element were compared with each pointer.
#[test]
fn long_array_is_read_with_many_pointers() {
    const COUNT: usize = 50_000;
    let pointers = (0..COUNT).flat_map(|index| [format!("/*/m{index}"), format!("/{index}/t")]);
    let array =
        |element: fn(usize) -> String| format!("[{}]", Vec::from_fn(COUNT, element).join(","));

    let body = array(|index| format!(r#"{{"id":{index},"m{index}":1,"t":2}}"#));
    let form = canonical(body.as_bytes(), &Vec::from_iter(pointers));

    assert!(form == canonicalize(&array(|index| format!(r#"{{"id":{index}}}"#))));
}

/// None of these pointers selects an array element, but each selects the member with that name.
#[test]
fn index_has_no_leading_zero_or_sign() {
    for pointer in ["/01", "/+1", "/-", "/1 ", "/99999999999999999999"] {
        assert_ne!(
            canonicalize_ignoring("[1,2]", &[pointer]),
            canonicalize_ignoring("[1,3]", &[pointer]),
            "{pointer}"
        );

        let member = pointer.trim_start_matches('/');
        let object = |value: u8| format!(r#"{{"{member}":{value}}}"#);
        assert_eq!(
            canonicalize_ignoring(&object(1), &[pointer]),
            canonicalize_ignoring(&object(2), &[pointer]),
            "{pointer}"
        );
    }
}

#[test]
fn pointer_escapes_slash_and_tilde() {
    let object = |value: u8| format!(r#"{{"a/b":{value},"m~n":{value},"~1":{value},"":{value}}}"#);
    let ignore = ["/a~1b", "/m~0n", "/~01", "/"];
    let form = |body: &str| canonicalize_ignoring(body, &ignore);

    assert_eq!(form(&object(1)), form(&object(2)));
    assert_eq!(form(&object(1)), form("{}"));
}

#[test]
fn pointer_matches_escaped_member_name() {
    let ignore = ["/é"];
    let form = |body: &str| canonicalize_ignoring(body, &ignore);

    assert_eq!(form(r#"{"\u00e9":1}"#), form(r#"{"é":2}"#));
}

#[test]
fn empty_pointer_ignores_whole_document() {
    assert_eq!(
        canonicalize_ignoring(r#"{"a":1}"#, &[""]),
        canonicalize_ignoring("[2]", &[""])
    );
    assert_eq!(canonical(b"{", &[String::new()]), None);
}

#[test]
fn unmatched_pointer_has_no_effect() {
    for pointer in ["/a/b", "/b", "/a/0", "//a", "/a/"] {
        assert_ne!(
            canonicalize_ignoring(r#"{"a":1}"#, &[pointer]),
            canonicalize_ignoring(r#"{"a":2}"#, &[pointer]),
            "{pointer}"
        );
    }
}

#[test]
fn invalid_pointer_has_no_effect() {
    for text in ["", "/", "/a", "/a/0/b", "/a~1b~0c", "/ä"] {
        assert!(JsonPointer::parse(text).is_ok(), "{text}");
    }

    for text in ["a", "a/b", "#/a", "/~", "/~2", "/a~"] {
        assert!(JsonPointer::parse(text).is_err(), "{text}");
        assert_eq!(
            canonicalize_ignoring(r#"{"a":1}"#, &[text]),
            canonicalize(r#"{"a":1}"#).unwrap(),
            "{text}"
        );
    }
}

#[test]
fn pointers_may_overlap() {
    let ignore = ["/a", "/a/b", "/a"];
    let form = |body: &str| canonicalize_ignoring(body, &ignore);

    assert_eq!(form(r#"{"a":{"b":1,"c":2},"d":3}"#), form(r#"{"d":3}"#));
}

/// A generated JSON value. Object members have distinct names.
#[derive(Clone, Debug, PartialEq)]
enum Value {
    Literal(&'static str),
    Number(String),
    Text(String),
    Array(Vec<Value>),
    Object(Vec<(String, Value)>),
}

fn any_value() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        prop::sample::select(vec!["true", "false", "null"]).prop_map(Value::Literal),
        "-?(0|[1-9][0-9]{0,3})(\\.[0-9]{1,3})?([eE][+-]?[0-9]{1,2})?".prop_map(Value::Number),
        ".{0,6}".prop_map(Value::Text),
    ];
    scalar.prop_recursive(4, 24, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::Array),
            prop::collection::btree_map(".{0,4}", inner, 0..5)
                .prop_map(|members| Value::Object(members.into_iter().collect())),
        ]
    })
}

/// A source of arbitrary formatting choices: whitespace, member order and escapes.
struct Choices<'a>(std::iter::Cycle<std::slice::Iter<'a, u8>>);

impl<'a> Choices<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self(bytes.iter().cycle())
    }

    fn pick(&mut self, count: usize) -> usize {
        let byte = *self.0.next().unwrap();
        usize::from(byte) % count
    }
}

fn print(value: &Value, choices: &mut Choices<'_>, out: &mut String) {
    print_space(choices, out);
    match value {
        Value::Literal(text) => out.push_str(text),
        Value::Number(text) => out.push_str(text),
        Value::Text(text) => print_string(text, choices, out),
        Value::Array(elements) => print_array(elements, choices, out),
        Value::Object(members) => print_object(members, choices, out),
    }
    print_space(choices, out);
}

fn print_array(elements: &[Value], choices: &mut Choices<'_>, out: &mut String) {
    out.push('[');
    for (index, element) in elements.iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        print(element, choices, out);
    }
    print_space(choices, out);
    out.push(']');
}

fn print_object(members: &[(String, Value)], choices: &mut Choices<'_>, out: &mut String) {
    let mut shuffled: Vec<_> = members.iter().collect();
    for index in (1..shuffled.len()).rev() {
        let other = choices.pick(index + 1);
        shuffled.swap(index, other);
    }

    out.push('{');
    for (index, (name, value)) in shuffled.into_iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        print_space(choices, out);
        print_string(name, choices, out);
        print_space(choices, out);
        out.push(':');
        print(value, choices, out);
    }
    print_space(choices, out);
    out.push('}');
}

fn print_space(choices: &mut Choices<'_>, out: &mut String) {
    const SPACES: [&str; 8] = ["", " ", "\t", "\n", "\r\n  ", "", "", ""];

    let choice = choices.pick(SPACES.len());
    out.push_str(SPACES[choice]);
}

fn print_string(text: &str, choices: &mut Choices<'_>, out: &mut String) {
    out.push('"');
    for letter in text.chars() {
        let wants_escape = choices.pick(3) == 0;
        let needs_escape = letter < ' ' || matches!(letter, '"' | '\\');

        if wants_escape || needs_escape {
            print_escape(letter, choices, out);
        } else {
            out.push(letter);
        }
    }
    out.push('"');
}

fn print_escape(letter: char, choices: &mut Choices<'_>, out: &mut String) {
    for unit in letter.encode_utf16(&mut [0; 2]) {
        let is_lowercase = choices.pick(2) == 0;
        let escape = if is_lowercase {
            format!("\\u{unit:04x}")
        } else {
            format!("\\u{unit:04X}")
        };
        out.push_str(&escape);
    }
}

fn printed(value: &Value, choices: &[u8]) -> String {
    let mut out = String::new();
    print(value, &mut Choices::new(choices), &mut out);
    out
}

/// Returns the literals, numbers and strings in `value`, in document order.
fn scalars(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(elements) => elements.iter_mut().flat_map(scalars).collect(),
        Value::Object(members) => members
            .iter_mut()
            .flat_map(|(_, value)| scalars(value))
            .collect(),
        Value::Literal(_) | Value::Number(_) | Value::Text(_) => vec![value],
    }
}

/// Modifies the scalar at `position`. Returns whether there is one.
fn change_scalar(value: &mut Value, position: usize) -> bool {
    match scalars(value).into_iter().nth(position) {
        Some(Value::Literal(text)) => *text = if *text == "null" { "true" } else { "null" },
        Some(Value::Number(text)) => text.push('7'),
        Some(Value::Text(text)) => text.push('x'),
        Some(Value::Array(_) | Value::Object(_)) | None => return false,
    }
    true
}

/// A regular expression for sequences of JSON tokens, which are sometimes valid JSON.
const JSON_LIKE: &str =
    r#"([\[\]{}:, "\\]|"(a|b|\\u[0-9a-fd]{0,4}|\\.){0,3}"|-?[0-9.eE+]{1,3}|true|null){0,30}"#;

proptest! {
    #[test]
    fn formatting_does_not_change_canonical_form(
        value in any_value(),
        choices in "\\PC{1,40}",
        other_choices in "\\PC{1,40}",
    ) {
        let one = printed(&value, choices.as_bytes());
        let other = printed(&value, other_choices.as_bytes());

        let expected = canonicalize(&one);
        prop_assert!(expected.is_some(), "{}", one);
        prop_assert_eq!(expected, canonicalize(&other), "{} and {}", one, other);
    }

    #[test]
    fn outline_changes_no_field(
        members in prop::collection::btree_map("[ab0]{0,2}", any_value(), 0..5),
        choices in "\\PC{1,40}",
        pointers in prop::collection::vec("(/[ab0]{0,2}){0,2}", 1..6),
    ) {
        let body = printed(&Value::Object(members.into_iter().collect()), choices.as_bytes());
        let message = Message {
            headers: &http::HeaderMap::new(),
            query: "",
            body: body.as_bytes(),
        };
        let to_field = |text: &String| FieldSource::Json(JsonPointer::parse(text).unwrap());
        let fields = Vec::from_iter(pointers.iter().map(to_field));

        // A member that the fingerprint ignores can still be a field.
        let outline = parse(message.body, &pointers[1..]).unwrap().outline;
        let with_outline = Fields::read_with_outline(&message, &fields, Some(&outline));
        let without = Fields::read(&message, &fields);

        for field in &fields {
            prop_assert_eq!(with_outline.get(field), without.get(field), "{}", body);
        }
    }

    #[test]
    fn different_values_have_different_forms(one in any_value(), other in any_value()) {
        // `b"a"` and `b"b"` are arbitrary bytes that select two different formattings.
        let form = canonicalize(&printed(&one, b"a"));
        let other_form = canonicalize(&printed(&other, b"b"));

        prop_assert_eq!(one == other, form == other_form);
    }

    #[test]
    fn changed_scalar_changes_canonical_form(value in any_value(), position in 0..8usize) {
        let mut changed = value.clone();
        let has_changed = change_scalar(&mut changed, position);

        let before = canonicalize(&printed(&value, b"a"));
        let after = canonicalize(&printed(&changed, b"b"));
        prop_assert_eq!(has_changed, before != after);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(
        bytes: Vec<u8>,
        ignore in prop::collection::vec(".{0,8}", 0..3),
    ) {
        let _ = canonical(&bytes, &ignore);
    }

    #[test]
    fn accepted_input_is_valid_for_serde_json(
        text in JSON_LIKE,
        ignore in prop::collection::vec("(/[ab0~1]{0,2}){0,3}", 0..3),
    ) {
        let is_accepted = canonical(text.as_bytes(), &ignore).is_some();
        let serde_accepts = serde_json::from_str::<serde_json::Value>(&text).is_ok();

        // serde_json rejects lone surrogates and out-of-range numbers, so texts that may have an
        // escape or an exponent are skipped.
        let is_comparable = !text.contains(['\\', 'e', 'E']);
        if is_accepted && is_comparable {
            prop_assert!(serde_accepts, "{}", text);
        }
    }
}

#[test]
fn lone_surrogate_is_written_as_wtf8() {
    let written = canonical(br#""\uda25""#, &[]).unwrap();

    assert_eq!(written, b"\"\xED\xA8\xA5\xFF");
}
