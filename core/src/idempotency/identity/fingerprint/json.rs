//! Canonicalizes JSON bodies (RFC 8259) for hashing.
//!
//! Member order, whitespace and string escapes are normalized. Numbers are copied byte for byte,
//! because converting them to `f64` would make distinct large IDs equal. Input with repeated
//! members, trailing text, a byte order mark or excessive nesting has no canonical form and is
//! compared raw.

mod ignored;

use std::{cmp::Ordering, ops::RangeInclusive};

use self::ignored::Ignored;
use crate::idempotency::message::{JsonPointer, Outline};

/// Maximum nesting of arrays and objects, which bounds the recursion.
/// Frozen: see `docs/upgrading.md`.
const MAX_DEPTH: usize = 128;

/// Most bodies have no more members than this in an object and those around it.
const USUAL_MEMBERS: usize = 32;

/// Whether a byte in a string stands for itself. A lookup is faster than three comparisons.
static IS_PLAIN: [bool; 256] = {
    let mut table = [true; 256];
    table[b'"' as usize] = false;
    table[b'\\' as usize] = false;

    let mut control = 0;
    while control < b' ' as usize {
        table[control] = false;
        control += 1;
    }
    table
};

/// Frozen: see `docs/upgrading.md`.
const STRING_TAG: u8 = b'"';
/// Ends a string in the canonical form. It occurs neither in UTF-8 nor in an encoded surrogate.
/// Frozen: see `docs/upgrading.md`.
const STRING_END: u8 = 0xFF;
/// Frozen: see `docs/upgrading.md`.
const NUMBER_TAG: u8 = b'#';

/// Frozen: see `docs/upgrading.md`.
const HIGH_SURROGATES: RangeInclusive<u32> = 0xD800..=0xDBFF;
/// Frozen: see `docs/upgrading.md`.
const LOW_SURROGATES: RangeInclusive<u32> = 0xDC00..=0xDFFF;

/// What one pass over a body gives.
pub(super) struct Parsed<'a> {
    pub(super) canonical: Vec<u8>,
    pub(super) outline: Outline<'a>,
}

/// Returns the canonical form and the outline of `body`, or `None` if it has no canonical form.
///
/// Members and array elements at the JSON Pointers in `ignore` are omitted, but must still be valid
/// JSON. Invalid pointers have no effect. In an array, the segment `*` is each element. A final `*`
/// turns each into `null`, so the array keeps its length.
///
/// The canonical form is an unambiguous encoding for hashing, not JSON. Each value starts with a
/// tag: a bracket, [`STRING_TAG`], [`NUMBER_TAG`] or the first letter of a literal. A number ends
/// at the next tag or closing bracket, so there are no commas or colons. For example,
/// `{"b": [1, true], "a": null}` becomes `{"a·n"b·[#1t]}`, where `·` stands for [`STRING_END`].
pub(super) fn parse<'a>(body: &'a [u8], ignore: &[String]) -> Option<Parsed<'a>> {
    // The encoding is checked once here, so the rest of the code can work on bytes.
    let document = str::from_utf8(body).ok()?;

    let mut pointers: Vec<JsonPointer> = ignore
        .iter()
        .filter_map(|text| JsonPointer::parse(text).ok())
        .collect();
    let ignored = Ignored::at_root(&mut pointers);

    let mut reader = Canonicalizer {
        length: body.len(),
        rest: body,
        outline: Outline::new(document),
        // Sorting appends a copy of an object.
        out: Vec::with_capacity(2 * body.len()),
        depth: 0,
        members: Vec::with_capacity(members_to_reserve(body)),
    };
    reader.read_value(ignored.as_ref())?;
    reader.skip_whitespace();
    if !reader.rest.is_empty() {
        return None;
    }

    // The empty pointer ignores the whole document.
    if ignored.is_some_and(|ignored| ignored.has_value()) {
        reader.out.clear();
    }
    Some(Parsed {
        canonical: reader.out,
        outline: reader.outline,
    })
}

