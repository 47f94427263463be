//! Finds what `${…}` has put in the ID settings, so that no message prints it.

use oncegate_core::{
    idempotency::{policy::json_template::json_string, record::reference},
    routes::{Expansion, Expansions},
};
use toml::{Spanned, de::DeValue};

use super::sink::{Interpolated, Sink};

/// The ID settings whose values are free text. A route's are named without a section. The other ID
/// settings choose among fixed words, such as `true`, which messages need for other purposes.
const TEXT_SETTINGS: [&str; 15] = [
    "caller_headers.from_body",
    "fingerprint.headers",
    "fingerprint.ignore",
    "forward_auth.headers",
    "forward_auth.identity",
    "forward_auth.request",
    "host",
    "key.header",
    "key.sources",
    "path",
    "scope",
    "when",
    "store.namespace",
    // This is no ID setting, but it often repeats `forward_auth.request`.
    "replay.authorize",
    // This is none either, but `explain --probe` prints it, and it may have a key of the API.
    "probe.body",
];

/// A message may quote a part of a setting, so the value of a reference is also concealed by
/// itself. A shorter one, such as `1`, would match unrelated text.
const MIN_DISTINCT_LENGTH: usize = 8;

/// Returns the expansions in `root`, the tree of a file whose references have been expanded.
pub(super) fn find(root: &DeValue<'_>, sink: &Sink) -> Expansions {
    let mut found = Expansions::default();
    for (section, prefix) in [("defaults", ""), ("route", ""), ("store", "store")] {
        if let Some(value) = root.get(section) {
            collect(prefix, value, sink, &mut found);
        }
    }
    found
}

/// Adds the expansions within `value`, whose dotted key is `name`.
fn collect(name: &str, value: &Spanned<DeValue<'_>>, sink: &Sink, found: &mut Expansions) {
    let is_setting = TEXT_SETTINGS.contains(&name);

    for element in value.get_ref().as_array().into_iter().flatten() {
        collect(name, element, sink, found);
    }
    for (key, member) in value.get_ref().as_table().into_iter().flatten() {
        // The keys of a table that is one setting are data, such as header names.
        let joined = format!("{name}.{}", key.get_ref());
        let member_name = if is_setting { name } else { &joined };
        collect(member_name.trim_start_matches('.'), member, sink, found);
    }

    let Some(string) = sink.interpolated.get(&value.span()).filter(|_| is_setting) else {
        return;
    };

    found.texts.extend(distinct_references(string).cloned());
    add_request_parts(name, string, found);

    // A template is printed as JSON, in which a quote or a backslash has an escape.
    if name == "probe.body" {
        found.texts.push(Expansion {
            written: json_string(&string.whole.written),
            expanded: json_string(&string.whole.expanded),
        });
    }

    // A namespace is one word, such as `api`.
    if name != "store.namespace" {
        found.texts.push(string.whole.clone());
    }

    let stored_name = match name {
        "key.header" => "key.sources",
        "store.namespace" => "namespace",
        other => other,
    };
    found.settings.insert(stored_name.to_owned());
}

fn distinct_references(string: &Interpolated) -> impl Iterator<Item = &Expansion> {
    let references = string.references.iter();
    references.filter(|reference| reference.expanded.len() >= MIN_DISTINCT_LENGTH)
}

/// Adds the parts of a request that repeat `string`, a value of the setting `name`.
fn add_request_parts(name: &str, string: &Interpolated, found: &mut Expansions) {
    let Expansion { written, expanded } = &string.whole;

    if name == "path" {
        let pair = |part: &Expansion| (part.expanded.to_lowercase(), part.written.clone());
        found.in_paths.extend(distinct_references(string).map(pair));
    }

    if name == "when" {
        add_condition_values(string, found);
    }

    let is_header_name = name.ends_with(".headers") || name == "key.header";
    let header = header_in(expanded).or(is_header_name.then_some(expanded));
    if let Some(header) = header {
        let shown = header_in(written).unwrap_or(written);
        if shown.contains("${") {
            found
                .header_names
                .insert(header.to_lowercase(), shown.to_owned());
        }
    }
}

/// Adds the values of a `condition` in `when` that a record's reference may repeat.
fn add_condition_values(condition: &Interpolated, found: &mut Expansions) {
    let Expansion { written, expanded } = &condition.whole;
    let mut add = |expanded: &str, written: &str| {
        let stored = reference::shorten(expanded.to_owned()).to_lowercase();
        found.in_conditions.insert(stored, written.to_owned());
    };

    // A condition's value may have more than the reference, as in `query:hook=v1-${TOKEN}`.
    let value = expanded.split_once('=').map_or("", |parts| parts.1);
    let written_value = written.split_once('=').map_or(&**written, |parts| parts.1);
    for part in distinct_references(condition) {
        add(&part.expanded, &part.written);
        if value.len() >= MIN_DISTINCT_LENGTH && written_value.contains(&part.written) {
            add(value, written_value);
        }
    }
}

/// Returns the header that a source or a condition names, as in `header:X-Op=pay`.
fn header_in(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once("header:")?;
    rest.split('=').next()
}
