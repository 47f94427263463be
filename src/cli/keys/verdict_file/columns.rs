//! Recognizes the columns of a verdict file. The members of a JSON record count as columns.

use std::{collections::HashSet, sync::LazyLock};

use oncegate_core::idempotency::policy::ReferenceSource;
use strum::VariantArray;

use crate::admin::api_types::RecordInfo;

/// The normalized names of the members that `keys list` prints.
static EXPORTED_NAMES: LazyLock<HashSet<String>> = LazyLock::new(|| {
    let schema = schemars::schema_for!(RecordInfo);
    let members = schema.get("properties").and_then(|value| value.as_object());
    let names = members.into_iter().flat_map(|members| members.keys());
    names.map(|name| normalize(name)).collect()
});

/// A column that `keys resolve --from` reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Field {
    Id,
    Attempt,
    State,
    Verdict,
    Status,
    Body,
    ContentType,
    Reason,
}

impl Field {
    pub(super) const REQUIRED: [Self; 3] = [Self::Id, Self::Attempt, Self::Verdict];

    /// Returns the field that has this `name`, ignoring case, spaces and punctuation.
    pub(super) fn named(name: &str) -> Option<Self> {
        let name = normalize(name);
        let mut fields = Self::VARIANTS.iter().copied();
        fields.find(|field| field.normalized_name() == name)
    }

    fn normalized_name(self) -> &'static str {
        match self {
            Self::Id => "id",
            Self::Attempt => "attempt",
            Self::State => "state",
            Self::Verdict => "verdict",
            Self::Status => "status",
            Self::Body => "body",
            Self::ContentType => "contenttype",
            Self::Reason => "reason",
        }
    }
}

pub(super) enum Column {
    Read(Field),
    /// A column of the export that only informs the operator, such as `route` or a reference.
    Exported,
    /// `header:Content-Type`. It is a reference in an export, but an operator who adds it means the
    /// type of the response.
    ContentTypeHeader,
    /// A column that the operator has added, or has given a wrong name.
    Unknown(String),
}

impl Column {
    pub(super) fn named(name: &str) -> Self {
        if let Some(field) = Field::named(name) {
            return Self::Read(field);
        }

        let name = name.trim();
        if name.eq_ignore_ascii_case("header:content-type") {
            return Self::ContentTypeHeader;
        }
        if EXPORTED_NAMES.contains(&normalize(name))
            || name.to_lowercase().parse::<ReferenceSource>().is_ok()
        {
            return Self::Exported;
        }

        Self::Unknown(name.to_owned())
    }
}

fn normalize(name: &str) -> String {
    let mut normalized = name.to_lowercase();
    normalized.retain(char::is_alphanumeric);
    normalized
}
