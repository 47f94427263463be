//! Identifies the content of a loaded configuration, so that a reload can report what has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
};

use serde_json::Value;
use toml::de::DeValue;

use super::{
    diagnostic::Diagnostic,
    schema::{SCHEMA, route_schema, with_type},
};

/// A setting's place in the file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    /// The name of the route, or `None` outside the routes.
    pub(crate) route: Option<String>,
    /// The dotted key, such as `store.url`, or `key.sources` within a route.
    pub(crate) path: String,
}

/// Hashes of the file and of each value that is set, with each `${…}` in it expanded. Values may
/// be secrets, so they are not kept.
#[derive(Clone, Debug, Default)]
pub struct Revision {
    file: u64,
    values: BTreeMap<Key, u64>,
    /// The file's values that a flag or variable overrides, which `values` lacks.
    overridden: Vec<u64>,
}

impl Revision {
    pub(super) fn new(text: &str, root: &DeValue<'_>, warnings: &[Diagnostic]) -> Self {
        let mut revision = Self {
            file: hash(text),
            values: BTreeMap::new(),
            overridden: warnings.iter().filter_map(|one| one.overridden).collect(),
        };

        for (section_name, section) in root.as_table().into_iter().flatten() {
            // `[[route]]` is the only section that is an array. Its entries are identified by name,
            // so moving a route changes none of its keys.
            match section.get_ref().as_array() {
                Some(routes) => {
                    for route in routes {
                        revision.add_route(route.get_ref());
                    }
                }
                None => {
                    let name: &str = section_name.get_ref();
                    revision.add(None, name, section.get_ref(), &SCHEMA["properties"][name]);
                }
            }
        }

        revision
    }

    fn add_route(&mut self, route: &DeValue<'_>) {
        let name = route.get("name").and_then(|name| name.get_ref().as_str());
        self.add(name, "", route, route_schema());
    }

    /// Adds the hash of `value`, or of each value within it if it is a table of settings. `path` is
    /// its dotted key, which is empty for the table of a `route`.
    fn add(&mut self, route: Option<&str>, path: &str, value: &DeValue<'_>, schema: &Value) {
        // A table whose keys the user chooses, such as a template, is one setting.
        let settings = with_type(schema, "object").and_then(|table| table.get("properties"));
        let (Some(table), Some(settings)) = (value.as_table(), settings) else {
            let key = Key {
                route: route.map(str::to_owned),
                path: path.to_owned(),
            };
            self.values.insert(key, hash_value(value));
            return;
        };

        for (name, member) in table {
            let name: &str = name.get_ref();
            let joined = format!("{path}.{name}");
            let member_path = joined.trim_start_matches('.');
            self.add(route, member_path, member.get_ref(), &settings[name]);
        }
    }

    pub(crate) fn has_same_file(&self, other: &Self) -> bool {
        self.file == other.file
    }

    /// Removes the warnings about overridden values that this revision has had too. Flags and
    /// variables last as long as the process, so only an edit of such a value is news.
    pub(crate) fn remove_known_overrides(&self, diagnostics: &mut Vec<Diagnostic>) {
        let is_known = |hash| self.overridden.contains(&hash);
        diagnostics.retain(|diagnostic| !diagnostic.overridden.is_some_and(is_known));
    }

    /// Returns the keys that only one of the two revisions sets, or whose values differ.
    pub(crate) fn changed_keys(&self, other: &Self) -> BTreeSet<Key> {
        let keys = self.values.keys().chain(other.values.keys());
        keys.filter(|key| self.values.get(*key) != other.values.get(*key))
            .cloned()
            .collect()
    }
}

pub(super) fn hash_setting(key: &str, value: &DeValue<'_>) -> u64 {
    hash((key, hash_value(value)))
}

/// Hashes a value without its position in the file.
fn hash_value(value: &DeValue<'_>) -> u64 {
    if let Some(list) = value.as_array() {
        let elements = list.iter().map(|element| hash_value(element.get_ref()));
        return hash(elements.collect::<Vec<_>>());
    }

    if let Some(table) = value.as_table() {
        let entries = table
            .iter()
            .map(|(key, value)| (key.get_ref(), hash_value(value.get_ref())));
        return hash(entries.collect::<BTreeMap<_, _>>());
    }

    // Only lists and tables contain spans, so the debug text of any other value is independent of
    // its position.
    hash(format!("{value:?}"))
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}
