//! Checks on the repository itself: documentation, example files, module layering and the test harness.

mod config_reference;
mod deployment_files;
mod docs;
mod example_configs;
mod harness;
mod layering;
#[cfg(not(feature = "failpoints"))]
mod no_failpoints;
mod packaging;
