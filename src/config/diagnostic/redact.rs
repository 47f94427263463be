//! Redacts secrets from configuration text before a diagnostic quotes it.
//!
//! Redaction works on the raw text, because files with syntax errors are quoted too, and it errs toward hiding too
//! much. References (`${VAR}`, `${file:PATH}`) stay visible. Messages are not redacted: the parsers of secret values
//! must keep their input out of error messages.

use std::ops::Range;

use crate::config::suggest::closest_match;

/// Configuration keys whose values are hidden. Misspellings and longer names such as `api_token` also match.
const FUZZY_SECRET_NAMES: [&str; 7] =
    ["token", "password", "passphrase", "secret", "credential", "encryption_key", "hash_key"];
/// Further keys whose values are hidden. These names are too short to match misspellings reliably.
const EXACT_SECRET_NAMES: [&str; 6] = ["pass", "passwd", "pwd", "auth", "pw", "apikey"];

/// Keys whose values stay visible, although their names contain a word such as `auth`.
const NON_SECRET_NAMES: [&str; 4] = ["allow_credentials", "client_auth", "forward_auth", "token_file"];

/// Returns `text` with its secrets masked. Byte offsets and columns are preserved.
pub(super) fn redact(text: &str) -> String {
    let mut hidden = vec![false; text.len()];
    let mut in_admin_table = false;
    // End offset of the last secret value, which may span several lines.
    let mut secret_end = 0;
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        let end = start + line.len();
        let in_secret = start < secret_end;
        if !in_secret && let Some(name) = table_header(line) {
            in_admin_table = is_admin_table(name);
        } else if let Some((key, offset)) = leading_key(line) {
            if is_secret(key) || is_secret_admin_key(key) || (in_admin_table && !is_public_admin_key(key)) {
                secret_end = secret_end.max(hide_value(text, start + offset, ValueContext::WholeLine, &mut hidden));
            } else if is_admin_table(key) {
                secret_end = secret_end.max(hide_value(text, start + offset, ValueContext::AdminTable, &mut hidden));
            }
        } else if in_admin_table && !in_secret {
            hide(text, trim_line_end(text, start..end), &mut hidden);
        }
        for (equals, _) in line.match_indices('=') {
            let name = name_before(line, equals);
            if is_secret(name) && line[..equals].strip_suffix(name).is_some_and(|before| before.ends_with(['?', '&'])) {
                // A URL query parameter: hide up to the end of the URL.
                let ends = ['"', '\'', ' ', '\r', '\n'];
                let length = line[equals + 1..].find(ends).unwrap_or(line.len() - equals - 1);
                hide(text, start + equals + 1..start + equals + 1 + length, &mut hidden);
            } else if is_secret(name) {
                hide_value(text, start + equals + 1, ValueContext::Nested, &mut hidden);
            } else if is_admin_table(name) {
                hide_value(text, start + equals + 1, ValueContext::AdminTable, &mut hidden);
            }
        }
        hide_url_secrets(text, start..end, &mut hidden);
        start = end;
    }
    let redact_char = |(offset, character): (usize, char)| {
        if hidden[offset] && !character.is_control() { mask_char(character) } else { character }
    };
    text.char_indices().map(redact_char).collect()
}

/// Returns whether the last component of a dotted key suggests a secret, as in `admin.token`.
pub(super) fn is_secret(key: &str) -> bool {
    let name = key.rsplit('.').next().unwrap_or(key).trim_matches([' ', '\t', '"', '\'']);
    let is_secret_word = |word: &str| {
        EXACT_SECRET_NAMES.contains(&word.to_ascii_lowercase().as_str())
            || closest_match(word, FUZZY_SECRET_NAMES).is_some()
    };
    if NON_SECRET_NAMES.contains(&name) {
        return false;
    }
    // Names too long for fuzzy matching are treated as secret.
    name.len() > 64 || is_secret_word(name) || (name.contains(['_', '-']) && name.split(['_', '-']).any(is_secret_word))
}

fn is_admin_table(name: &str) -> bool {
    closest_match(name.trim_matches([' ', '\t', '"', '\'']), ["admin"]).is_some()
}

/// Returns whether `key` has the form `admin.NAME` for any name but `listen`.
fn is_secret_admin_key(key: &str) -> bool {
    key.split_once('.').is_some_and(|(table, key)| is_admin_table(table) && !is_public_admin_key(key))
}

