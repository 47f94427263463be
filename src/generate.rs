//! Generates OpenAPI additions and a starter configuration.
//!
//! Client documentation is derived from the route table, so it matches the proxy's behaviour. This module does no I/O;
//! `cli` reads and writes the files.

mod humanize;
pub mod openapi;
pub mod starter_config;
