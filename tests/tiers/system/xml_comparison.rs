//! Compares the XML reader with Python's `xml.etree` on generated documents: it returns the same
//! value, or refuses.

use std::process::Command;

use http::HeaderMap;
use oncegate_core::idempotency::{FieldSource, Message};
use serde::Deserialize;

/// One line from `xml_comparison.py`.
#[derive(Deserialize)]
struct Case {
    /// In hexadecimal.
    document: String,
    path: String,
    /// Whether bytes of the document were changed at random. Such a document may be refused.
    is_damaged: bool,
    /// Whether Python parsed the document.
    is_parsed: bool,
    /// Whether the path selects at most one node, without children or a repeated ancestor, and no
    /// DTD could change its value.
    is_readable: bool,
    value: Option<String>,
}

#[test]
fn xml_reader_agrees_with_python_or_refuses() {
    let output = Command::new("python3")
        .args(["-c", include_str!("xml_comparison.py")])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let (mut values, mut refusals) = (0, 0);
    for line in String::from_utf8(output.stdout).unwrap().lines() {
        let case: Case = serde_json::from_str(line).unwrap();
        let body = hex::decode(&case.document).unwrap();
        let field: FieldSource = format!("xml:{}", case.path).parse().unwrap();
        let found = field.extract(&Message {
            headers: &HeaderMap::new(),
            query: "",
            body: &body,
        });
        let is_correct = match &found {
            // Python also checks namespaces and non-ASCII names, which does not affect any value.
            Ok(_) if !case.is_parsed => case.is_damaged,
            Ok(value) => case.is_readable && *value == case.value,
            Err(_) => case.is_damaged || !case.is_readable,
        };
        assert!(
            is_correct,
            "{field} is {found:?}, not {:?}, in {}",
            case.value,
            body.escape_ascii()
        );
        values += usize::from(matches!(found, Ok(Some(_))));
        refusals += usize::from(found.is_err());
    }
    assert!(
        values > 2000 && refusals > 2000,
        "{values} values and {refusals} refusals"
    );
}
