//! Settings whose value is one of a fixed list of names, such as `mode = "shadow"`.

use std::str::FromStr;

use oncegate_core::idempotency::policy::{
    Anonymous, BodyFormat, Mode, OnStoreDown, Preset, Uniqueness,
};
use strum::{EnumString, VariantNames};

use crate::{
    config::{
        suggest::{closest_match, quoted_list},
        value::{FromText, ParseError},
    },
    telemetry::log::Format,
    tls::server::ClientAuth,
    upstream::{ForwardedStyle, HostPolicy, HttpVersion},
};

/// The value of `unknown`.
#[derive(Clone, Copy, PartialEq, Eq, EnumString, VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub(in crate::config) enum WhenUnknown {
    Hold,
    Retry,
    Probe,
}

/// The value of `in_flight`.
#[derive(Clone, Copy, PartialEq, Eq, EnumString, VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub(in crate::config) enum WhenInFlight {
    Reject,
    Wait,
}

/// An enum that is configured by the name of a variant.
pub(in crate::config) trait Choice: FromStr + VariantNames {}

impl Choice for Anonymous {}
impl Choice for BodyFormat {}
impl Choice for ClientAuth {}
impl Choice for Format {}
impl Choice for ForwardedStyle {}
impl Choice for HostPolicy {}
impl Choice for HttpVersion {}
impl Choice for Mode {}
impl Choice for OnStoreDown {}
impl Choice for Preset {}
impl Choice for Uniqueness {}
impl Choice for WhenInFlight {}
impl Choice for WhenUnknown {}

impl<T: Choice> FromText for T {
    const EXPECTED: &'static str = "one of";
    const CHOICES: &'static [&'static str] = T::VARIANTS;

    fn parse(text: &str) -> Result<Self, ParseError> {
        text.parse().map_err(|_| unknown_choice(text, T::VARIANTS))
    }
}

impl FromText for tracing::Level {
    const EXPECTED: &'static str = "one of";
    const CHOICES: &'static [&'static str] = &["error", "warn", "info", "debug", "trace"];

    fn parse(text: &str) -> Result<Self, ParseError> {
        // `Level::from_str` also accepts numbers.
        if !Self::CHOICES.contains(&text.to_ascii_lowercase().as_str()) {
            return Err(unknown_choice(text, Self::CHOICES));
        }

        text.parse()
            .map_err(|_| unknown_choice(text, Self::CHOICES))
    }
}

fn unknown_choice(text: &str, choices: &[&str]) -> ParseError {
    let hint = match closest_match(text, choices.iter().copied()) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => format!("use one of {}", quoted_list(choices)),
    };
    ParseError::new(format!("unknown value `{text}`")).hint(hint)
}