/// A list that grows leaves its earlier copies to the allocator, which keeps them resident for a
/// while. For a large body, that would double memory that `limits.body_memory` does not count.
fn members_to_reserve(body: &[u8]) -> usize {
    const LARGE_BODY_BYTES: usize = 64 << 10;
    const SHORTEST_MEMBER: &str = r#""":0,"#;

    if body.len() <= LARGE_BODY_BYTES {
        return USUAL_MEMBERS;
    }
    let colons = memchr::memchr_iter(b':', body).count();
    colons.min(body.len() / SHORTEST_MEMBER.len())
}

/// Reads JSON from `rest` and writes its canonical form to `out`. Methods return `None` if there is
/// no canonical form. They get `ignored` only for a value that a pointer leads to or through.
struct Canonicalizer<'a> {
    /// The length of the whole document.
    length: usize,
    rest: &'a [u8],
    outline: Outline<'a>,
    out: Vec<u8>,
    /// The number of arrays and objects that are open.
    depth: usize,
    /// The members so far of each object that is open.
    members: Vec<Member>,
}

/// The offsets of an object member in the output. They have 32 bits, because a flat object can have
/// a member for every five bytes.
struct Member {
    start: u32,
    value_start: u32,
    end: u32,
    /// The first bytes of the name, padded with zeros. They decide most comparisons.
    name_prefix: u32,
    is_ignored: bool,
}

impl Member {
    #[inline]
    fn compare_names(&self, other: &Self, out: &[u8]) -> Ordering {
        let name = |member: &Self| &out[member.start as usize..member.value_start as usize];

        let by_prefix = self.name_prefix.cmp(&other.name_prefix);
        by_prefix.then_with(|| name(self).cmp(name(other)))
    }
}

