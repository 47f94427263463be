//! A minimal Rust scanner for the layering checks. It strips comments and literals and extracts
//! paths. It accepts any text and prefers false positives to false negatives.

/// Replaces comments and string and character literals with spaces, preserving line breaks.
pub(super) fn code(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = skip_comment_or_literal(&chars, at);
        if end > at {
            out.extend(
                chars[at..end]
                    .iter()
                    .map(|&char| if char == '\n' { '\n' } else { ' ' }),
            );
            at = end;
        } else {
            out.push(chars[at]);
            at += 1;
        }
    }
    out
}

/// Returns the end of the comment or literal that starts at `at`, or `at` if there is none.
fn skip_comment_or_literal(chars: &[char], at: usize) -> usize {
    let rest = &chars[at..];
    let after_word = at > 0 && is_identifier_char(chars[at - 1]);
    match rest {
        ['/', '/', ..] => {
            at + rest
                .iter()
                .position(|&char| char == '\n')
                .unwrap_or(rest.len())
        }
        ['/', '*', ..] => at + block_comment_len(rest),
        ['"', ..] => at + string_len(rest),
        ['r' | 'b' | 'c', ..] if !after_word => at + prefixed_string_len(rest),
        ['\'', '\\', ..] => {
            at + 3
                + rest[3..]
                    .iter()
                    .position(|&char| char == '\'')
                    .map_or(0, |end| end + 1)
        }
        ['\'', _, '\'', ..] => at + 3,
        _ => at,
    }
}

fn block_comment_len(rest: &[char]) -> usize {
    let mut depth = 0_usize;
    let mut at = 0;
    while at < rest.len() {
        match &rest[at..] {
            ['/', '*', ..] => {
                depth += 1;
                at += 2;
            }
            ['*', '/', ..] => {
                depth -= 1;
                at += 2;
                if depth == 0 {
                    return at;
                }
            }
            _ => at += 1,
        }
    }
    at
}

fn string_len(rest: &[char]) -> usize {
    let mut at = 1;
    while at < rest.len() {
        match rest[at] {
            '\\' => at += 2,
            '"' => return at + 1,
            _ => at += 1,
        }
    }
    rest.len()
}

/// Returns the length of a literal such as `b"…"`, `r"…"` or `br#"…"#`, or 0 if `rest` does not
/// start with one.
fn prefixed_string_len(rest: &[char]) -> usize {
    let letters = rest
        .iter()
        .take_while(|char| matches!(char, 'r' | 'b' | 'c'))
        .count();
    let hashes = rest[letters..]
        .iter()
        .take_while(|&&char| char == '#')
        .count();
    let open = letters + hashes;
    if letters > 2 || rest.get(open) != Some(&'"') {
        return 0;
    }
    if !rest[..letters].contains(&'r') {
        return if hashes == 0 {
            letters + string_len(&rest[letters..])
        } else {
            0
        };
    }
    let mut at = open + 1;
    while at < rest.len() {
        if rest[at] == '"'
            && rest[at + 1..]
                .iter()
                .take_while(|&&char| char == '#')
                .count()
                >= hashes
        {
            return at + 1 + hashes;
        }
        at += 1;
    }
    rest.len()
}

fn is_identifier_char(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}

/// Returns all paths with at least two segments. Groups are expanded: `a::{b, c::d}` yields `a::b`
/// and `a::c::d`.
pub(super) fn paths(code: &str) -> Vec<String> {
    let tokens = tokenize(code);
    let mut found = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        let is_start = is_name(&tokens[at]) && tokens.get(at + 1).is_some_and(|next| next == "::");
        if is_start {
            at = parse_path(&tokens, at, String::new(), &mut found);
        } else {
            at += 1;
        }
    }
    found
}

/// Parses the path at `at`, appended to `prefix`. Returns the index of the next token.
fn parse_path(
    tokens: &[String],
    mut at: usize,
    mut prefix: String,
    found: &mut Vec<String>,
) -> usize {
    loop {
        match tokens.get(at).map(String::as_str) {
            Some("{") => return parse_group(tokens, at + 1, &prefix, found),
            Some(name) if is_name(name) || name == "*" => {
                if !prefix.is_empty() {
                    prefix.push_str("::");
                }
                prefix.push_str(name);
                at += 1;
            }
            // Any other token, such as the `<` of a turbofish, ends the path.
            Some(_) | None => {
                found.push(prefix);
                return at;
            }
        }
        if tokens.get(at).is_none_or(|next| next != "::") {
            found.push(prefix);
            let renamed = tokens.get(at).is_some_and(|next| next == "as");
            return if renamed { at + 2 } else { at };
        }
        at += 1;
    }
}

fn parse_group(tokens: &[String], mut at: usize, prefix: &str, found: &mut Vec<String>) -> usize {
    while let Some(token) = tokens.get(at) {
        match token.as_str() {
            "}" => return at + 1,
            name if is_name(name) || name == "*" || name == "{" => {
                at = parse_path(tokens, at, prefix.to_owned(), found);
            }
            _ => at += 1,
        }
    }
    at
}

fn is_name(token: &str) -> bool {
    token.starts_with(|char: char| char.is_alphabetic() || char == '_') && token != "as"
}

/// Splits `code` into identifiers, `::` and single punctuation characters.
fn tokenize(code: &str) -> Vec<String> {
    let chars: Vec<char> = code.chars().collect();
    let mut tokens = Vec::new();
    let mut at = 0;
    while at < chars.len() {
        let word_len = chars[at..]
            .iter()
            .take_while(|&&char| is_identifier_char(char))
            .count();
        if word_len > 0 {
            tokens.push(chars[at..at + word_len].iter().collect());
            at += word_len;
        } else if chars[at..].starts_with(&[':', ':']) {
            tokens.push("::".to_owned());
            at += 2;
        } else {
            if !chars[at].is_whitespace() {
                tokens.push(chars[at].to_string());
            }
            at += 1;
        }
    }
    tokens
}

/// Returns whether `code` contains `word` as a whole identifier.
pub(super) fn has_word(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at]
            .chars()
            .next_back()
            .is_some_and(is_identifier_char);
        let after = code[at + word.len()..]
            .chars()
            .next()
            .is_some_and(is_identifier_char);
        !before && !after
    })
}
