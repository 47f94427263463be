//! The entries of `key.sources`.

use std::{fmt, str::FromStr};

use http::HeaderName;

use crate::idempotency::extract::{FieldSource, ParseSourceError};

/// A place where a request may have its idempotency key. `FromStr` and `Display` use the configuration syntax.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeySource {
    /// A value that the client sends.
    Field(FieldSource),
    /// Several values that together are the key. It is present only if all of them are.
    Combined(Vec<FieldSource>),
    /// `request-hash`: the request's fingerprint. Every request has one.
    RequestHash,
}

impl KeySource {
    /// Returns the source `header:NAME`.
    #[must_use]
    pub fn header(name: HeaderName) -> Self {
        Self::Field(FieldSource::Header(name))
    }

    /// Returns the header name of a `header:NAME` source.
    #[must_use]
    pub fn as_header(&self) -> Option<&HeaderName> {
        match self {
            Self::Field(FieldSource::Header(name)) => Some(name),
            Self::Field(_) | Self::Combined(_) | Self::RequestHash => None,
        }
    }

    /// Returns the values that the client must send for this source.
    #[must_use]
    pub fn fields(&self) -> &[FieldSource] {
        match self {
            Self::Field(field) => std::slice::from_ref(field),
            Self::Combined(fields) => fields,
            Self::RequestHash => &[],
        }
    }
}

impl FromStr for KeySource {
    type Err = ParseSourceError;

    fn from_str(text: &str) -> Result<Self, ParseSourceError> {
        if text == "request-hash" { Ok(Self::RequestHash) } else { text.parse().map(Self::Field) }
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(field) => write!(f, "{field}"),
            Self::Combined(fields) => write!(f, "{:?}", fields.iter().map(ToString::to_string).collect::<Vec<_>>()),
            Self::RequestHash => f.write_str("request-hash"),
        }
    }
}
