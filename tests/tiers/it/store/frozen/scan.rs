//! Finds the values that Rust source marks as frozen.
//!
//! The mark is in the documentation of a constant, function or enum. In that of a file, it applies
//! to all of the file's functions.

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

const MARK: &str = "frozen: see `docs/upgrading.md`";

/// Returns a line `NAME: VALUES` for each marked item that has values.
pub(super) fn frozen_values(source: &str) -> Vec<String> {
    let header: Vec<&str> = source
        .lines()
        .map_while(|line| line.strip_prefix("//!"))
        .collect();

    scan(source.parse().unwrap(), has_mark(&header.concat()))
}

fn has_mark(documentation: &str) -> bool {
    documentation.to_lowercase().contains(MARK)
}

fn scan(items: TokenStream, is_file_marked: bool) -> Vec<String> {
    let tokens: Vec<TokenTree> = items.into_iter().collect();
    let ends_item = |token: &TokenTree| is(token, ";") || body(token).is_some();

    let mut lines = Vec::new();
    for item in tokens.split_inclusive(ends_item) {
        let text: String = item.iter().filter_map(documentation).collect();
        let is_marked = has_mark(&text);
        let after = |keyword| item.splitn(2, move |token| is(token, keyword)).nth(1);

        let (name, values) = if let Some([name, rest @ ..]) = after("fn") {
            if !is_marked && !is_file_marked {
                continue;
            }
            (name, literals(rest))
        } else if let Some([.., last]) = after("impl") {
            lines.extend(scan(body(last).unwrap_or_default(), is_file_marked));
            continue;
        } else if !is_marked {
            continue;
        } else if let Some([name, rest @ ..]) = after("enum") {
            (name, literals(rest))
        } else if let (Some([name, ..]), Some(value)) = (after("const"), after("=")) {
            (name, words(value))
        } else {
            // The file's header is part of its first item.
            assert!(is_file_marked, "this kind of item cannot be marked: {text}");
            continue;
        };

        if !values.is_empty() {
            lines.push(format!("{name}: {}", values.join(" ")));
        }
    }
    lines
}

fn is(token: &TokenTree, text: &str) -> bool {
    !matches!(token, TokenTree::Group(_)) && token.to_string() == text
}

fn body(token: &TokenTree) -> Option<TokenStream> {
    let TokenTree::Group(group) = token else {
        return None;
    };
    (group.delimiter() == Delimiter::Brace).then(|| group.stream())
}

/// Returns the text of a line of documentation, which is the attribute `[doc = "TEXT"]`.
fn documentation(token: &TokenTree) -> Option<String> {
    let TokenTree::Group(group) = token else {
        return None;
    };
    let attribute: Vec<TokenTree> = group.stream().into_iter().collect();
    let [name, _, text] = &attribute[..] else {
        return None;
    };
    is(name, "doc").then(|| text.to_string().trim_matches('"').to_owned())
}

/// Returns the literals and the names of constants in `tokens`. It omits `0`, which is nearly
/// always a field or an offset.
fn literals(tokens: &[TokenTree]) -> Vec<String> {
    let is_literal = |word: &str| {
        word.ends_with(['"', '\'']) || word.starts_with(|first: char| first.is_ascii_digit())
    };
    // A single letter is a type parameter.
    let is_constant = |word: &str| {
        word.len() > 1 && word.starts_with(char::is_uppercase) && !word.contains(char::is_lowercase)
    };

    let mut values = words(tokens);
    values.retain(|word| word != "0" && (is_literal(word) || is_constant(word)));
    values
}

/// Returns the literals, names and operators in `tokens`, without those that only separate them.
fn words(tokens: &[TokenTree]) -> Vec<String> {
    let mut found = Vec::new();
    let mut operator = String::new();

    for token in tokens.iter().filter(|token| documentation(token).is_none()) {
        match token {
            TokenTree::Group(group) => found.extend(words(&Vec::from_iter(group.stream()))),
            TokenTree::Punct(punct) if ",;&:'".contains(punct.as_char()) => {}
            TokenTree::Punct(punct) => {
                operator.push(punct.as_char());
                if punct.spacing() == Spacing::Alone {
                    found.push(std::mem::take(&mut operator));
                }
            }
            TokenTree::Ident(_) | TokenTree::Literal(_) => found.push(token.to_string()),
        }
    }
    found
}

#[test]
fn marked_items_are_found() {
    let source = r#"
        /// Frozen: see
        /// `docs/upgrading.md`.
        #[rustfmt::skip]
        pub(crate) const NAMES: &[&str] = &["b", "a",];
        const UNMARKED: usize = 1;
        /// Frozen: see `docs/upgrading.md`.
        const LIMIT: usize = 1 << 20;

        impl<'a> Reader<'a> {
            fn unmarked() -> u8 { 2 }

            /// Frozen: see `docs/upgrading.md`.
            fn read<T>(&self, text: &'a str) -> bool {
                matches!(text, "x" | "y") || text.len() > LIMIT || text.contains('z')
            }
        }
    "#;

    let expected = [
        r#"NAMES: "b" "a""#,
        "LIMIT: 1 << 20",
        r#"read: "x" "y" LIMIT 'z'"#,
    ];
    assert_eq!(frozen_values(source), expected);
}

#[test]
fn mark_of_a_file_covers_its_functions() {
    let source = "//! Frozen: see `docs/upgrading.md`.\n\
                  use std::fmt;\n\
                  const UNMARKED: usize = 1;\n\
                  fn free() -> u8 { 2 }\n\
                  impl Reader { fn method() -> u8 { 3 } }\n\
                  mod tests { fn helper() -> u8 { 4 } }";

    assert_eq!(frozen_values(source), ["free: 2", "method: 3"]);
}
