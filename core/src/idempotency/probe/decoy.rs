//! Makes the values with which a [control](super::control) asks about an operation that does not
//! exist.
//!
//! Such a value is a *decoy*. If a probe looks up `order-1`, its control may look up
//! `order-583920417`.

use std::iter;

use uuid::Uuid;

/// A shorter value is padded to this many digits and letters, so that its [`decoy`] is unlikely to
/// exist. Nine digits are the most that always fit a 32-bit integer.
const MIN_RANDOM_CHARACTERS: usize = 9;

// A decoy replaces each character with another from the same alphabet. Hexadecimal letters have
// their own alphabets, so that a hexadecimal value stays valid. The other letters exclude those
// that Crockford's Base32 lacks, so that a ULID stays valid.
const DIGITS: &str = "0123456789";
const NONZERO_DIGITS: &str = "123456789";
const LOWERCASE_HEX_LETTERS: &str = "abcdef";
const UPPERCASE_HEX_LETTERS: &str = "ABCDEF";
const OTHER_LOWERCASE_LETTERS: &str = "ghjkmnpqrstvwxyz";
const OTHER_UPPERCASE_LETTERS: &str = "GHJKMNPQRSTVWXYZ";

/// A way to write a UUID, with the positions of its version and variant (RFC 9562 §4).
struct UuidLayout {
    length: usize,
    version_index: usize,
    variant_index: usize,
}

const HYPHENATED_UUID: UuidLayout = UuidLayout {
    length: 36,
    version_index: 14,
    variant_index: 19,
};

const UUID_WITHOUT_HYPHENS: UuidLayout = UuidLayout {
    length: 32,
    version_index: 12,
    variant_index: 16,
};

/// Returns a value that differs from `original` but has its format, so that an API looks it up
/// instead of refusing it.
///
/// Each digit and letter is replaced by another of its kind, and a short value is extended.
/// Punctuation, a prefix such as `pay_`, and a UUID's version and variant stay.
pub fn decoy(original: &str, random: [u8; 16]) -> String {
    if let Some(unquoted) = strip_quotes(original) {
        return format!("\"{}\"", decoy(unquoted, random));
    }

    let uuid = UuidLayout::of(original);
    let prefix_length = match uuid {
        // The first group of a UUID can consist of letters, but is not a prefix.
        Some(_) => 0,
        None => word_prefix_length(original),
    };
    let (prefix, rest) = original.split_at(prefix_length);

    let mut result = prefix.to_owned();
    for (index, old) in padded(rest).enumerate() {
        let random_byte = random[index % random.len()];

        let new = if uuid.is_some_and(|layout| layout.is_version_or_variant(index)) {
            old
        } else if index == 0 && old.is_ascii_digit() {
            leading_digit(old, rest.len(), random_byte)
        } else {
            replace_character(old, random_byte)
        };
        result.push(new);
    }
    result
}

/// Returns the text inside a pair of double quotes, so that a decoy's padding goes inside them.
/// Returns `None` for nested pairs, which bounds the recursion of [`decoy`].
fn strip_quotes(text: &str) -> Option<&str> {
    let unquoted = text.strip_circumfix('"', '"')?;
    if unquoted.starts_with('"') {
        return None;
    }

    Some(unquoted)
}

impl UuidLayout {
    fn of(text: &str) -> Option<&'static Self> {
        Uuid::try_parse(text).ok()?;

        let layouts = [&HYPHENATED_UUID, &UUID_WITHOUT_HYPHENS];
        layouts
            .into_iter()
            .find(|layout| layout.length == text.len())
    }

    fn is_version_or_variant(&self, index: usize) -> bool {
        index == self.version_index || index == self.variant_index
    }
}

/// Returns the length in bytes of the word before the first `-` or `_`, such as `pay` in `pay_7`.
/// Returns 0 if `text` does not start with such a word.
fn word_prefix_length(text: &str) -> usize {
    let Some((first_part, _)) = text.split_once(['-', '_']) else {
        return 0;
    };

    if first_part.chars().all(char::is_alphabetic) {
        first_part.len()
    } else {
        0
    }
}

/// Returns the characters of `text`, padded to [`MIN_RANDOM_CHARACTERS`] digits and letters: `a-7`
/// becomes `a-77777777`. The padding only selects the alphabet from which [`decoy`] replaces it.
fn padded(text: &str) -> impl Iterator<Item = char> {
    let replaceable = text.chars().filter(char::is_ascii_alphanumeric).count();
    let missing = MIN_RANDOM_CHARACTERS.saturating_sub(replaceable);
    let last = text.chars().rfind(char::is_ascii_alphanumeric);

    let padding = iter::repeat_n(last.unwrap_or('0'), missing);
    text.chars().chain(padding)
}

