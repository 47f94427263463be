//! Canonicalizes JSON bodies (RFC 8259) for hashing.
//!
//! Member order, whitespace and string escapes are normalized. Numbers are copied byte for byte,
//! because converting them to `f64` would make distinct large IDs equal. Input with duplicate
//! members, trailing text, a byte order mark or excessive nesting has no canonical form and is
//! compared raw.

use crate::idempotency::message::JsonPointer;

/// Maximum nesting of arrays and objects, which bounds the recursion.
const MAX_DEPTH: usize = 128;

/// Returns the canonical form of `body`, or `None` if it has none.
///
/// Members and array elements at the JSON Pointers in `ignore` are omitted, but must still be valid
/// JSON. Invalid pointers have no effect.
///
/// The output is an unambiguous encoding for hashing, not JSON. Each value starts with a tag, such
/// as `#` for a number and `"` for a string. A string ends with 0xFF, which occurs neither in UTF-8
/// nor in an encoded lone surrogate. A number ends at the next tag.
pub(super) fn canonical(body: &[u8], ignore: &[String]) -> Option<Vec<u8>> {
    std::str::from_utf8(body).ok()?;
    let pointers: Vec<JsonPointer> = ignore
        .iter()
        .filter_map(|text| JsonPointer::parse(text).ok())
        .collect();
    let paths: Vec<&[String]> = pointers.iter().map(JsonPointer::segments).collect();
    let mut reader = Canonicalizer {
        rest: body,
        out: Vec::with_capacity(body.len() + 1),
    };
    reader.value(0, &paths)?;
    // The empty pointer selects the whole document.
    if paths.iter().any(|path| path.is_empty()) {
        reader.out.clear();
    }
    reader.skip_whitespace();
    reader.rest.is_empty().then_some(reader.out)
}

/// Reads JSON from `rest` and writes its canonical form to `out`. Methods return `None` if there is
/// no canonical form.
struct Canonicalizer<'a> {
    rest: &'a [u8],
    out: Vec<u8>,
}

/// The offsets of an object member in the output.
struct Member {
    start: usize,
    value_start: usize,
    end: usize,
    ignored: bool,
}

