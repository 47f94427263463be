//! Checks on the repository itself: documentation, example files, module layering and test helpers.

mod alert_commands;
mod config_reference;
mod deployment_files;
mod disconnect;
mod docs;
mod example_configs;
mod example_rules;
mod layering;
#[cfg(not(feature = "failpoints"))]
mod no_failpoints;
mod payment_files;
mod workflows;
