//! Remembers what `${…}` has put in the [ID settings](super::id_settings), which may be a secret.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use regex::{Captures, Regex, RegexBuilder};

/// The ID settings of a configuration that have a `${…}` reference.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Expansions({settings:?})")]
pub struct Expansions {
    /// The names of the settings, such as `forward_auth.request`, in whichever route.
    pub settings: BTreeSet<String>,
    /// The texts that must not be printed.
    pub texts: Vec<Expansion>,
    /// The references in any `path`, by their values in lowercase. Short values are left out.
    pub in_paths: BTreeMap<String, String>,
    /// The same for any `when`, with each value as a record's reference would have it.
    pub in_conditions: BTreeMap<String, String>,
    /// What the file has for a header's name, by that name in lowercase.
    pub header_names: HashMap<String, String>,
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
    /// Returns `message` with each expanded text replaced by what the file has in its place.
    pub fn conceal(&self, message: &str) -> String {
        Replacer::new(self.texts.clone()).replace(message)
    }

    /// Returns the name of a header as the file has it, if a reference has produced it.
    pub fn conceal_header<'a>(&'a self, name: &'a str) -> &'a str {
        self.header_names.get(name).map_or(name, String::as_str)
    }
}

/// Replaces expanded texts by what the file has in their place. Case is ignored, because header and
/// host names are printed in lowercase.
#[derive(Default)]
pub struct Replacer {
    texts: Vec<Expansion>,
    /// Has one group for each of `texts`, or is `None` if there are none.
    pattern: Option<Regex>,
}

impl Replacer {
    /// Prepares the replacement of `texts`.
    pub fn new(mut texts: Vec<Expansion>) -> Self {
        // The first alternative that matches wins, and one text can be the start of another.
        texts.retain(|text| !text.expanded.is_empty());
        texts.sort_by_key(|text| Reverse(text.expanded.len()));

        let groups: Vec<String> = texts
            .iter()
            .map(|text| format!("({})", regex::escape(&text.expanded)))
            .collect();
        let pattern = (!groups.is_empty()).then(|| {
            RegexBuilder::new(&groups.join("|"))
                .case_insensitive(true)
                .size_limit(usize::MAX)
                .build()
                .expect("invariant: escaped text is a valid pattern")
        });
        Self { texts, pattern }
    }

    /// Returns whether there is nothing to replace.
    pub fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    /// Returns `message` with each of the texts replaced.
    pub fn replace(&self, message: &str) -> String {
        let Some(pattern) = &self.pattern else {
            return message.to_owned();
        };

        let written = |found: &Captures<'_>| {
            let mut groups = found.iter().skip(1).zip(&self.texts);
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
            texts: Vec::from(texts.map(|(written, expanded)| Expansion {
                written: written.to_owned(),
                expanded: expanded.to_owned(),
            })),
            ..Expansions::default()
        };

        assert_eq!(expansions.conceal("a.b-c, a.b, axb"), "${B}, ${A}, axb");
    }
}
