//! Parses the `outcome` key, which classifies upstream status codes using explicit lists or a preset.

use toml::de::DeValue;

use super::Preset;
use crate::{
    config::{
        de::{Located, Node, Reader, Span, Table, TomlValue, Value, table},
        file::List,
        schema::Shape,
    },
    idempotency::policy::{StatusClass, StatusClasses, StatusPattern},
};

table! {
    /// The table form of `outcome`.
    StatusLists {
        /// Statuses that mean the request was executed. The response is stored and replayed.
        store: List<StatusPattern> = "[]";
        /// Statuses that mean the request was not executed. The response is forwarded and the key is released.
        release: List<StatusPattern> = "[]";
        /// Statuses that leave it unknown whether the request was executed.
        unknown: List<StatusPattern> = "[]";
    }
}

/// The value of the `outcome` key.
#[derive(Clone, PartialEq)]
pub(in crate::config) enum Outcome {
    /// A named preset, such as `outcome = "stripe"`.
    Preset(Located<Preset>),
    /// Explicit status lists, such as `outcome = { store = […], … }`.
    Lists(StatusLists),
}

impl Node for Outcome {
    fn shape() -> Shape {
        Shape::Either(Box::new(<Preset as Value>::shape()), Box::new(Shape::Table(StatusLists::fields())))
    }

    fn builtin(_: Option<&str>) -> Self {
        Self::Lists(<StatusLists as Table>::initial())
    }

    fn read(found: &TomlValue<'_>, base: &Self, reader: &mut Reader<'_>) -> Self {
        match (found.get_ref(), base) {
            (DeValue::String(_), _) => {
                let preset = Preset::read(found, reader);
                preset.map_or_else(|| base.clone(), |preset| Self::Preset(Located::new(preset, found.span())))
            }
            (DeValue::Table(_), Self::Preset(_)) => {
                let hint = "move the preset from `[defaults]` to the routes that need it";
                reader.error(
                    found.span(),
                    "status lists cannot extend an inherited `outcome` preset",
                    Some(hint.to_owned()),
                );
                base.clone()
            }
            (DeValue::Table(_), Self::Lists(lists)) => Self::Lists(StatusLists::read(found, lists, reader)),
            (other, _) => {
                let expected = "a table of statuses, or one of `stripe`, `success-only`";
                reader.wrong_type::<()>(expected, other, found.span());
                base.clone()
            }
        }
    }
}

impl Outcome {
    /// Builds the status classification, reporting every status that appears in two lists.
    pub(in crate::config) fn classes(&self, reader: &mut Reader<'_>) -> StatusClasses {
        match self {
            Self::Preset(preset) => match preset.value {
                Preset::Stripe => StatusClasses::stripe(),
                Preset::SuccessOnly => StatusClasses::success_only(),
            },
            Self::Lists(lists) => lists.classes(reader),
        }
    }
}

impl StatusLists {
    fn classes(&self, reader: &mut Reader<'_>) -> StatusClasses {
        let lists = [
            (&self.store, StatusClass::Store),
            (&self.release, StatusClass::Release),
            (&self.unknown, StatusClass::Unknown),
        ];
        let mut entries: Vec<(StatusPattern, StatusClass, Option<Span>)> = Vec::new();
        for (list, class) in lists {
            entries.extend(list.value.iter().map(|pattern| (pattern.value, class, pattern.span.clone())));
        }
        // Sort by position so that a conflict is reported at the later entry.
        entries.sort_by_key(|(_, _, span)| span.as_ref().map(|span| span.start));
        loop {
            let patterns: Vec<_> = entries.iter().map(|&(pattern, class, _)| (pattern, class)).collect();
            let conflict = match StatusClasses::new(&patterns) {
                Ok(classes) => return classes,
                Err(conflict) => conflict,
            };
            let is_conflicting = |(pattern, class, _): &(StatusPattern, StatusClass, Option<Span>)| {
                let (first, last) = pattern.bounds();
                (*class == conflict.first || *class == conflict.second) && (first..=last).contains(&conflict.status)
            };
            let highest_rank =
                entries.iter().filter(|entry| is_conflicting(entry)).map(|(pattern, ..)| pattern.specificity()).max();
            let last =
                entries.iter().rposition(|entry| is_conflicting(entry) && Some(entry.0.specificity()) == highest_rank);
            // Unreachable: a conflict always involves at least one entry.
            let Some(last) = last else { return StatusClasses::default() };
            let (_, class, span) = entries.remove(last);
            let other = if class == conflict.first { conflict.second } else { conflict.first };
            let message = format!("{} is in both `{}` and `{}`", conflict.status, list_name(other), list_name(class));
            // Report each conflict once, although lists in `[defaults]` are checked for every route that inherits them.
            if !reader.has_error_at(&span) {
                let hint = "remove it from one list; routes also inherit the lists in `[defaults]`";
                reader.error(span, message, Some(hint.to_owned()));
            }
        }
    }
}

fn list_name(class: StatusClass) -> &'static str {
    match class {
        StatusClass::Store => "store",
        StatusClass::Release => "release",
        StatusClass::Unknown => "unknown",
    }
}
