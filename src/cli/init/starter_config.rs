//! Generates the commented configuration for `oncegate init`, optionally with routes from an OpenAPI document.

use std::{collections::BTreeSet, fmt::Write};

use crate::{cli::openapi::document::Operation, routes::PathTemplate};

/// Returns a starter configuration whose example routes are commented out.
pub(super) fn without_routes() -> String {
    [PREAMBLE, EXAMPLE_ROUTE, MODE_OFF_EXAMPLE].concat()
}

/// Returns a configuration with a route for each operation, and a message for each skipped operation. `source` is the
/// name of the OpenAPI document.
pub(super) fn from_operations(operations: &[Operation], source: &str) -> (String, Vec<String>) {
    let mut text = PREAMBLE.to_owned();
    let _ = writeln!(
        text,
        "# Routes for the POST and PATCH operations in {}.\n# Once all clients send a key, set `key = {{ required = \
         true }}` to reject requests without one (400).",
        comment_text(source),
    );
    let mut names = BTreeSet::new();
    let mut methods_and_paths = BTreeSet::new();
    let mut skipped = Vec::new();
    for operation in operations {
        // Routes match the full path, so each distinct path prefix of the operation's servers needs its own route.
        let bases: BTreeSet<&str> = operation.servers.iter().map(|server| server.base.as_str()).collect();
        for base in bases {
            let path = format!("{base}{}", route_template(&operation.path));
            text.push('\n');
            if let Some(summary) = &operation.summary {
                let _ = writeln!(text, "# {}", comment_text(summary));
            }
            // A short reason for the comment in the file, and a detailed one for the warning.
            let skip_reason = if let Err(error) = PathTemplate::parse(&path) {
                Some(("unsupported path, [defaults] applies", format!("{error}; [defaults] applies instead")))
            } else {
                let is_duplicate = !methods_and_paths.insert((operation.method.to_string(), path.clone()));
                is_duplicate.then(|| (DUPLICATE, DUPLICATE.to_owned()))
            };
            if let Some((comment, message)) = skip_reason {
                let _ = writeln!(text, "# Skipped ({comment}): {} {}", operation.method, comment_text(&path));
                skipped.push(format!("{} {path}: {message}", operation.method));
                continue;
            }
            let name = unique_name(route_name(operation), &mut names);
            let _ = writeln!(text, "[[route]]\nname = {}\npath = {}", toml_string(&name), toml_string(&path));
            let _ = writeln!(text, "methods = [\"{}\"]", operation.method);
            let mut key_fields = Vec::new();
            if let Some((key_header, required)) = &operation.key {
                if !key_header.eq_ignore_ascii_case("idempotency-key") {
                    key_fields.push(format!("header = {}", toml_string(key_header)));
                }
                if *required {
                    key_fields.push("required = true".to_owned());
                }
            }
            if key_fields.is_empty() {
                text.push_str("# key = { required = true }\n");
            } else {
                let _ = writeln!(text, "key = {{ {} }}", key_fields.join(", "));
            }
        }
    }
    if operations.is_empty() {
        text.push_str("# The document has no POST or PATCH operations.\n");
    }
    text.push_str(MODE_OFF_EXAMPLE);
    (text, skipped)
}

const DUPLICATE: &str = "duplicate of an earlier route";

const PREAMBLE: &str = r##"#:schema ./oncegate.schema.json
# oncegate configuration. Validate it with `oncegate check oncegate.toml` and start the proxy with
# `oncegate run --config oncegate.toml`. For editor completion, run `oncegate schema > oncegate.schema.json`.
# All keys are described in docs/reference/configuration.md in the oncegate repository.

[server]
# Address for client requests. Use "0.0.0.0:8080" to accept connections from other machines.
listen = "127.0.0.1:8080"
# Load balancers in front of oncegate, such as ["10.0.0.0/8"]. X-Forwarded-* headers from other peers are dropped, so
# your API would see plain HTTP and the load balancer's address.
trusted_proxies = []

[upstream]
# Address of your API. Requests that reach it without passing through oncegate are not protected.
url = "http://127.0.0.1:9000"

[store]
# The embedded store keeps records in a local file and supports one instance. Several instances need PostgreSQL 14 or
# later ("postgres://USER:PASS@HOST/DB"), or Redis 7.0 or later with `appendonly yes` and `maxmemory-policy noeviction`
# ("redis://HOST:6379/0").
url = "file:oncegate.db"

# Rules for requests that match no route. Routes inherit them.
[defaults]
# Methods to protect when a request has an Idempotency-Key header.
methods = ["POST", "PATCH"]
# Credentials that identify the caller. A key sent without any of them is rejected. If clients refresh tokens
# between retries, use a stable source such as "jwt:sub" (which needs a [jwt] section) or "forward-auth".
scope = ["header:Authorization", "header:X-API-Key"]
# A retry that arrives while the original is running waits for its response, for up to `wait_timeout` (10s). With the
# default, "reject", it gets 409 at once, and most SDKs run out of retries before a slow operation ends.
in_flight = "wait"
# Time a record is retained. Make it longer than your clients keep retrying.
retention = "24h"
# If it is unknown whether a request was executed, its retries get 409 and are not executed until the outcome is
# resolved or the record expires.
unknown = "hold"
# Values stored with each record, so that you can find an unknown operation in your API. Add one that your API stores
# too, such as an order ID: ["key", "json:/order_id"].
reference = ["key"]

