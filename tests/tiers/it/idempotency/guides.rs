//! Runs the configurations that the guides print.

mod forms;
mod graphql;
mod json_rpc;
mod logins;
mod starter;
mod webhooks;