impl Canonicalizer<'_> {
    /// Reads a value at nesting level `depth`. `active` holds the rest of each pointer that matches
    /// the path so far.
    fn value(&mut self, depth: usize, active: &[&[String]]) -> Option<()> {
        self.skip_whitespace();
        match self.rest.first()? {
            b'{' if depth < MAX_DEPTH => self.object(depth, active),
            b'[' if depth < MAX_DEPTH => self.array(depth, active),
            b'"' => self.string(),
            b'-' | b'0'..=b'9' => self.number(),
            b't' => self.literal(b"true"),
            b'f' => self.literal(b"false"),
            b'n' => self.literal(b"null"),
            _ => None,
        }
    }

    fn object(&mut self, depth: usize, active: &[&[String]]) -> Option<()> {
        self.expect(b'{')?;
        self.out.push(b'{');
        let start = self.out.len();
        let mut members = Vec::new();
        if !self.accept(b'}') {
            loop {
                members.push(self.member(depth, active)?);
                if !self.accept(b',') {
                    break;
                }
            }
            self.expect(b'}')?;
        }
        self.sort(start, members)?;
        self.out.push(b'}');
        Some(())
    }

    /// Reads a member's name and value. `sort` removes ignored members afterwards.
    fn member(&mut self, depth: usize, active: &[&[String]]) -> Option<Member> {
        let start = self.out.len();
        self.skip_whitespace();
        self.string()?;
        let value_start = self.out.len();
        // Exclude the string's tag and terminator.
        let name = self.out.get(start + 1..value_start - 1)?;
        let (ignored, nested) = match_pointers(active, |segment| segment.as_bytes() == name);
        self.expect(b':')?;
        self.value(depth + 1, &nested)?;
        Some(Member {
            start,
            value_start,
            end: self.out.len(),
            ignored,
        })
    }

    /// Sorts the members of the object at `start` by name and removes the ignored ones. Returns
    /// `None` if any name is duplicated, even an ignored one.
    fn sort(&mut self, start: usize, mut members: Vec<Member>) -> Option<()> {
        let out = &self.out;
        let name = |member: &Member| out.get(member.start..member.value_start);
        let in_order = members.iter().all(|member| !member.ignored)
            && members.is_sorted_by(|a, b| name(a) < name(b));
        if in_order {
            return Some(());
        }
        members.sort_unstable_by(|a, b| name(a).cmp(&name(b)));
        if members
            .windows(2)
            .any(|pair| matches!(pair, [a, b] if name(a) == name(b)))
        {
            return None;
        }
        let mut sorted = Vec::with_capacity(out.len() - start);
        for member in members.iter().filter(|member| !member.ignored) {
            sorted.extend_from_slice(out.get(member.start..member.end)?);
        }
        self.out.truncate(start);
        self.out.append(&mut sorted);
        Some(())
    }

    fn array(&mut self, depth: usize, active: &[&[String]]) -> Option<()> {
        self.expect(b'[')?;
        self.out.push(b'[');
        if !self.accept(b']') {
            let mut index = 0_usize;
            loop {
                let start = self.out.len();
                // An index has no sign or leading zero (RFC 6901 §4), so `007` can only be a member
                // name.
                let is_index =
                    |segment: &str| segment.parse() == Ok(index) && segment == index.to_string();
                let (ignored, nested) = match_pointers(active, is_index);
                self.value(depth + 1, &nested)?;
                if ignored {
                    self.out.truncate(start);
                }
                if !self.accept(b',') {
                    break;
                }
                index += 1;
            }
            self.expect(b']')?;
        }
        self.out.push(b']');
        Some(())
    }

    /// Reads and unescapes a string. A lone surrogate is written as three bytes (WTF-8) instead of
    /// U+FFFD, so that different surrogates stay distinct.
    fn string(&mut self) -> Option<()> {
        self.rest = self.rest.strip_prefix(b"\"")?;
        self.out.push(b'"');
        loop {
            let plain = self
                .rest
                .iter()
                .position(|&byte| byte == b'"' || byte == b'\\' || byte < b' ')?;
            let (text, rest) = self.rest.split_at(plain);
            self.out.extend_from_slice(text);
            let (&next, rest) = rest.split_first()?;
            self.rest = rest;
            match next {
                b'"' => break,
                b'\\' => self.escape()?,
                _ => return None,
            }
        }
        self.out.push(0xFF);
        Some(())
    }

    /// Reads an escape sequence, after its backslash.
    fn escape(&mut self) -> Option<()> {
        let (&next, rest) = self.rest.split_first()?;
        self.rest = rest;
        let byte = match next {
            b'"' | b'\\' | b'/' => next,
            b'b' => 0x08,
            b'f' => 0x0C,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => {
                let code = self.code_unit()?;
                let code = match code {
                    0xD800..=0xDBFF => self
                        .low_surrogate()
                        .map_or(code, |low| 0x1_0000 + ((code - 0xD800) << 10) + low),
                    _ => code,
                };
                write_code_point(&mut self.out, code);
                return Some(());
            }
            _ => return None,
        };
        self.out.push(byte);
        Some(())
    }

    /// Consumes a low surrogate escape, if there is one, and returns its ten payload bits.
    fn low_surrogate(&mut self) -> Option<u32> {
        let before = self.rest;
        self.rest = before.strip_prefix(b"\\u")?;
        if let Some(code @ 0xDC00..=0xDFFF) = self.code_unit() {
            return Some(code - 0xDC00);
        }
        self.rest = before;
        None
    }

    /// Reads four hexadecimal digits.
    fn code_unit(&mut self) -> Option<u32> {
        let (digits, rest) = self.rest.split_at_checked(4)?;
        self.rest = rest;
        digits.iter().try_fold(0, |code, &digit| {
            Some(code << 4 | char::from(digit).to_digit(16)?)
        })
    }

    /// Copies a number verbatim, so `1`, `1.0` and `1e0` all differ.
    fn number(&mut self) -> Option<()> {
        let length = number_length(self.rest)?;
        let (token, rest) = self.rest.split_at_checked(length)?;
        self.out.push(b'#');
        self.out.extend_from_slice(token);
        self.rest = rest;
        Some(())
    }

    fn literal(&mut self, keyword: &[u8]) -> Option<()> {
        self.rest = self.rest.strip_prefix(keyword)?;
        self.out.push(*keyword.first()?);
        Some(())
    }

    fn skip_whitespace(&mut self) {
        while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = self.rest {
            self.rest = rest;
        }
    }

    /// Consumes `byte` if it is the next byte after any whitespace.
    fn accept(&mut self, byte: u8) -> bool {
        self.skip_whitespace();
        match self.rest.split_first() {
            Some((&next, rest)) if next == byte => {
                self.rest = rest;
                true
            }
            Some(_) | None => false,
        }
    }

    fn expect(&mut self, byte: u8) -> Option<()> {
        self.accept(byte).then_some(())
    }
}

/// Matches the `active` pointers against a child value. Returns whether one of them selects the
/// child, and the pointers that continue into it.
fn match_pointers<'p>(
    active: &[&'p [String]],
    matches: impl Fn(&str) -> bool,
) -> (bool, Vec<&'p [String]>) {
    let matching = active
        .iter()
        .filter_map(|path| path.split_first())
        .filter(|(segment, _)| matches(segment));
    let nested: Vec<_> = matching.map(|(_, rest)| rest).collect();
    (nested.iter().any(|rest| rest.is_empty()), nested)
}

/// Returns the length of the number at the start of `text` (RFC 8259 §6).
fn number_length(text: &[u8]) -> Option<usize> {
    let digits = |from: usize| {
        text.get(from..)
            .unwrap_or_default()
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count()
    };
    let mut at = usize::from(text.first() == Some(&b'-'));
    at += match text.get(at)? {
        b'0' => 1,
        b'1'..=b'9' => digits(at),
        _ => return None,
    };
    if text.get(at) == Some(&b'.') {
        at += match digits(at + 1) {
            0 => return None,
            fraction => 1 + fraction,
        };
    }
    if matches!(text.get(at), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(text.get(at + 1), Some(b'+' | b'-')));
        at += match digits(at + 1 + sign) {
            0 => return None,
            exponent => 1 + sign + exponent,
        };
    }
    Some(at)
}

/// Writes a code point as UTF-8, encoding surrogates like any other three-byte value.
fn write_code_point(out: &mut Vec<u8>, code: u32) {
    match char::from_u32(code) {
        Some(text) => out.extend_from_slice(text.encode_utf8(&mut [0; 4]).as_bytes()),
        None => out.extend(
            [
                0xE0 | code >> 12,
                0x80 | code >> 6 & 0x3F,
                0x80 | code & 0x3F,
            ]
            .map(|byte| byte.to_le_bytes()[0]),
        ),
    }
}

#[cfg(test)]
mod tests;
