//! Finds values from `${…}` in texts that are not settings, such as a request or a message.
//!
//! A setting itself needs no search, because it is a [`Written`](crate::idempotency::policy::Written).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use regex::{Regex, RegexBuilder};

/// What `${…}` has put in the text settings of all routes.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Expansions({stored_names:?})")]
pub struct Expansions {
    /// The names under which the [ID settings](super::id_settings) record that they have references.
    pub stored_names: BTreeSet<String>,
    /// The references, by the name of their setting within a route, such as `probe.path`.
    pub values: BTreeMap<String, Vec<Expansion>>,
    /// What the file has for a name, by that name in lowercase.
    pub names: HashMap<String, String>,
}

/// A text before and after the expansion of its references.
#[derive(Clone)]
pub struct Expansion {
    /// The text in the file, without default values, such as `GET /me?app=${APP}`.
    pub written: String,
    /// The text that is used.
    pub expanded: String,
}

impl Expansion {
    /// Returns whether the text can be searched for. A shorter one would match unrelated text.
    pub fn is_distinctive(&self) -> bool {
        self.expanded.len() >= 8
    }
}

impl Expansions {
    /// Returns the whole `name` of a header, field, host or path as the file has it. Requests have
    /// such names too, so their types cannot know where they came from.
    pub fn name(&self, name: impl ToString) -> String {
        let name = name.to_string();
        let written = |name: &str| self.names.get(&name.to_lowercase());

        // A setting such as `key.header` has a name without its kind.
        match name.split_once(':') {
            _ if let Some(whole) = written(&name) => whole.clone(),
            Some((kind, rest)) if let Some(rest) = written(rest) => format!("{kind}:{rest}"),
            Some(_) | None => name,
        }
    }

    /// Joins `names`, each as the file has it.
    pub fn list(&self, names: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
        Vec::from_iter(names.into_iter().map(|name| self.name(name))).join(separator)
    }

    /// Returns the references in `setting`.
    pub fn of(&self, setting: &str) -> &[Expansion] {
        self.values.get(setting).map_or(&[], Vec::as_slice)
    }
}

/// Replaces [distinctive](Expansion::is_distinctive) values by their references. It ignores ASCII
/// case, because header and host names are printed in lowercase.
#[derive(Default)]
pub struct Replacer {
    written: HashMap<String, String>,
    /// Matches the keys of `written`, or is `None` if there are none.
    pattern: Option<Regex>,
}

impl Replacer {
    /// Prepares the search for `values`, in time and memory that are linear in their length.
    pub fn new<'v>(values: impl IntoIterator<Item = &'v Expansion>) -> Self {
        let written: HashMap<_, _> = values
            .into_iter()
            .filter(|value| value.is_distinctive())
            .map(|value| (value.expanded.to_ascii_lowercase(), value.written.clone()))
            .collect();

        // The first alternative that matches wins, and one value can be the start of another.
        // Literals without groups or flags are compiled to a trie.
        let mut literals: Vec<_> = written.keys().collect();
        literals.sort_by_key(|text| Reverse(text.len()));
        let literals: Vec<_> = literals.iter().map(|text| regex::escape(text)).collect();
        let pattern = (!literals.is_empty()).then(|| {
            RegexBuilder::new(&literals.join("|"))
                .size_limit(usize::MAX)
                .build()
                .expect("invariant: escaped text is a valid pattern")
        });
        Self { written, pattern }
    }

    /// Returns `text` with each of the values replaced.
    pub fn replace(&self, text: &str) -> String {
        let folded = text.to_ascii_lowercase();
        let mut shown = String::new();
        let mut position = 0;

        for found in self.pattern.iter().flat_map(|all| all.find_iter(&folded)) {
            shown.extend([
                &text[position..found.start()],
                &self.written[found.as_str()],
            ]);
            position = found.end();
        }
        shown + &text[position..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_the_longest_value_in_any_case_and_only_once() {
        let values = [
            ("${A}", "secret.a"),
            ("${B}", "SECRET.A-b"),
            ("${C}", "é, ${a}, "),
            ("${D}", "secretx"),
        ]
        .map(|(written, expanded)| Expansion {
            written: written.to_owned(),
            expanded: expanded.to_owned(),
        });

        let shown = Replacer::new(&values).replace("Secret.a-B é, secret.a, secretxa");
        assert_eq!(shown, "${B} é, ${A}, secretxa");
    }
}
