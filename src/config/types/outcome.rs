//! Parses the `outcome` key, which classifies upstream status codes using explicit lists or a
//! preset.
//!
//! The doc comments of the types that derive `JsonSchema` are also user documentation.

use std::fmt;

use oncegate_core::idempotency::policy::{
    Preset, StatusClass, StatusClasses, StatusPattern, condition::Condition,
};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer,
    de::{
        Error, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use toml::{Spanned, de::DeValue};

use crate::config::{
    sink::Sink,
    suggest::quoted_list,
    value::{FromText, List, Located, ParseError, Span, ValueError, set_parser},
};

/// The table form of `outcome`.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct StatusLists {
    /// A status in this list means that the request was executed. The response is stored and
    /// replayed.
    #[schemars(extend("default" = []))]
    store: List<StatusPattern>,
    /// A status in this list means that the request was not executed. The response is forwarded,
    /// and the key is released.
    #[schemars(extend("default" = []))]
    release: List<StatusPattern>,
    /// A status in this list leaves it unknown whether the request was executed.
    #[schemars(extend("default" = []))]
    unknown: List<StatusPattern>,
    /// A condition in this list means that the request was not executed, although its status is
    /// stored. Its form is `json:/POINTER=VALUE`, `xml:/PATH=VALUE`, `header:NAME=VALUE` or
    /// `body=TEXT`. A match releases the key if every condition with a value in `unknown_if` is
    /// certainly false.
    #[schemars(extend("default" = []))]
    release_if: List<Condition>,
    /// A condition in this list, such as `json:/errors`, leaves the outcome unknown although the
    /// status is stored. A condition with a value takes precedence over `release_if`. A condition
    /// without a value does not.
    #[schemars(extend("default" = []))]
    unknown_if: List<Condition>,
}

/// The hint for a file that tries to combine a preset with conditions by setting `outcome` twice.
pub(in crate::config) const COMBINATION_HINT: &str = "set `outcome` once; to combine a preset with \
     conditions, write `outcome = [\"webhook\", { release_if = [\"body!=ok\"] }]`";

/// The conditions that follow a preset.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct PresetConditions {
    /// Conditions that mean the request was not executed although the preset stores its status.
    /// With `webhook`, `FIELD!=VALUE` names the success instead.
    #[schemars(with = "List<Condition>")]
    release_if: Option<List<Condition>>,
    /// Conditions that leave the outcome unknown although the preset stores the status.
    #[schemars(with = "List<Condition>")]
    unknown_if: Option<List<Condition>>,
}

fn preset_with_conditions_schema(generator: &mut SchemaGenerator) -> Schema {
    let preset = generator.subschema_for::<Located<Preset>>();
    let conditions = generator.subschema_for::<PresetConditions>();
    let mut schema = json_schema!({
        "type": "array",
        "minItems": 2,
        "maxItems": 2,
        "items": { "title": "a preset or a table of conditions", "anyOf": [preset, conditions] },
    });

    set_parser(&mut schema, "preset with conditions", find_shape_error);
    schema
}

/// Returns an error unless `list` is one preset, followed by one table.
fn find_shape_error(list: &Spanned<DeValue<'_>>) -> Option<ValueError> {
    if let [preset, conditions] = &**list.get_ref().as_array()?
        && preset.get_ref().is_str()
        && conditions.get_ref().is_table()
    {
        return None;
    }

    Some(ValueError {
        error: ParseError::new("expected a preset and a table of conditions")
            .hint(r#"for example `outcome = ["webhook", { release_if = ["body!=ok"] }]`"#),
        redacted: None,
    })
}

/// The value of the `outcome` key.
#[derive(Clone, JsonSchema)]
#[schemars(
    untagged,
    title = format!("a table of statuses, or one of {}", quoted_list(Preset::CHOICES))
)]
pub(in crate::config) enum OutcomeSetting {
    /// A named preset, such as `outcome = "stripe"`.
    Preset(#[schemars(with = "Located<Preset>")] Preset),
    /// Explicit status lists, such as `outcome = { store = […], … }`.
    Lists(Box<StatusLists>),
    /// A preset and conditions, such as `outcome = ["webhook", { release_if = ["body!=ok"] }]`.
    #[schemars(schema_with = "preset_with_conditions_schema")]
    PresetWithConditions(Preset, Box<PresetConditions>),
}

// `#[serde(untagged)]` would lose spans.
impl<'de> Deserialize<'de> for OutcomeSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OutcomeVisitor)
    }
}

struct OutcomeVisitor;

