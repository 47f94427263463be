//! Tells the operator that `--route` names no configured route.

use serde_json::Value;

use crate::{
    cli::{admin_client::AdminClient, output},
    config::suggest::quoted_list,
};

/// Warns if the instance does not have `route`, for a command that has found nothing. That is no
/// error, because records outlive a removed route.
pub(super) fn warn(client: &AdminClient, route: &str) {
    // The command itself has succeeded, so it must not fail here.
    let Ok(overview) = client.get::<Value>("/overview") else {
        return;
    };

    let routes = overview["configuration"]["routes"].as_array();
    let names: Vec<_> = routes
        .into_iter()
        .flatten()
        .filter_map(|route| route["name"].as_str())
        .collect();
    if let Some(message) = describe(route, &names) {
        output::print_stderr(&format!("warning: {message}\n"));
    }
}

/// Returns a message that lists the `configured` routes, unless `route` is one of them.
pub(super) fn describe(route: &str, configured: &[&str]) -> Option<String> {
    if configured.contains(&route) {
        return None;
    }

    let names = quoted_list(configured);
    Some(format!(
        "the configuration has no such route as `{route}`; the routes are {names}"
    ))
}
