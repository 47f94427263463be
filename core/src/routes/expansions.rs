//! Finds values from `${…}` in texts that are not settings, such as a request or a message.
//!
//! A setting needs no search, because it is a [`Written`](crate::idempotency::policy::Written).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use aho_corasick::{AhoCorasick, AhoCorasickKind, MatchKind};

use crate::idempotency::policy::json_template::json_string;

/// What `${…}` has put in the text settings of all routes.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Expansions({stored_names:?})")]
pub struct Expansions {
    /// The names under which the [ID settings](super::id_settings) record that they have references.
    pub stored_names: BTreeSet<String>,
    /// The values to search for, by the name of their setting within a route, such as `probe.path`.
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

    /// Returns the values to search for that `setting` has.
    pub fn of(&self, setting: &str) -> &[Expansion] {
        self.values.get(setting).map_or_default(Vec::as_slice)
    }
}

/// Replaces values by their written forms. It ignores ASCII case, because header and host names are
/// printed in lowercase.
pub struct Replacer {
    search: AhoCorasick,
    written: Vec<String>,
}

impl Replacer {
    /// Prepares the search for `values`, in time and memory that are linear in their length.
    pub fn new<'v>(values: impl IntoIterator<Item = &'v Expansion>) -> Self {
        let mut forms = BTreeMap::new();
        for Expansion { written, expanded } in values {
            // A text may repeat the value in JSON, where a quote or a backslash has an escape.
            let quoted = json_string(expanded);
            for form in [expanded, quoted.trim_prefix('"').trim_suffix('"')] {
                forms.insert(form.to_owned(), written.clone());
            }
        }

        let search = AhoCorasick::builder()
            // A DFA would take up to a kilobyte for each byte of a value.
            .kind(Some(AhoCorasickKind::NoncontiguousNFA))
            // One value can be the start of another.
            .match_kind(MatchKind::LeftmostLongest)
            .ascii_case_insensitive(true)
            .build(forms.keys())
            .expect("invariant: a configuration has far fewer than 2^31 bytes");
        let written = forms.into_values().collect();
        Self { search, written }
    }

    /// Returns `text` with each of the values replaced.
    pub fn replace(&self, text: &str) -> String {
        self.search.replace_all(text, &self.written)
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
            ("${D}", r#"a"secret"#),
        ]
        .map(|(written, expanded)| Expansion {
            written: written.to_owned(),
            expanded: expanded.to_owned(),
        });

        let shown = Replacer::new(&values).replace(r#"Secret.a-B é, secret.a, secretxa a\"secret"#);
        assert_eq!(shown, "${B} é, ${A}, secretxa ${D}");
    }
}
