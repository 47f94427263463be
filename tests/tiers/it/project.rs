//! Checks on the repository itself: documentation, example files and module layering.

mod alert_commands;
mod config_reference;
mod deployment_files;
mod docs;
mod example_configs;
mod layering;
#[cfg(not(feature = "failpoints"))]
mod no_failpoints;
mod payment_files;
