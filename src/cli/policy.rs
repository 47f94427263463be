//! `oncegate policy`: generates idempotency documentation for an API's clients.

use std::path::PathBuf;

use super::{Exit, config_lookup, error::CliError, output};
use crate::generate::{ApiConfig, policy_markdown};

/// Generate idempotency documentation for your API's clients
///
/// Prints Markdown based on the configuration: which operations accept a key, the key's format, scope and retention,
/// how requests are compared and replayed, and which errors can be retried.
///
/// Example: oncegate policy --config oncegate.toml > retrying.md
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Only document this route
    #[arg(long, value_name = "NAME")]
    route: Option<String>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let settings = config_lookup::load(args.config.as_deref(), "document")?.1.settings;
    let routes = &settings.routes;
    let input = ApiConfig { routes, problem_base: &settings.proxy.problem_base };
    if let Some(name) = &args.route {
        let mut all = routes.routes.iter().chain([&routes.defaults]);
        let Some(route) = all.find(|route| *route.name.0 == *name) else {
            let names: Vec<&str> = input.protected_routes().map(|route| &*route.name.0).collect();
            return Err(CliError::usage(format!("no route named {name:?}; protected routes: {}", names.join(", "))));
        };
        if !route.is_enforcing() {
            return Err(CliError::failed(format!(
                "route {name:?} is not protected: its `mode` is not \"enforce\", or `methods` is empty"
            )));
        }
    } else if input.protected_routes().next().is_none() {
        return Err(CliError::failed("no routes are protected: `mode` is not \"enforce\", or `methods` is empty"));
    }
    Ok(output::print(&policy_markdown::markdown(input, args.route.as_deref())))
}