/// Returns whether `key` is `listen`, the only non-secret key in `[admin]`. The match is exact, because a misspelled
/// key might hold the token.
fn is_public_admin_key(key: &str) -> bool {
    key.trim_matches([' ', '\t', '"', '\'']) == "listen"
}

/// Returns the name in a `[name]` or `[[name]]` line.
fn table_header(line: &str) -> Option<&str> {
    let inner = line.trim().strip_prefix('[')?;
    let name = &inner[inner.len() - inner.trim_start_matches('[').len()..];
    let name = name[..name.find(']')?].trim();
    let is_bare_name = name.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | ' '));
    (is_bare_name && !name.is_empty()).then_some(name)
}

/// Returns the key that starts `line` and the offset of its value. Accepts `=`, `:` or whitespace as the separator.
fn leading_key(line: &str) -> Option<(&str, usize)> {
    let begin = line.len() - line.trim_start_matches([' ', '\t', '#', '{', ',']).len();
    let key_end = line[begin..].find(['=', ':', '\r', '\n', '#', '[', '{', ',']).map_or(line.len(), |end| begin + end);
    let key = &line[begin..key_end];
    if line[key_end..].starts_with(['=', ':']) {
        return Some((key.trim_end(), key_end + 1));
    }
    // Handles a missing separator, as in `token "abc"`.
    let (name, _) = key.split_once([' ', '\t'])?;
    Some((name, begin + name.len()))
}

/// Returns the bare or quoted name before the `=` at offset `equals`.
fn name_before(line: &str, equals: usize) -> &str {
    let name = line[..equals].trim_end_matches([' ', '\t', '"', '\'']);
    let begin = name.rfind(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '-')).map_or(0, |offset| {
        // The delimiter may be a multi-byte character.
        offset + name[offset..].chars().next().map_or(1, char::len_utf8)
    });
    &name[begin..]
}

/// The position of a secret value, which determines how much text to hide.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueContext {
    /// A `key = value` line. Any text after the value is hidden too.
    WholeLine,
    /// The value may be inside an inline table or array, so the entries after it stay visible.
    Nested,
    /// The value is the `admin` table, written inline.
    AdminTable,
}

/// Hides the value at `start` and returns its end offset. `admin.listen` stays visible.
fn hide_value(text: &str, start: usize, context: ValueContext, hidden: &mut [bool]) -> usize {
    let start = start + text[start..].len() - text[start..].trim_start_matches([' ', '\t']).len();
    let line_end = text[start..].find('\n').map_or(text.len(), |end| start + end);
    if text[start..].starts_with(['[', '{']) {
        return hide_collection(text, start, context == ValueContext::AdminTable, hidden);
    }
    let Some((inner, end)) = scan_string(text, start) else {
        hide(text, start..line_end, hidden);
        return line_end;
    };
    hide(text, inner, hidden);
    // An unescaped quote in the secret ends the string early, so hide unexpected trailing text. On a `key = value` line
    // this includes comments, because the secret may also contain `#`.
    let line_end = text[end..].find('\n').map_or(text.len(), |line_end| end + line_end);
    let rest = text[end..line_end].trim_start();
    if !rest.is_empty() && (context == ValueContext::WholeLine || !rest.starts_with([',', '}', ']', '#'])) {
        hide(text, end..line_end, hidden);
        return line_end;
    }
    end
}

/// Hides the values, but not the keys, of the array or inline table at `start`. Returns its end offset.
fn hide_collection(text: &str, start: usize, in_admin_table: bool, hidden: &mut [bool]) -> usize {
    let (mut offset, mut depth, mut is_public) = (start, 0_usize, false);
    while let Some(next) = text[offset..].chars().next() {
        let (inner, end) = match next {
            '[' | '{' => {
                depth += 1;
                offset += 1;
                continue;
            }
            ']' | '}' => {
                depth -= 1;
                offset += 1;
                if depth == 0 {
                    break;
                }
                continue;
            }
            ',' | '=' | ' ' | '\t' | '\r' | '\n' => {
                is_public &= next != ',';
                offset += 1;
                continue;
            }
            '#' => {
                offset = text[offset..].find('\n').map_or(text.len(), |end| offset + end);
                continue;
            }
            '"' | '\'' => scan_string(text, offset).unwrap_or((offset..text.len(), text.len())),
            _ => {
                let ends = [',', '=', '[', ']', '{', '}', '"', '\'', ' ', '\t', '\r', '\n'];
                let end = text[offset..].find(ends).map_or(text.len(), |end| offset + end);
                (offset..end, end)
            }
        };
        if text[end..].trim_start_matches([' ', '\t']).starts_with('=') {
            is_public = in_admin_table && is_public_admin_key(&text[inner]);
        } else if !is_public {
            hide(text, inner, hidden);
        }
        offset = end;
    }
    offset
}

