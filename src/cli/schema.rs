//! `oncegate schema`: prints the JSON Schema of the configuration file.

use super::{Exit, output};
use crate::config;

/// Print the JSON Schema of the configuration file
///
/// For completion and inline help in your editor, save the output as oncegate.schema.json and add `#:schema
/// ./oncegate.schema.json` as the first line of your configuration.
#[derive(Debug, clap::Args)]
pub(super) struct Args {}

pub(super) fn execute(_: &Args) -> Exit {
    output::print(&format!("{:#}\n", config::schema()))
}
