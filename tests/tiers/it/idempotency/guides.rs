//! Runs the configurations that the guides print.

mod graphql;
mod json_rpc;
mod logins;
mod tutorial;
mod webhooks;
