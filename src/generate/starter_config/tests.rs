//! Tests for the starter configuration.

use super::*;
use crate::generate::openapi::Document;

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
