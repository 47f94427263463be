//! The placeholders of probes and JSON templates.

use crate::idempotency::message::{FieldSource, JsonPointer, ParseSourceError};

/// A name in braces, which a template replaces with a value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Placeholder {
    /// `{key}`: the idempotency key.
    Key,
    /// `{record_id}`: the record ID, which the upstream receives in `Idempotency-Record-Id`.
    RecordId,
    /// `{stamp}`: the record's [stamp](crate::idempotency::identity::stamp).
    Stamp,
    /// `{since}`: shortly before the record's first attempt (`probe::verdict::since`), in RFC 3339
    /// format.
    Since,
    /// `{NAME}`: a parameter of the route's path.
    Parameter(String),
    /// A field, such as `{json:/POINTER}` or `{header:NAME}`: a value in the request.
    Field(FieldSource),
    /// `{result:/POINTER}`: for a probe that searches a list, a value in the element that it found.
    Result(JsonPointer),
}

impl Placeholder {
    pub(crate) fn parse(name: &str) -> Result<Self, ParseSourceError> {
        if let Some(pointer) = name.strip_prefix("result:") {
            return JsonPointer::parse(pointer).map(Self::Result);
        }
        if name.contains(':') {
            return name.parse().map(Self::Field);
        }

        Ok(match name {
            "key" => Self::Key,
            "record_id" => Self::RecordId,
            "stamp" => Self::Stamp,
            "since" => Self::Since,
            _ => Self::Parameter(name.to_owned()),
        })
    }
}
