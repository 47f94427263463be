//! Parses the settings that hold certificates or a private key.

use std::path::PathBuf;

use schemars::{Schema, json_schema};

use crate::config::value::{FromText, Located, ParseError};

/// A setting that holds PEM data, or is empty.
pub(in crate::config) type Pem = Located<Option<PemSource>>;

/// PEM data, configured as a file path or as text.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::config) enum PemSource {
    File(PathBuf),
    /// PEM text, usually expanded from `${file:…}` or `${VAR}`.
    Inline(String),
}

impl FromText for PemSource {
    const EXPECTED: &'static str = "the path of a PEM file";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.contains("-----BEGIN ") {
            Ok(Self::Inline(text.to_owned()))
        } else if text.contains(['\n', '\0']) {
            Err(ParseError::new("expected a file path or PEM data")
                .hint("PEM data starts with a line like `-----BEGIN CERTIFICATE-----`"))
        } else {
            Ok(Self::File(text.into()))
        }
    }

    fn schema() -> Schema {
        json_schema!({ "type": "string", "x-type": "PEM" })
    }
}