impl Canonicalizer<'_> {
    fn read_value(&mut self, ignored: Option<&Ignored<'_>>) -> Option<()> {
        self.skip_whitespace();

        match self.rest.first()? {
            b'{' if self.depth < MAX_DEPTH => self.read_object(ignored),
            b'[' if self.depth < MAX_DEPTH => self.read_array(ignored),
            b'"' => self.read_string(),
            b'-' | b'0'..=b'9' => self.read_number(),
            b't' => self.read_literal(b"true"),
            b'f' => self.read_literal(b"false"),
            b'n' => self.read_literal(b"null"),
            _ => None,
        }
    }

    fn read_object(&mut self, ignored: Option<&Ignored<'_>>) -> Option<()> {
        self.expect(b'{')?;
        self.out.push(b'{');
        self.depth += 1;
        let (start, first_member) = (self.out.len(), self.members.len());

        self.skip_whitespace();
        let mut has_more = self.rest.first() != Some(&b'}');
        while has_more {
            self.read_member(ignored)?;
            has_more = self.accept(b',');
        }
        self.expect(b'}')?;

        self.sort_members(start, first_member)?;
        self.members.truncate(first_member);
        self.depth -= 1;
        self.out.push(b'}');
        Some(())
    }

    /// Reads a member's name and value. An ignored member is written too, so that `sort_members`
    /// can detect a repetition before it removes the member.
    fn read_member(&mut self, ignored: Option<&Ignored<'_>>) -> Option<()> {
        let (start, before_name) = (self.out.len(), self.position());
        self.read_string()?;
        let (value_start, after_name) = (self.out.len(), self.position());

        // The name lies between `STRING_TAG` and `STRING_END`. The latter is compared too.
        let terminated_name = self.out.get(start + 1..)?;
        let (_, name) = terminated_name.split_last()?;
        let byte = |index: usize| terminated_name.get(index).copied().unwrap_or(0);
        let name_prefix = u32::from_be_bytes([byte(0), byte(1), byte(2), byte(3)]);
        let ignored_in_member = ignored.and_then(|ignored| ignored.member(name));

        self.expect(b':')?;
        let before_value = self.position();
        self.read_value(ignored_in_member.as_ref())?;

        if self.depth == 1 {
            self.outline
                .add_member(before_name..after_name, before_value..self.position());
        }

        self.members.push(Member {
            end: self.out.len().try_into().ok()?,
            // These are smaller than `end`.
            start: start as u32,
            value_start: value_start as u32,
            name_prefix,
            is_ignored: ignored_in_member.is_some_and(|ignored| ignored.has_value()),
        });
        Some(())
    }

    /// Sorts the members of the object at `start` by name and removes the ignored ones. Returns
    /// `None` if any name is repeated, even an ignored one.
    fn sort_members(&mut self, start: usize, first_member: usize) -> Option<()> {
        let (out, members) = (&self.out, self.members.get_mut(first_member..)?);
        let order = |one: &Member, other: &Member| one.compare_names(other, out);

        // The output can stay as it is if the members are sorted and none is ignored. The
        // comparison is `<`, so a repeated name does not count as sorted.
        let has_ignored = members.iter().any(|member| member.is_ignored);
        if !has_ignored && members.is_sorted_by(|one, next| order(one, next).is_lt()) {
            return Some(());
        }

        members.sort_unstable_by(order);
        let mut neighbours = members.array_windows();
        if neighbours.any(|[one, next]| order(one, next).is_eq()) {
            return None;
        }

        let unsorted = start..self.out.len();
        for member in members.iter().filter(|member| !member.is_ignored) {
            self.out
                .extend_from_within(member.start as usize..member.end as usize);
        }
        self.out.drain(unsorted);
        Some(())
    }

    fn read_array(&mut self, ignored: Option<&Ignored<'_>>) -> Option<()> {
        self.expect(b'[')?;
        self.out.push(b'[');
        self.depth += 1;

        let ignores_each_element = ignored.is_some_and(Ignored::has_each_element);
        let mut index = 0;
        self.skip_whitespace();
        let mut has_more = self.rest.first() != Some(&b']');
        while has_more {
            let start = self.out.len();
            let ignored_in_element = ignored.and_then(|ignored| ignored.element(index));
            self.read_value(ignored_in_element.as_ref())?;
            if ignored_in_element.is_some_and(|ignored| ignored.has_value()) {
                self.out.truncate(start);
                if ignores_each_element {
                    self.out.push(b'n');
                }
            }

            index += 1;
            has_more = self.accept(b',');
        }

        self.expect(b']')?;
        self.depth -= 1;
        self.out.push(b']');
        Some(())
    }

    fn read_string(&mut self) -> Option<()> {
        self.expect(b'"')?;
        self.out.push(STRING_TAG);

        loop {
            let (plain, rest) = self.rest.split_at(plain_length(self.rest));
            self.out.extend_from_slice(plain);
            self.rest = rest;

            match self.take_byte()? {
                b'"' => break,
                b'\\' => self.read_escape()?,
                // A control character must be escaped.
                _ => return None,
            }
        }

        self.out.push(STRING_END);
        Some(())
    }

    fn read_escape(&mut self) -> Option<()> {
        const BACKSPACE: u8 = 0x08;
        const FORM_FEED: u8 = 0x0C;

        let letter = self.take_byte()?;
        let unescaped = match letter {
            b'"' | b'\\' | b'/' => letter,
            b'b' => BACKSPACE,
            b'f' => FORM_FEED,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => return self.read_unicode_escape(),
            _ => return None,
        };

        self.out.push(unescaped);
        Some(())
    }

    /// Reads the digits of a Unicode escape, and the next escape too if the two are a surrogate
    /// pair (RFC 8259 §7).
    fn read_unicode_escape(&mut self) -> Option<()> {
        let unit = self.take_code_unit()?;
        let low_surrogate = if HIGH_SURROGATES.contains(&unit) {
            self.take_low_surrogate()
        } else {
            None
        };

        let code_point = match low_surrogate {
            Some(low) => combine_surrogates(unit, low),
            None => unit,
        };
        write_code_point(&mut self.out, code_point);
        Some(())
    }

    /// Copies a number verbatim, so `1`, `1.0` and `1e0` all differ.
    fn read_number(&mut self) -> Option<()> {
        let after_number = skip_number(self.rest)?;
        let number = self.rest.get(..self.rest.len() - after_number.len())?;
        self.rest = after_number;

        self.out.push(NUMBER_TAG);
        self.out.extend_from_slice(number);
        Some(())
    }

    fn read_literal(&mut self, keyword: &[u8]) -> Option<()> {
        self.rest = self.rest.strip_prefix(keyword)?;
        self.out.push(*keyword.first()?);
        Some(())
    }

    /// Consumes the next escape only if it is a low surrogate, and returns that.
    fn take_low_surrogate(&mut self) -> Option<u32> {
        let before = self.rest;
        self.rest = before.strip_prefix(b"\\u")?;

        let unit = self.take_code_unit();
        if unit.is_some_and(|unit| LOW_SURROGATES.contains(&unit)) {
            return unit;
        }

        self.rest = before;
        None
    }

    fn take_code_unit(&mut self) -> Option<u32> {
        let (digits, rest) = self.rest.split_at_checked(4)?;
        self.rest = rest;

        let mut unit = 0;
        for &digit in digits {
            unit = unit * 16 + char::from(digit).to_digit(16)?;
        }
        Some(unit)
    }

    fn position(&self) -> usize {
        self.length - self.rest.len()
    }

    fn take_byte(&mut self) -> Option<u8> {
        let (&byte, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(byte)
    }

    fn skip_whitespace(&mut self) {
        while let [next, rest @ ..] = self.rest
            && is_whitespace(*next)
        {
            self.rest = rest;
        }
    }

    /// Consumes `byte` if it is the next byte after any whitespace, and returns whether it was.
    fn accept(&mut self, byte: u8) -> bool {
        while let [next, rest @ ..] = self.rest {
            if *next == byte {
                self.rest = rest;
                return true;
            }
            if !is_whitespace(*next) {
                break;
            }
            self.rest = rest;
        }
        false
    }

    fn expect(&mut self, byte: u8) -> Option<()> {
        self.accept(byte).then_some(())
    }
}

