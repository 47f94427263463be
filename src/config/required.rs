//! Reports the required keys that are missing.
//!
//! The check reads the TOML tree, because after deserialization a missing value and an invalid one
//! are both `None`. An invalid value has its own error, and must not also be reported as missing.

use toml::{Spanned, de::DeValue};

use super::{de::routes, report::Report};

/// Reports a missing `upstream.url`, and each route without a `name` or `path`.
pub(super) fn check(root: &DeValue<'_>, report: &mut Report) {
    let upstream = root.get("upstream");
    let url = upstream.and_then(|upstream| upstream.get_ref().get("url"));
    if url.is_none() {
        let span = upstream.map(Spanned::span);
        let hint = "set the address of your API in `[upstream]`, for example \
                    `url = \"http://127.0.0.1:9000\"`";
        report.error(span, "`upstream.url` is missing").hint(hint);
    }

    for route in routes(root) {
        let Some(table) = route.get_ref().as_table() else {
            continue;
        };

        if !table.contains_key("name") {
            let message = "this route has no `name`";
            let hint = "add a name for logs and metrics, for example `name = \"create-payment\"`";
            report.error(Some(route.span()), message).hint(hint);
        }
        if !table.contains_key("path") {
            let message = "this route has no `path`";
            let hint =
                "add a path such as `path = \"/payments\"`, or `\"/{*rest}\"` to match all paths";
            report.error(Some(route.span()), message).hint(hint);
        }
    }
}