impl<'de> Visitor<'de> for OutcomeVisitor {
    type Value = OutcomeSetting;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a preset or a table")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<OutcomeSetting, E> {
        Preset::parse(text)
            .map(OutcomeSetting::Preset)
            .map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<OutcomeSetting, A::Error> {
        StatusLists::deserialize(MapAccessDeserializer::new(map))
            .map(Box::new)
            .map(OutcomeSetting::Lists)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<OutcomeSetting, A::Error> {
        let (preset, conditions): (Located<Preset>, _) =
            Deserialize::deserialize(SeqAccessDeserializer::new(list))?;
        Ok(OutcomeSetting::PresetWithConditions(
            preset.value,
            conditions,
        ))
    }
}

/// The conditions of an `outcome` setting, in whichever form it is written.
#[derive(Default)]
pub(in crate::config) struct OutcomeConditions<'s> {
    pub(in crate::config) release_if: &'s [Located<Condition>],
    pub(in crate::config) unknown_if: &'s [Located<Condition>],
}

impl<'s> OutcomeConditions<'s> {
    pub(in crate::config) fn all(&self) -> impl Iterator<Item = &'s Located<Condition>> {
        self.release_if.iter().chain(self.unknown_if)
    }
}

impl OutcomeSetting {
    pub(in crate::config) fn conditions(&self) -> OutcomeConditions<'_> {
        fn or_empty(list: &Option<List<Condition>>) -> &[Located<Condition>] {
            match list {
                Some(list) => &list.value,
                None => &[],
            }
        }

        match self {
            Self::Preset(_) => OutcomeConditions::default(),
            Self::Lists(lists) => OutcomeConditions {
                release_if: &lists.release_if.value,
                unknown_if: &lists.unknown_if.value,
            },
            Self::PresetWithConditions(_, conditions) => OutcomeConditions {
                release_if: or_empty(&conditions.release_if),
                unknown_if: or_empty(&conditions.unknown_if),
            },
        }
    }

    pub(in crate::config) fn release_span(&self) -> Option<Span> {
        match self {
            Self::Preset(_) | Self::PresetWithConditions(..) => None,
            Self::Lists(lists) => lists.release.span.clone(),
        }
    }

    /// Builds the status classification, reporting every status that appears in two lists.
    pub(in crate::config) fn resolve_classes(&self, sink: &mut Sink) -> StatusClasses {
        match self {
            Self::Preset(preset) | Self::PresetWithConditions(preset, _) => (*preset).into(),
            Self::Lists(lists) => lists.resolve_classes(sink),
        }
    }
}

/// One pattern in the list `store`, `release` or `unknown`.
struct StatusEntry {
    pattern: StatusPattern,
    class: StatusClass,
    span: Option<Span>,
}

impl StatusLists {
    /// Builds the status classification. `StatusClasses::new` stops at the first conflict, so each
    /// conflicting entry is reported and removed until none is left.
    fn resolve_classes(&self, sink: &mut Sink) -> StatusClasses {
        let mut entries = self.entries_in_file_order();

        loop {
            let patterns: Vec<_> = entries
                .iter()
                .map(|entry| (entry.pattern, entry.class))
                .collect();
            let conflict = match StatusClasses::new(&patterns) {
                Ok(classes) => return classes,
                Err(conflict) => conflict,
            };

            let classes = [conflict.first, conflict.second];
            let Some(index) = last_conflicting_entry(&entries, conflict.status, classes) else {
                // This cannot happen, because the conflict was found among these entries.
                return StatusClasses::default();
            };
            let entry = entries.remove(index);

            let other_class = if entry.class == conflict.first {
                conflict.second
            } else {
                conflict.first
            };
            report_conflict(entry, conflict.status, other_class, sink);
        }
    }

    fn entries_in_file_order(&self) -> Vec<StatusEntry> {
        let mut entries = Vec::new();
        for (list, class) in [
            (&self.store, StatusClass::Store),
            (&self.release, StatusClass::Release),
            (&self.unknown, StatusClass::Unknown),
        ] {
            for pattern in &list.value {
                entries.push(StatusEntry {
                    pattern: pattern.value,
                    class,
                    span: pattern.span.clone(),
                });
            }
        }

        entries.sort_by_key(|entry| entry.span.as_ref().map(|span| span.start));
        entries
    }
}

/// Returns the index of the last entry that puts `status` into one of the conflicting `classes`.
fn last_conflicting_entry(
    entries: &[StatusEntry],
    status: u16,
    classes: [StatusClass; 2],
) -> Option<usize> {
    // A more specific pattern overrides a less specific one, as `404` overrides `4xx`, so only the
    // most specific patterns for a status can conflict. `max_by_key` returns the last of them,
    // which is the one written last.
    let (index, _) = entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| classes.contains(&entry.class) && entry.pattern.covers(status))
        .max_by_key(|(_, entry)| entry.pattern.specificity())?;
    Some(index)
}

fn report_conflict(entry: StatusEntry, status: u16, other_class: StatusClass, sink: &mut Sink) {
    // The lists in `[defaults]` are checked again for every route that inherits them.
    if sink.has_error_at(&entry.span) {
        return;
    }

    let message = format!(
        "{status} is in both `{}` and `{}`",
        other_class.as_ref(),
        entry.class.as_ref()
    );
    let hint = "remove it from one list; routes also inherit the lists in `[defaults]`";
    sink.error(entry.span, message).hint(hint);
}
