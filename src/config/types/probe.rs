//! Parses the values in a `probe` table. Each type has its own parser in `oncegate_core`, to which
//! this module adds hints.
//!
//! A call of `Self::parse` below reaches that parser, not `FromText::parse`, because an inherent
//! method takes precedence.

use oncegate_core::idempotency::{
    message::JsonPointer,
    policy::probe_plan::{ProbePath, Template},
};

use crate::config::value::{FromText, ParseError};

impl FromText for ProbePath {
    const EXPECTED: &'static str = "a path like \"/payments/{key}\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let hint =
            "for example `/payments/{key}`, or `/payments?reference={stamp}` with `probe.match`";
        Self::parse(text).map_err(|message| ParseError::new(message).hint(hint))
    }
}

impl FromText for Template {
    const EXPECTED: &'static str = "a value like \"{json:/order_id}\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Self::parse(text).map_err(ParseError::new)
    }
}

impl FromText for JsonPointer {
    const EXPECTED: &'static str = "a location like \"json:/items\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(location) = text.strip_prefix("json:")
            && let Ok(pointer) = Self::parse(location)
        {
            return Ok(pointer);
        }

        let message = "expected `json:/POINTER`, or `json:` for the whole body";
        Err(ParseError::new(message))
    }
}
