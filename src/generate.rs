//! Generates documents: a Markdown idempotency policy, OpenAPI additions and a starter configuration.
//!
//! Client documentation is derived from the route table, so it matches the proxy's behaviour. This module does no I/O;
//! `cli` reads and writes the files.

mod humanize;
pub mod openapi;
pub mod policy_markdown;
pub mod starter_config;

use crate::routes::{Route, RouteTable};

/// The settings that client documentation is generated from.
#[derive(Clone, Copy, Debug)]
pub struct ApiConfig<'a> {
    /// The configured routes.
    pub routes: &'a RouteTable,
    /// The prefix of the `type` member in error responses.
    pub problem_base: &'a str,
}

impl ApiConfig<'_> {
    /// Returns the routes that enforce idempotency, in file order, with `[defaults]` last.
    pub fn protected_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.enforcing()
    }
}