/// Returns the number of bytes before the first quote, backslash or control character.
fn plain_length(text: &[u8]) -> usize {
    let mut length = 0;
    while length < text.len() && IS_PLAIN[usize::from(text[length])] {
        length += 1;
    }
    length
}

fn is_whitespace(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

/// Returns what follows the number at the start of `text` (RFC 8259 §6).
fn skip_number(text: &[u8]) -> Option<&[u8]> {
    let ([b'-', unsigned @ ..] | unsigned) = text;

    // No other digit can follow a leading zero.
    let mut rest = match unsigned {
        [b'0', after_zero @ ..] => after_zero,
        _ => skip_digits(unsigned)?,
    };

    if let [b'.', fraction @ ..] = rest {
        rest = skip_digits(fraction)?;
    }

    if let [b'e' | b'E', exponent @ ..] = rest {
        rest = match exponent {
            [b'+' | b'-', digits @ ..] => skip_digits(digits)?,
            _ => skip_digits(exponent)?,
        };
    }
    Some(rest)
}

fn skip_digits(text: &[u8]) -> Option<&[u8]> {
    let count = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if count == 0 {
        return None;
    }
    text.get(count..)
}

/// Returns the code point of a surrogate pair, each half of which holds ten bits (RFC 2781 §2.2).
fn combine_surrogates(high: u32, low: u32) -> u32 {
    let high_bits = high - HIGH_SURROGATES.start();
    let low_bits = low - LOW_SURROGATES.start();

    0x1_0000 + (high_bits << 10) + low_bits
}

fn write_code_point(out: &mut Vec<u8>, code_point: u32) {
    if let Some(character) = char::from_u32(code_point) {
        let mut buffer = [0; 4];
        let encoded = character.encode_utf8(&mut buffer);
        out.extend_from_slice(encoded.as_bytes());
        return;
    }

    // A lone surrogate is not a character. It is written like any other three-byte value (WTF-8)
    // instead of as U+FFFD, so that different surrogates stay distinct.
    // The three bytes have the form `1110xxxx 10xxxxxx 10xxxxxx`.
    let top_bits = (code_point >> 12) as u8;
    let middle_bits = (code_point >> 6) as u8 & 0x3F;
    let bottom_bits = code_point as u8 & 0x3F;
    out.extend([0xE0 | top_bits, 0x80 | middle_bits, 0x80 | bottom_bits]);
}

#[cfg(test)]
mod tests;