[admin]
# Health checks, metrics and the admin API, reachable from this machine only.
listen = "127.0.0.1:9180"
# The web console (/ui/) and `oncegate keys` need a token. If `token` is empty, the first run writes a random one to
# `token_file`. Print it with `oncegate token`, and keep the file out of version control.
token = "${ONCEGATE_ADMIN_TOKEN:-}"
token_file = "oncegate.token"

"##;

const EXAMPLE_ROUTE: &str = r#"# Routes override [defaults] for matching requests. This one requires a key.
# [[route]]
# name = "create-payment"
# path = "/api/payments"            # /accounts/{id}/transfers, /files/{*rest}
# methods = ["POST"]
# key = { required = true }
# retention = "7d"
"#;

const MODE_OFF_EXAMPLE: &str = "
# Turn protection off for endpoints that handle duplicates themselves.
# [[route]]
# name = \"imports\"
# path = \"/imports/{*rest}\"
# mode = \"off\"
";

/// Derives a kebab-case route name from the `operationId`, or from the method and path.
fn route_name(operation: &Operation) -> String {
    let source = match &operation.id {
        Some(id) => id.clone(),
        None => format!("{} {}", operation.method.as_str().to_lowercase(), operation.path),
    };
    let mut name = String::new();
    let mut after_lowercase = false;
    for letter in source.chars() {
        if !letter.is_ascii_alphanumeric() {
            after_lowercase = false;
            if !name.ends_with('-') && !name.is_empty() {
                name.push('-');
            }
            continue;
        }
        // Split camelCase but not acronyms: `createURL` becomes `create-url`.
        if letter.is_ascii_uppercase() && after_lowercase {
            name.push('-');
        }
        after_lowercase = !letter.is_ascii_uppercase();
        name.push(letter.to_ascii_lowercase());
    }
    let name: String = name.trim_matches('-').chars().take(60).collect();
    if name.is_empty() { "operation".to_owned() } else { name }
}

/// Returns the first unused name of `name`, `name-2`, `name-3`, … and adds it to `names`.
fn unique_name(name: String, names: &mut BTreeSet<String>) -> String {
    let mut number = 1;
    let mut candidate = name.clone();
    while !names.insert(candidate.clone()) {
        number += 1;
        candidate = format!("{name}-{number}");
    }
    candidate
}

/// Converts an OpenAPI path to a route template, replacing unsupported characters in parameter names with `_`.
fn route_template(path: &str) -> String {
    let segments = path.split('/').map(|segment| {
        let Some((prefix, rest)) = segment.split_once('{') else { return segment.to_owned() };
        let Some((name, suffix)) = rest.split_once('}') else { return segment.to_owned() };
        if name.is_empty() || name.contains(['{', '*', ':']) {
            return segment.to_owned();
        }
        let sanitize = |letter: char| if letter.is_ascii_alphanumeric() || letter == '-' { letter } else { '_' };
        format!("{prefix}{{{}}}{suffix}", name.chars().map(sanitize).collect::<String>())
    });
    segments.collect::<Vec<_>>().join("/")
}

fn toml_string(text: &str) -> String {
    // The escapes that `serde_json` emits are also valid in TOML.
    serde_json::Value::from(text).to_string()
}

/// Collapses `text` to one line of at most 200 characters, so that it cannot escape a TOML comment.
fn comment_text(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").chars().filter(|letter| !letter.is_control()).take(200).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::openapi::document::Document;

    #[test]
    fn route_names_are_unique_and_kebab_case() {
        let mut names = BTreeSet::new();
        let operation = |id: Option<&str>| Operation {
            method: http::Method::POST,
            path: "/accounts/{accountId}/transfers".to_owned(),
            servers: Vec::new(),
            id: id.map(str::to_owned),
            summary: None,
            key: None,
        };
        for (id, expected) in [
            (Some("createPayment"), "create-payment"),
            (Some("create_payment"), "create-payment-2"),
            (Some("Payments.CreateURL"), "payments-create-url"),
            (Some("???"), "operation"),
            (None, "post-accounts-account-id-transfers"),
        ] {
            assert_eq!(unique_name(route_name(&operation(id)), &mut names), expected);
        }
    }

    #[test]
    fn sanitizes_path_parameter_names() {
        assert_eq!(route_template("/a/{account.id}/b/{x y}"), "/a/{account_id}/b/{x_y}");
        assert_eq!(route_template("/a/{pet.id}.json"), "/a/{pet_id}.json");
        assert_eq!(route_template("/a/{id:[0-9]+}"), "/a/{id:[0-9]+}");
    }

    #[test]
    fn document_text_cannot_inject_toml() {
        let text = "openapi: 3.0.0\npaths:\n  /a\"b:\n    post:\n      operationId: \"x\\\"\\n[admin]\"\n      \
                    summary: \"one\\n[server]\\nlisten = 1\"\n";
        let (config, _) = from_operations(&Document::parse("api", text).unwrap().operations().unwrap().0, "a\nfile");
        assert!(config.lines().any(|line| line == "# one [server] listen = 1"), "{config}");
        assert!(config.lines().any(|line| line == r#"path = "/a\"b""#), "{config}");
        assert_eq!(config.matches("\n[server]\n").count(), 1, "{config}");
    }
}
