//! Checks the output of `oncegate openapi`, and the admin API's document, with an independent
//! OpenAPI validator.

use std::{path::Path, process::Command};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy, run_cli_in},
    repo::read_repo_file,
    scripts::execute_and_disconnect,
    upstream::Upstream,
};

fn fixture(name: &str) -> String {
    read_repo_file(&format!("tests/fixtures/openapi/{name}"))
}

/// Creates a temporary directory with a configuration and an OpenAPI document.
fn create_workspace(name: &str, document: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("c.toml"), fixture("oncegate.toml")).unwrap();
    std::fs::write(dir.path().join(name), document).unwrap();
    dir
}

/// Runs the Python OpenAPI validator. Returns whether all files are valid, and its output.
fn run_validator(dir: &Path, names: &[&str]) -> (bool, String) {
    run_script("openapi-validator", "validate.py", dir, names)
}

/// Runs a script in a virtual environment that `tests/run` installs in the target directory.
/// Returns whether it succeeded, and its output.
fn run_script(environment: &str, script: &str, dir: &Path, arguments: &[&str]) -> (bool, String) {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tiers/system/openapi");
    let python = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .with_file_name(environment)
        .join("bin/python");
    assert!(
        python.exists(),
        "{} is missing; tests/run installs the validator",
        python.display()
    );
    let output = Command::new(python)
        .arg(scripts.join(script))
        .args(arguments)
        .current_dir(dir)
        .output()
        .unwrap();
    let messages = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    (output.status.success(), messages)
}

#[test]
fn annotated_documents_are_valid_openapi() {
    for (name, version) in [
        ("petstore.yaml", "3.0.3"),
        ("ledger.json", "3.1.0"),
        ("references.yaml", "3.1.0"),
        ("errors.yaml", "3.1.0"),
        ("search.yaml", "3.2.0"),
    ] {
        let workspace = create_workspace(name, &fixture(name));
        std::fs::write(workspace.path().join("shared.yaml"), fixture("shared.yaml")).unwrap();
        let (once, twice) = (format!("once-{name}"), format!("twice-{name}"));
        for (from, to) in [(name, &once), (&once, &twice)] {
            let output = run_cli_in(
                workspace.path(),
                &["openapi", "--config", "c.toml", from, "--out", to],
            );
            assert_eq!(output.code, 0, "{output:?}");
        }

        let (valid, messages) = run_validator(workspace.path(), &[name, &once, &twice]);
        assert!(valid, "{messages}");
        let expected = [name, &once, &twice]
            .map(|name| format!("{name}: valid OpenAPI {version}\n"))
            .concat();
        assert_eq!(messages, expected);

        let read = |name: &str| std::fs::read(workspace.path().join(name)).unwrap();
        assert_ne!(read(name), read(&once), "{name}");
        assert_eq!(read(&once), read(&twice), "{name}");
    }
}

/// Returns whether openapi-core accepts each response to a POST, given the document `name`.
fn check_responses(dir: &Path, name: &str, responses: &[Value]) -> Vec<bool> {
    let arguments = [name, &json!(responses).to_string()];
    let (succeeded, output) =
        run_script("openapi-responses", "responses/check.py", dir, &arguments);
    assert!(succeeded, "{output}");
    serde_json::from_str(&output).unwrap_or_else(|_| panic!("{output}"))
}

#[test]
fn annotated_document_accepts_the_errors_of_both_the_api_and_oncegate() {
    const JSON: &str = "application/json";
    const PROBLEM: &str = "application/problem+json";

    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    let problem = proxy.send(&Req::pay("k1").body("{}"));
    problem.assert_problem(422, "key-reused", "mismatch");

    let workspace = create_workspace("api.yaml", &fixture("errors.yaml"));
    let args = ["openapi", "-c", "c.toml", "api.yaml", "-o", "new.yaml"];
    assert_eq!(run_cli_in(workspace.path(), &args).code, 0);

    let (mut responses, mut expected) = (Vec::new(), Vec::new());
    for (path, status, media_type, member, is_valid) in [
        ("/default", 400, JSON, "error_code", true),
        ("/default", 503, JSON, "error_code", true),
        ("/default", 400, JSON, "other", false),
        ("/default", 400, PROBLEM, "other", false),
        ("/range", 409, PROBLEM, "field", true),
        ("/range", 409, JSON, "error_code", false),
        ("/range", 502, JSON, "error_code", true),
        ("/any-type", 409, PROBLEM, "error_code", true),
        ("/any-type", 422, PROBLEM, "error_code", true),
        ("/any-type", 422, PROBLEM, "other", false),
        ("/no-schema", 422, PROBLEM, "other", true),
        ("/no-content", 400, JSON, "other", true),
        ("/no-content", 409, PROBLEM, "other", true),
    ] {
        responses.push(json!({
            "path": path, "status": status, "type": media_type, "body": { member: "x" },
            "headers": { "X-Trace": "1" },
        }));
        expected.push(is_valid);
    }
    for name in ["api.yaml", "new.yaml"] {
        let verdicts = check_responses(workspace.path(), name, &responses);
        assert_eq!(verdicts, expected, "{name}");
    }

    let paths = [
        "/default",
        "/range",
        "/any-type",
        "/no-schema",
        "/no-content",
    ];
    for media_type in [JSON, PROBLEM] {
        let problems = paths.map(|path| {
            json!({
                "path": path, "status": 422, "type": media_type, "body": problem.json(),
                "headers": {},
            })
        });
        let verdicts = check_responses(workspace.path(), "new.yaml", &problems);
        assert_eq!(verdicts, [true; 5], "{media_type}");
    }
}

