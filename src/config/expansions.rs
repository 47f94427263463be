//! Collects what `${…}` has put in the text settings, and keeps it out of diagnostics.
//!
//! The schema marks these settings with two keywords:
//!
//! - `x-text` is `"name"` for a setting that names a header, field, host or path, and otherwise
//!   `"value"`.
//! - `x-stored-as` is the setting's frozen name in the stored ID settings.

use std::collections::HashMap;

use oncegate_core::routes::{Expansion, Expansions, Replacer};
use serde_json::Value;
use toml::{Spanned, de::DeValue};

use super::value::Span;

/// The shortest value that is searched for. A shorter one would match unrelated text.
const MIN_SEARCHED_BYTES: usize = 8;

/// A string whose references have been expanded.
pub(super) struct Interpolated {
    pub(super) whole: Expansion,
    /// Each `${…}` reference and its value. It is empty if every `${` was escaped as `$${`.
    pub(super) references: Vec<Expansion>,
}

impl Interpolated {
    pub(super) fn without_references(&self) -> String {
        let remove = |text: String, reference: &Expansion| text.replace(&reference.written, "");
        self.references
            .iter()
            .fold(self.whole.written.clone(), remove)
    }
}

/// Adds the expansions within `value`, which has the given `schema` and dotted `path`.
pub(super) fn collect(
    value: &Spanned<DeValue<'_>>,
    schema: &Value,
    path: &str,
    strings: &HashMap<Span, Interpolated>,
    found: &mut Expansions,
) {
    let (kind, stored_name) = (schema["x-text"].as_str(), schema["x-stored-as"].as_str());
    if kind.is_none() && stored_name.is_none() {
        return;
    }

    let elements = value.get_ref().as_array().into_iter().flatten();
    let members = value.get_ref().as_table().into_iter().flatten();
    for part in elements.chain(members.map(|(_, member)| member)) {
        collect(part, schema, path, strings, found);
    }

    let Some(string) = strings.get(&value.span()) else {
        return;
    };
    found.stored_names.extend(stored_name.map(str::to_owned));

    if let Some(kind) = kind
        && let Some((_section, setting)) = path.split_once('.')
    {
        add_values(setting, string, found);
        add_names(&string.whole, kind, found);
    }
}

fn add_values(setting: &str, string: &Interpolated, found: &mut Expansions) {
    let values = found.values.entry(setting.to_owned()).or_default();
    let references = string.references.iter().filter(|one| is_searched(one));
    values.extend(references.cloned());

    // A record can repeat the whole value of a condition, as in `query:hook=v1-${TOKEN}`.
    if setting == "when" {
        let value = part(&string.whole, |text| {
            text.split_once('=').map_or(text, |(_, value)| value)
        });
        values.extend(value.filter(is_searched));
    }
}

fn is_searched(value: &Expansion) -> bool {
    value.expanded.len() >= MIN_SEARCHED_BYTES
}

/// Adds each form in which `text` is printed. For `!header:X-Op`, these are that text, `header:X-Op`
/// and `X-Op`. A value has a name only if it is a placeholder.
fn add_names(text: &Expansion, kind: &str, found: &mut Expansions) {
    let whole = part(text, |text| text.strip_circumfix('{', '}').unwrap_or(text));
    let Some(whole) = whole.filter(|_| kind == "name" || text.expanded.starts_with('{')) else {
        return;
    };

    let field = part(&whole, |text| {
        let before_value = text.split('=').next().unwrap_or_default();
        before_value.trim_matches(['!', '~'])
    });
    let name = field.as_ref().and_then(|field| {
        part(field, |text| match text.split_once(':') {
            Some((kind, name)) if !kind.contains(['/', '$']) => name,
            Some(_) | None => text,
        })
    });

    for Expansion { written, expanded } in [name, field, Some(whole)].into_iter().flatten() {
        found.names.insert(expanded.to_lowercase(), written);
    }
}

/// Returns what `select` takes from both forms of `text`, if that still has a reference.
fn part(text: &Expansion, select: fn(&str) -> &str) -> Option<Expansion> {
    let part = Expansion {
        written: select(&text.written).to_owned(),
        expanded: select(&text.expanded).to_owned(),
    };
    (part.written.contains("${") && !part.expanded.is_empty()).then_some(part)
}

/// Returns a function that conceals `expansions` in the message or hint of a diagnostic.
pub(super) fn concealer(expansions: &Expansions) -> impl Fn(&str) -> String {
    const QUOTES: [char; 5] = ['`', '"', '{', '}', '!'];

    let names = expansions.names.clone().into_iter();
    let names = names.map(|(expanded, written)| Expansion { written, expanded });
    let names = Vec::from_iter(names.filter(is_searched));
    let replacer = Replacer::new(expansions.values.values().flatten().chain(&names));

    // A name that is too short for the search is recognized if it is all that is quoted.
    let conceal_name = |piece: &str| {
        let quoted = piece.trim_end_matches(QUOTES).trim_matches([' ', '~']);
        piece.replacen(quoted, &expansions.name(quoted), 1)
    };
    move |text| {
        let searched = replacer.replace(text);
        searched.split_inclusive(QUOTES).map(conceal_name).collect()
    }
}
