//! Declares the `outcome` key, which classifies upstream status codes using explicit lists or a
//! preset.

use std::fmt;

use oncegate_core::idempotency::policy::{Preset, StatusPattern, condition::Condition};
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
    suggest::quoted_list,
    value::{FromText, List, Located, ParseError, Span, ValueError, set_parser},
};

/// The table form of `outcome`.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct StatusLists {
    /// Statuses that mean that the request was executed. The response is stored and replayed.
    #[schemars(extend("default" = []))]
    pub(in crate::config) store: List<StatusPattern>,
    /// Statuses that mean that the request was not executed. The response is forwarded, and the key
    /// is released.
    #[schemars(extend("default" = []))]
    pub(in crate::config) release: List<StatusPattern>,
    /// Statuses that leave it unknown whether the request was executed.
    #[schemars(extend("default" = []))]
    pub(in crate::config) unknown: List<StatusPattern>,
    /// Conditions that mean that the request was not executed, although its status is stored. Their
    /// form is `json:/POINTER=VALUE`, `xml:/PATH=VALUE`, `header:NAME=VALUE` or `body=TEXT`.
    /// Except for a header, `~=PATTERN` can replace `=VALUE`. A match releases the key if every
    /// condition with a value in `unknown_if` is certainly false.
    #[schemars(extend("default" = []))]
    release_if: List<Condition>,
    /// Conditions, such as `json:/errors`, that leave the outcome unknown although the status is
    /// stored. A condition with a value takes precedence over `release_if`. A condition without a
    /// value does not.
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
    /// With `webhook`, `FIELD!=VALUE` or `FIELD!~=PATTERN` names the success instead.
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
}