#[test]
fn validator_rejects_invalid_documents() {
    let document = fixture("petstore.yaml");

    for (from, to) in [
        // A parameter without `in`, a response without `description`, and a dangling reference.
        (
            "name: Idempotency-Key\n        in: header\n",
            "name: Idempotency-Key\n",
        ),
        (
            "          description: Registered\n",
            "          x-nothing: 1\n",
        ),
        (
            "'#/components/schemas/Pet'",
            "'#/components/schemas/IdempotencyProblem'",
        ),
    ] {
        let broken = document.replacen(from, to, 1);
        assert_ne!(broken, document, "{from}");
        let workspace = create_workspace("api.yaml", &broken);
        let (valid, messages) = run_validator(workspace.path(), &["api.yaml"]);
        assert!(!valid, "{to}: {messages}");
    }
}

/// Makes every object schema reject members that it does not list.
fn forbid_other_members(value: &mut Value) {
    let Some(object) = value.as_object_mut() else {
        return;
    };
    if object.contains_key("properties") {
        object.insert("additionalProperties".to_owned(), json!(false));
    }
    object.values_mut().for_each(forbid_other_members);
}

#[test]
fn admin_document_is_valid_and_describes_real_responses() {
    let upstream = Upstream::start(execute_and_disconnect());
    let shadow = "name = \"shadow\"\npath = \"/shadow\"\nmode = \"shadow\"";
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = [\"path\"]")
        .set("admin", "show_responses = true")
        .route(shadow)
        .start();

    proxy.send(&Req::post("/shadow"));
    let problem = proxy
        .send(&Req::pay("k1").header("X-Request-Id", "r"))
        .json();
    let served = proxy.admin_get("/openapi.json");
    let mut document = served.json();
    let resolve = r#"{"executed": true, "status": 201, "reason": "r"}"#;
    let compare = r#"{"executed": true, "attempt": "at_1_0000000000000002", "reason": "r"}"#;
    let calls = [
        ("get", "/readyz", "", 200),
        ("get", "/startupz", "", 200),
        ("get", "/unknown-count", "", 200),
        ("post", "/reload", "", 200),
        ("get", "/overview", "", 200),
        ("get", "/report", "", 200),
        ("get", "/records", "", 200),
        ("get", "/records/{id}", "", 200),
        ("get", "/records/{id}/response", "", 404),
        ("post", "/records/{id}/resolve", resolve, 200),
        ("get", "/records/{id}/response", "", 200),
        ("post", "/records/{id}/resolve", resolve, 409),
        ("post", "/records/{id}/compare", compare, 200),
        ("get", "/records/{id}", "", 200),
        (
            "post",
            "/records/purge",
            r#"{"status": ["2xx"], "dry_run": true}"#,
            200,
        ),
        ("post", "/records/{id}/release", r#"{"reason": "r"}"#, 200),
        ("get", "/records/{id}", "", 404),
        ("post", "/records/reindex", "", 200),
        ("post", "/drain", "", 202),
    ];

    for (index, (method, path, body, status)) in calls.into_iter().enumerate() {
        let target = path.replace("{id}", problem["record_id"].as_str().unwrap());
        let response = Req::new(&method.to_uppercase(), &target)
            .auth(ADMIN_TOKEN)
            .body(body)
            .send(proxy.admin());
        assert_eq!(response.status, status, "{response:?}");

        let described = &document["paths"][path][method]["responses"][status.to_string()];
        let described = described["$ref"]
            .as_str()
            .map_or(described, |to| document.pointer(&to[1..]).unwrap());
        let schema = &described["content"][response.header("content-type").unwrap()]["schema"];
        // The validator checks each default value against its schema.
        let sample = json!({ "allOf": [schema], "default": response.json() });
        document["components"]["schemas"][format!("Sample{index}")] = sample;
    }

    forbid_other_members(&mut document);
    let workspace = create_workspace("served.json", &served.text());
    std::fs::write(workspace.path().join("samples.json"), document.to_string()).unwrap();
    document["components"]["schemas"]["Sample0"]["default"]["undocumented"] = json!(1);
    std::fs::write(workspace.path().join("wrong.json"), document.to_string()).unwrap();
    let (valid, messages) = run_validator(
        workspace.path(),
        &["served.json", "samples.json", "wrong.json"],
    );
    assert!(
        messages.starts_with("served.json: valid OpenAPI 3.1.0\nsamples.json: valid"),
        "{messages}"
    );
    assert!(!valid && messages.contains("undocumented"), "{messages}");
}
