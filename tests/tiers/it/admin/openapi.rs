//! Compares `GET /openapi.json` with the router. The system tier validates the document and its
//! response schemas.

use std::collections::BTreeSet;

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
    repo::read_repo_file,
    upstream::Upstream,
};

#[test]
fn document_has_the_paths_methods_and_inputs_of_the_router() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let document = proxy.admin_get("/openapi.json").json();
    assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
    let paths = document["paths"].as_object().unwrap();

    // axum cannot list its routes, so they are read from the source.
    let source = ["src/admin.rs", "src/admin/records.rs"]
        .map(read_repo_file)
        .concat();
    let routed: BTreeSet<_> = source
        .split(".route(")
        .skip(1)
        .map(|call| call.split('"').nth(1).unwrap())
        .collect();
    assert_eq!(
        paths.keys().map(String::as_str).collect::<BTreeSet<_>>(),
        routed
    );

    // The error for an unknown input lists all known ones.
    let accepted_inputs = |request: Req| -> Vec<String> {
        let detail = request.auth(ADMIN_TOKEN).send(proxy.admin()).json()["detail"].to_string();
        detail
            .split_once("expected")
            .unwrap()
            .1
            .split('`')
            .skip(1)
            .step_by(2)
            .map(str::to_owned)
            .collect()
    };
    for (path, operations) in paths {
        let (target, operations) = (
            path.replace("{id}", &"0".repeat(64)),
            operations.as_object().unwrap(),
        );
        let refused = Req::new("PATCH", &target)
            .auth(ADMIN_TOKEN)
            .send(proxy.admin());
        let allowed = refused
            .header("allow")
            .unwrap()
            .replace(",HEAD", "")
            .to_lowercase();
        assert_eq!(
            operations.keys().cloned().collect::<Vec<_>>().join(","),
            allowed,
            "{path}"
        );
        for (method, operation) in operations {
            let request = || Req::new(&method.to_uppercase(), &target);
            let is_public = operation.get("security").is_some();
            assert_eq!(
                request().send(proxy.admin()).status,
                if is_public { 200 } else { 401 },
                "{path}"
            );
            if let Some(schema) =
                operation["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str()
            {
                let members = document.pointer(&schema[1..]).unwrap()["properties"]
                    .as_object()
                    .unwrap();
                assert_eq!(
                    accepted_inputs(request().body(r#"{"x": 1}"#)),
                    members.keys().cloned().collect::<Vec<_>>()
                );
            }
        }
    }
    let parameters = paths["/records"]["get"]["parameters"].as_array().unwrap();
    let names: Vec<_> = parameters
        .iter()
        .map(|parameter| parameter["name"].as_str().unwrap())
        .collect();
    assert_eq!(accepted_inputs(Req::get("/records?x=1")), names);
}
