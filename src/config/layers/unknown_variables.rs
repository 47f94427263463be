//! Reports `ONCEGATE_*` variables that have no effect, which usually means that a name is
//! misspelled.

use std::{collections::BTreeMap, sync::LazyLock};

use regex::Regex;
use toml::de::DeTable;

use super::{ConfigSource, DEFAULTS_VARIABLE, FILE_VARIABLE, VARIABLES, append_variable};
use crate::config::{interpolate::refers_to, sink::Sink, suggest::closest_match};

const PREFIX: &str = "ONCEGATE_";

/// Matches the `NAME=VALUE` pairs that Kubernetes sets in a pod for each Service. A Service called
/// `oncegate-redis` gives `ONCEGATE_REDIS_SERVICE_HOST=…`, `ONCEGATE_REDIS_PORT_6379_TCP=…` and
/// `ONCEGATE_REDIS_PORT=tcp://…`, none of which is a mistake. The last form is recognized by its
/// URL, so that `ONCEGATE_PORT=8080` is still reported.
static SERVICE_VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"^\w+_(SERVICE_(HOST|PORT\w*)=|PORT_\d+_(TCP|UDP|SCTP)\w*=|PORT=\w+://)";
    Regex::new(pattern).expect("the pattern is valid")
});

impl ConfigSource {
    /// Reports each `ONCEGATE_*` variable that has no effect. `root` is the file, which may refer
    /// to any variable.
    pub(in crate::config) fn check_variable_names(&self, root: &DeTable<'_>, sink: &mut Sink) {
        for (name, value) in &self.variables {
            let Some(suffix) = name.strip_prefix(PREFIX) else {
                continue;
            };

            let is_known = known_names().any(|known| known == name);
            // The command of a drill may itself run oncegate.
            if value.is_empty() || is_known || suffix == "DRILL_URL" {
                continue;
            }

            let is_used_by_file = root.values().any(|section| refers_to(section, name));
            let is_set_by_kubernetes = SERVICE_VARIABLE.is_match(&format!("{name}={value}"));
            if is_used_by_file || is_set_by_kubernetes {
                continue;
            }

            report_unknown(name, suffix, sink);
        }
    }
}

fn known_names() -> impl Iterator<Item = &'static str> {
    let of_keys = VARIABLES.into_iter().map(|(name, _)| name);
    of_keys.chain([FILE_VARIABLE, DEFAULTS_VARIABLE])
}

fn report_unknown(name: &str, suffix: &str, sink: &mut Sink) {
    let span = Some(append_variable(name, sink));

    match suffix.split_once('_') {
        // If such a variable were ignored, oncegate could run with another store or API than the
        // intended one.
        Some((section @ ("STORE" | "UPSTREAM"), key)) => {
            let message = format!("unknown variable {name}");
            let hint = section_hint(section, key);
            sink.error(span, message).hint(hint);
        }
        Some(_) | None => {
            let message = format!("unknown variable {name} is ignored");
            let hint = spelling_hint(suffix);
            sink.warning(span, message).hint(hint);
        }
    }
}

fn section_hint(section: &str, unknown_key: &str) -> String {
    let key_prefix = format!("{}.", section.to_lowercase());
    let mut variable_by_key = BTreeMap::new();
    for (variable, dotted_key) in VARIABLES {
        if let Some(key) = dotted_key.strip_prefix(&key_prefix) {
            variable_by_key.insert(key, variable);
        }
    }

    if let Some(key) = closest_match(unknown_key, variable_by_key.keys().copied()) {
        return format!("did you mean {}?", variable_by_key[key]);
    }

    let choices: Vec<_> = variable_by_key
        .iter()
        .map(|(key, variable)| format!("{variable} for `{key_prefix}{key}`"))
        .collect();
    format!("use {}; set other keys in the file", choices.join(", "))
}

fn spelling_hint(suffix: &str) -> String {
    // The common prefix would make all names look similar.
    let known_suffixes = known_names().map(|name| name.trim_start_matches(PREFIX));

    match closest_match(suffix, known_suffixes) {
        Some(suggestion) => format!("did you mean {PREFIX}{suggestion}?"),
        None => "see \"Layers\" in docs/reference/configuration.md".to_owned(),
    }
}