/// Replaces the first digit of a value of `length` bytes. The value may be a number, which must
/// neither start with zero nor exceed its integer type.
fn leading_digit(old: char, length: usize, random_byte: u8) -> char {
    // Nine digits always fit. A longer number may not: `2147483647` fits an `i32`, but `9147483647`
    // does not. It therefore starts with 1, even if the original does too.
    if length > MIN_RANDOM_CHARACTERS {
        '1'
    } else {
        pick_other(NONZERO_DIGITS, old, random_byte)
    }
}

fn replace_character(old: char, random_byte: u8) -> char {
    let alphabet = match old {
        '0'..='9' => DIGITS,
        'a'..='f' => LOWERCASE_HEX_LETTERS,
        'A'..='F' => UPPERCASE_HEX_LETTERS,
        'g'..='z' => OTHER_LOWERCASE_LETTERS,
        'G'..='Z' => OTHER_UPPERCASE_LETTERS,
        _ => return old,
    };
    pick_other(alphabet, old, random_byte)
}

fn pick_other(alphabet: &str, old: char, random_byte: u8) -> char {
    let others = alphabet.chars().filter(|&other| other != old);
    // Cycling takes the random byte modulo the number of characters. No alphabet is empty, so the
    // fallback is never used.
    others.cycle().nth(random_byte.into()).unwrap_or(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoy_has_the_format_of_the_original() {
        for (original, format) in [
            ("7", "[1-9][0-9]{8}"),
            ("0", "[1-9][0-9]{8}"),
            ("123456789", "[1-9][0-9]{8}"),
            ("2147483647", "1[0-9]{9}"),
            ("1000000000", "1[0-9]{9}"),
            (
                "8e03978e-40d5-43dd-bc93-6894a57f9324",
                "[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-b[0-9a-f]{3}-[0-9a-f]{12}",
            ),
            (
                "8E03978E40D573DD9C936894A57F9324",
                "[0-9A-F]{12}7[0-9A-F]{3}9[0-9A-F]{15}",
            ),
            ("01ARZ3NDEKTSV4RRFFQ69G5FAV", "1[0-9A-HJKMNP-TV-Z]{25}"),
            ("\"7\"", "\"[1-9][0-9]{8}\""),
            ("order-1", "order-[0-9]{9}"),
            ("INV-2026-004200", "INV-[0-9]{4}-[0-9]{6}"),
            ("pay_", "pay_[0-9]{9}"),
            ("Oil", "[A-Z][a-z]{8}"),
            ("größe", "[a-z]{2}öß[a-z]{7}"),
            ("ü", "ü[0-9]{9}"),
        ] {
            let format = regex::Regex::new(&format!("^{format}$")).unwrap();

            for byte in 0..=255 {
                let value = decoy(original, [byte; 16]);
                assert!(format.is_match(&value), "{original}: {value}");
                assert_ne!(value, original);
            }
            assert_ne!(decoy(original, [0; 16]), decoy(original, [1; 16]));
        }
    }

    #[test]
    fn each_character_of_a_decoy_has_its_own_random_byte() {
        let random = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
        // A random byte is an index into the character's alphabet, without the old character.
        assert_eq!(decoy("123456789", random), "212345678");
        assert_eq!(decoy("Oil", random), "Ghjkmnpqr");
    }

    #[test]
    fn every_digit_and_letter_of_a_decoy_is_replaced() {
        // The random byte 0 picks the first character of each alphabet that differs from the old
        // one.
        assert_eq!(decoy("aAgG0.fFzZ9", [0; 16]), "bBhH1.aAgG0");
    }

    #[test]
    fn only_a_uuid_keeps_its_version_and_variant() {
        let uuid = "aaaaaaaa-aaaa-4aaa-8aaa-aaaaaaaaaaaa";
        assert_eq!(decoy(uuid, [0; 16]), "bbbbbbbb-bbbb-4bbb-8bbb-bbbbbbbbbbbb");

        let as_long_as_a_uuid = "g".repeat(32);
        assert_eq!(decoy(&as_long_as_a_uuid, [0; 16]), "h".repeat(32));
    }

    #[test]
    fn only_the_outer_quotes_of_a_decoy_are_special() {
        assert_eq!(decoy(r#""a""#, [0; 16]), r#""bbbbbbbbb""#);
        assert_eq!(decoy(r#"""a"""#, [0; 16]), r#"""b""bbbbbbbb"#);
    }
}
