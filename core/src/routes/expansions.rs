//! Remembers what `${…}` has put in the [ID settings](super::id_settings), which may be a secret.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use regex::{Captures, RegexBuilder};

use super::PathTemplate;
use crate::idempotency::{
    policy::{
        ReferenceSource,
        condition::{Condition, Test},
    },
    record::{details::KEPT_PATH, reference::ELLIPSIS},
};

/// The ID settings of a configuration that have a `${…}` reference.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Expansions({settings:?})")]
pub struct Expansions {
    /// The names of the settings, such as `forward_auth.request`, in whichever route.
    pub settings: BTreeSet<String>,
    /// The texts that must not be printed.
    pub texts: Vec<Expansion>,
    /// The references in any `path`, by their values. Short values are left out.
    pub in_paths: BTreeMap<String, String>,
    /// What the file has for a header's name, by that name in lowercase.
    pub header_names: HashMap<String, String>,
    /// The conditions in any `when`, each with what the file has for its value or pattern.
    pub conditions: Vec<(Condition, String)>,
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

    /// Returns the name of a header as the file has it, if a reference has produced it.
    pub fn conceal_header<'a>(&'a self, name: &'a str) -> &'a str {
        self.header_names.get(name).map_or(name, String::as_str)
    }

    /// Returns what a record shows for its reference from `source`, or `None` if that is `value`.
    /// `template` is the `path` of the record's route, if that still exists.
    ///
    /// Unlike [`Self::conceal`], this leaves alone a value that merely contains an expanded text,
    /// because an operator who looks up a changed order number would not find the order.
    pub fn conceal_reference(
        &self,
        template: Option<&PathTemplate>,
        source: &str,
        value: &str,
    ) -> Option<String> {
        if self.settings.is_empty() {
            return None;
        }

        if source == KEPT_PATH || source == ReferenceSource::Path.to_string() {
            let filled = template.and_then(|template| template.conceal_recorded(value));
            return filled.or_else(|| self.conceal_path(None, value));
        }

        let field = source.parse().ok()?;
        let (_, written) = self.conditions.iter().find(|(condition, _)| {
            condition.field.is_same_field(&field) && reveals(value, &condition.test)
        })?;
        Some(written.clone())
    }

    /// Returns `path` with references in place of their values, or `None` if it has no such value.
    pub fn conceal_path(&self, template: Option<&PathTemplate>, path: &str) -> Option<String> {
        if let Some(filled) = template.and_then(|template| template.conceal_match(path)) {
            return Some(filled);
        }

        // A request that narrowly misses its route has the value too. In reverse order, a value
        // comes before those that it starts with.
        let mut shown = path.to_owned();
        for (value, reference) in self.in_paths.iter().rev() {
            shown = shown.replace(value, reference);
        }
        (shown != path).then_some(shown)
    }
}

/// Returns whether `value`, which may have been shortened, shows what `test` requires.
fn reveals(value: &str, test: &Test) -> bool {
    match test {
        Test::Equals(required) => {
            let (required, value) = (required.to_lowercase(), value.to_lowercase());
            let start = value.strip_suffix(ELLIPSIS);
            required == value || start.is_some_and(|start| required.starts_with(start))
        }
        Test::Matches(pattern) => value.ends_with(ELLIPSIS) || pattern.matches(value),
        Test::Present | Test::Absent | Test::Differs(_) | Test::Mismatches(_) => false,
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
