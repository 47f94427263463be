//! Counts requests, and keeps a few of the values that they had, in bounded memory.

use std::{collections::VecDeque, fmt};

const MAX_VALUES: usize = 3;
const MAX_VALUE_CHARS: usize = 64;

/// A number of requests, and their latest different values, such as header names. Clients choose
/// the values. If the first ones were kept instead, a few junk requests could hide all later ones.
///
/// `Display` lists the values in backticks, separated by commas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Examples {
    count: u64,
    values: VecDeque<String>,
}

impl Examples {
    /// Counts a request. `value` is truncated, and its unprintable characters become `?`.
    pub(crate) fn add(&mut self, value: &str) {
        self.count += 1;

        let printable = || value.chars().take(MAX_VALUE_CHARS).map(to_printable);
        let is_known = self
            .values
            .iter()
            .any(|known| known.chars().eq(printable()));
        if is_known {
            return;
        }

        if self.values.len() == MAX_VALUES {
            self.values.pop_front();
        }
        self.values.push_back(printable().collect());
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }
}

impl fmt::Display for Examples {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted: Vec<_> = self
            .values
            .iter()
            .map(|value| format!("`{value}`"))
            .collect();
        f.write_str(&quoted.join(", "))
    }
}

/// Replaces a character that could control a terminal, or end the quotation.
fn to_printable(character: char) -> char {
    match character {
        '`' => '?',
        ' '..='~' => character,
        _ => '?',
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_different_values_are_kept() {
        let mut examples = Examples::default();
        for value in ["a", "b", "b", "c", "d", "c"] {
            examples.add(value);
        }

        assert_eq!(examples.count(), 6);
        assert_eq!(examples.to_string(), "`b`, `c`, `d`");
    }

    #[test]
    fn value_is_short_and_printable() {
        let mut examples = Examples::default();
        examples.add("a `\x1b[2J\n\u{202e}");
        examples.add(&"x".repeat(10_000));

        let expected = format!("`a ??[2J??`, `{}`", "x".repeat(64));
        assert_eq!(examples.to_string(), expected);
    }
}
