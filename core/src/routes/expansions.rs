//! Remembers what `${…}` has put in the [ID settings](super::id_settings), which may be a secret.

use std::{cmp::Reverse, collections::BTreeSet};

use regex::{Captures, RegexBuilder};

/// The ID settings of a configuration that have a `${…}` reference.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Expansions({settings:?})")]
pub struct Expansions {
    /// The names of the settings, such as `forward_auth.request`, in whichever route.
    pub settings: BTreeSet<String>,
    /// The texts that must not be printed.
    pub texts: Vec<Expansion>,
}

/// A text before and after the expansion of its references.
#[derive(Clone)]
pub struct Expansion {
    /// The text in the file, without default values, such as `GET /me?app=${APP}`.
    pub written: String,
    /// The text that is used.
    pub expanded: String,
}

impl Expansions {
    /// Returns `message` with each expanded text replaced by what the file has in its place. Case
    /// is ignored, because header and host names are printed in lowercase.
    pub fn conceal(&self, message: &str) -> String {
        // The first alternative that matches wins, and one text can be the start of another.
        let mut texts: Vec<&Expansion> = self.texts.iter().collect();
        texts.retain(|text| !text.expanded.is_empty());
        texts.sort_by_key(|text| Reverse(text.expanded.len()));
        if texts.is_empty() {
            return message.to_owned();
        }

        let groups: Vec<String> = texts
            .iter()
            .map(|text| format!("({})", regex::escape(&text.expanded)))
            .collect();
        let pattern = RegexBuilder::new(&groups.join("|"))
            .case_insensitive(true)
            .size_limit(usize::MAX)
            .build()
            .expect("invariant: escaped text is a valid pattern");

        let written = |found: &Captures<'_>| {
            let mut groups = found.iter().skip(1).zip(&texts);
            let matched = groups.find_map(|(group, text)| group.map(|_| text.written.as_str()));
            matched.unwrap_or_default()
        };
        pattern.replace_all(message, written).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conceals_the_longest_text_in_any_case_and_only_once() {
        let texts = [
            ("${A}", "a.b"),
            ("${B}", "A.B-c"),
            ("${C}", "{a}"),
            ("${D}", ""),
        ];
        let expansions = Expansions {
            settings: BTreeSet::new(),
            texts: Vec::from(texts.map(|(written, expanded)| Expansion {
                written: written.to_owned(),
                expanded: expanded.to_owned(),
            })),
        };

        assert_eq!(expansions.conceal("a.b-c, a.b, axb"), "${B}, ${A}, axb");
    }
}