/// Returns the content range and end offset of the string at `start`. An unterminated string extends to the end of the
/// line, or of the text if it is a multi-line string.
fn scan_string(text: &str, start: usize) -> Option<(Range<usize>, usize)> {
    let rest = &text[start..];
    for (quotes, multiline) in [("\"\"\"", true), ("'''", true), ("\"", false), ("'", false)] {
        let Some(content) = rest.strip_prefix(quotes) else { continue };
        let begin = start + quotes.len();
        let mut escaped = false;
        for (offset, character) in content.char_indices() {
            if escaped {
                escaped = false;
            } else if character == '\\' && quotes.starts_with('"') {
                escaped = true;
            } else if content[offset..].starts_with(quotes) {
                return Some((begin..begin + offset, begin + offset + quotes.len()));
            }
            if character == '\n' && !multiline {
                return Some((begin..begin + offset, begin + offset));
            }
        }
        return Some((begin..text.len(), text.len()));
    }
    None
}

fn trim_line_end(text: &str, line: Range<usize>) -> Range<usize> {
    let trimmed = text[line.clone()].trim_end();
    line.start..line.start + trimmed.len()
}

/// Hides the user, password, query and fragment of every URL in a line.
fn hide_url_secrets(text: &str, line: Range<usize>, hidden: &mut [bool]) {
    let mut from = line.start;
    while let Some(colon) = text[from..line.end].find(':').map(|colon| from + colon) {
        from = colon + 1;
        let scheme = text[line.start..colon]
            .rfind(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '-' | '.'))
            .map_or(line.start, |before| line.start + before + char_len(text, line.start + before));
        if scheme == colon {
            continue;
        }
        // A quoted URL may contain spaces and the other kind of quote.
        let quote = text[line.start..scheme].chars().next_back().filter(|c| matches!(c, '"' | '\''));
        let ends = |c: char| matches!(c, '\r' | '\n') || quote.map_or(c.is_whitespace(), |quote| c == quote);
        let end = text[from..line.end].find(ends).map_or(line.end, |end| from + end);
        let mut rest = from;
        if text[from..end].starts_with("//") {
            rest += 2;
            if let Some(offset) = text[rest..end].rfind('@') {
                // Keep the colon visible to show whether a password is present.
                let userinfo = &text[rest..rest + offset];
                let user = userinfo.find(':').filter(|user| !userinfo[..*user].contains("${")).unwrap_or(0);
                hide(text, rest..rest + user, hidden);
                let password = if userinfo[user..].starts_with(':') { rest + user + 1 } else { rest };
                hide(text, password..rest + offset, hidden);
                rest += offset;
            }
        } else if quote.is_none() {
            // An unquoted `word:` without `//` is not a URL.
            continue;
        }
        if let Some(query) = text[rest..end].find(['?', '#']) {
            hide(text, rest + query + 1..end, hidden);
        }
    }
}

fn char_len(text: &str, offset: usize) -> usize {
    text[offset..].chars().next().map_or(1, char::len_utf8)
}

/// Marks `range` as hidden, except for `${VAR}` and `${file:PATH}` references.
fn hide(text: &str, range: Range<usize>, hidden: &mut [bool]) {
    hidden[range.clone()].fill(true);
    let mut from = range.start;
    while let Some(open) = text[from..range.end].find("${").map(|open| from + open) {
        let Some(close) = text[open..range.end].find('}').map(|close| open + close) else { return };
        from = close + 1;
        if text[range.start..open].ends_with('$') {
            // `$${` is an escape, not a reference.
            continue;
        }
        let inner = &text[open + 2..close];
        let is_variable_name =
            |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if let Some((variable, _)) = inner.split_once(":-") {
            if is_variable_name(variable) {
                hidden[open..open + 2 + variable.len() + 2].fill(false);
                hidden[close] = false;
            }
        } else if is_variable_name(inner) || inner.starts_with("file:") {
            hidden[open..=close].fill(false);
        }
    }
}

/// Returns a mask character with the same UTF-8 length, so that spans remain valid.
fn mask_char(character: char) -> char {
    match character.len_utf8() {
        1 => '*',
        2 => '·',
        3 => '•',
        _ => '🞄',
    }
}

#[cfg(test)]
mod tests;
