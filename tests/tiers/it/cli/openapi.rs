//! `oncegate openapi` adds idempotency parameters and responses to a document and preserves all
//! other values.

use std::{os::unix::fs::symlink, path::Path};

use serde_json::{Value, json};

use crate::support::{proxy::run_cli_in, repo::read_repo_file};

const CONFIG: &str = include_str!("../../../fixtures/openapi/oncegate.toml");

/// A temporary directory with a configuration and an OpenAPI document.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn new(config: &str, name: &str, document: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("c.toml"), config).unwrap();
        std::fs::write(dir.path().join(name), document).unwrap();
        Self(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// Runs `oncegate openapi` and returns its stdout and stderr.
    fn run(&self, name: &str, extra_args: &[&str]) -> (String, String) {
        let mut args = vec!["openapi", "--config", "c.toml", name];
        args.extend(extra_args);
        let output = run_cli_in(self.path(), &args);
        assert_eq!(output.code, 0, "{output:?}");
        (output.stdout, output.stderr)
    }
}

fn fixture(name: &str) -> String {
    read_repo_file(&format!("tests/fixtures/openapi/{name}"))
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

/// Removes all members and items that are not in `before`.
fn without_additions(mut document: Value, before: &Value) -> Value {
    fn prune(value: &mut Value, before: &Value) {
        match (value, before) {
            (Value::Object(map), Value::Object(old)) => {
                map.retain(|key, _| old.contains_key(key));
                for (key, value) in map {
                    prune(value, &old[key]);
                }
            }
            (Value::Array(items), Value::Array(old)) => {
                items.truncate(old.len());
                for (value, old) in items.iter_mut().zip(old) {
                    prune(value, old);
                }
            }
            _ => {}
        }
    }
    prune(&mut document, before);
    document
}

fn parameter(document: &Value, path: &str, method: &str) -> Value {
    let list = document["paths"][path][method]["parameters"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let mut matching = list
        .into_iter()
        .filter(|parameter| parameter["name"] == "Idempotency-Key");
    let first = matching.next().unwrap_or(Value::Null);
    assert!(matching.next().is_none(), "{path} {method}: twice");
    first
}

fn statuses(document: &Value, path: &str, method: &str) -> Vec<String> {
    let responses = document["paths"][path][method]["responses"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    let mut statuses: Vec<String> = responses.keys().cloned().collect();
    statuses.sort();
    statuses
}

#[test]
fn conflicts_are_described_under_conflict_status() {
    let config = CONFIG.replace("[defaults]", "[defaults]\nconflict_status = 504");
    let workspace = Workspace::new(&config, "api.yaml", &fixture("petstore.yaml"));
    let document = yaml(&workspace.run("api.yaml", &[]).0);

    let responses = &document["paths"]["/pets/{petId}/orders"]["patch"]["responses"];
    let timeout = responses["504"]["description"].as_str().unwrap();
    assert!(timeout.contains("did not respond in time"), "{timeout}");
    assert!(timeout.contains("(outcome-unknown)"), "{timeout}");
    assert_eq!(
        responses["409"]["description"],
        "The key was used for a different request (key-reused)."
    );
}

#[test]
fn yaml_document_is_annotated_and_otherwise_preserved() {
    let before = fixture("petstore.yaml");
    let workspace = Workspace::new(CONFIG, "api.yaml", &before);
    let (after, messages) = workspace.run("api.yaml", &[]);
    let (old, new) = (yaml(&before), yaml(&after));
    assert_eq!(
        without_additions(new.clone(), &old).to_string(),
        old.to_string()
    );

    let create = parameter(&new, "/pets", "post");
    assert_eq!(create["required"], true);
    assert_eq!(create["in"], "header");
    assert_eq!(create["schema"]["maxLength"], 36);
    assert_eq!(create["schema"]["pattern"], "^(?:[0-9a-f-]{36})$");
    assert!(
        create["description"].as_str().unwrap().contains("3 days"),
        "{create}"
    );
    assert_eq!(
        statuses(&new, "/pets", "post"),
        [
            "201", "400", "409", "413", "422", "502", "503", "504", "default"
        ]
    );
    // The existing 409 response is preserved.
    assert_eq!(
        new["paths"]["/pets"]["post"]["responses"]["409"]["description"],
        "There is a pet of this name already"
    );
    let too_large = &new["paths"]["/pets/{petId}/orders"]["post"]["responses"]["413"];
    let problem = json!({ "schema": { "$ref": "#/components/schemas/IdempotencyProblem" } });
    assert_eq!(
        too_large["content"],
        json!({ "application/json": problem, "application/problem+json": problem })
    );
    assert_eq!(
        new["components"]["schemas"]["IdempotencyProblem"]["type"],
        "object"
    );
    // This route sets `mismatch_status = 409`, so 422 is not added.
    assert_eq!(
        statuses(&new, "/pets/{petId}/orders", "post"),
        ["201", "400", "409", "413", "502", "503", "504"]
    );
    assert_eq!(
        statuses(&new, "/pets/{petId}/orders", "patch"),
        ["200", "400", "409", "413", "502", "503", "504"]
    );
    assert_eq!(
        parameter(&new, "/pets/{petId}/orders", "patch")["required"],
        false
    );
    // An existing key parameter that conflicts with the configuration is preserved and reported.
    assert_eq!(
        parameter(&new, "/pets/{petId}/orders", "post")["schema"]["maxLength"],
        64
    );
    assert!(
        messages.contains("POST /pets/{petId}/orders") && messages.contains("key.required"),
        "{messages}"
    );
    // Operations with an unprotected method or route are unchanged.
    for (path, method) in [("/pets", "get"), ("/hooks", "post")] {
        assert_eq!(new["paths"][path][method], old["paths"][path][method]);
    }
    assert!(
        messages.contains("6 operations, 4 protected, 4 changed"),
        "{messages}"
    );
}

#[test]
fn json_document_is_annotated_and_keeps_its_numbers() {
    let before = fixture("ledger.json");
    let config = "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[[route]]\nname = \"close\"\n\
         path = \"/api/v2/accounts/{id}/close\"\nkey = { header = \"X-Once\" }\n";
    let workspace = Workspace::new(config, "api.json", &before);

    let (after, messages) = workspace.run("api.json", &[]);
    for preserved in [
        "\"x-rate\": 1.10,",
        "\"x-big\": 12345678901234567890.000\n",
        "💸 / once",
    ] {
        assert!(after.contains(preserved), "{preserved} in {after}");
    }

    let (old, new): (Value, Value) = (
        serde_json::from_str(&before).unwrap(),
        serde_json::from_str(&after).unwrap(),
    );
    assert_eq!(
        without_additions(new.clone(), &old).to_string(),
        old.to_string()
    );
    assert_eq!(
        statuses(&new, "/transfers", "post"),
        ["201", "400", "409", "413", "422", "502", "503", "504"]
    );
    assert_eq!(
        statuses(&new, "/transfers", "patch"),
        ["400", "409", "413", "422", "502", "503", "504"]
    );
    assert_eq!(
        parameter(&new, "/transfers", "post")["schema"]["maxLength"],
        255
    );

    let close = &new["paths"]["/accounts/{account}/close"]["post"];
    assert_eq!(close["parameters"][0]["name"], "X-Once");
    assert_eq!(new["webhooks"], old["webhooks"]);
    assert!(
        messages.contains("3 operations, 3 protected, 3 changed"),
        "{messages}"
    );
}

#[test]
fn inherited_and_referenced_parameters_are_not_duplicated() {
    let before = fixture("references.yaml");
    let workspace = Workspace::new(
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
        "api.yaml",
        &before,
    );

    let (after, messages) = workspace.run("api.yaml", &[]);
    let new = yaml(&after);
    // A referenced path item is edited where it is defined.
    assert!(new["paths"]["/one"].as_object().unwrap().len() == 1);
    let one = &new["components"]["pathItems"]["One"]["post"];
    assert_eq!(one["parameters"][0]["name"], "Idempotency-Key");
    assert!(one["responses"]["409"].is_object());
    // `/two` inherits the key from its path. `/four` refers to an external file, which may declare
    // it.
    assert_eq!(parameter(&new, "/two", "post"), Value::Null);

    // A shared response is copied before it is extended.
    assert_eq!(
        new["paths"]["/two"]["post"]["responses"]["400"]["description"],
        "Bad"
    );
    assert_eq!(
        new["components"]["responses"],
        yaml(&before)["components"]["responses"]
    );
    assert_eq!(
        new["paths"]["/four"]["post"]["parameters"]
            .as_array()
            .unwrap()
            .len(),
        1
    );

    // Additions go next to existing parameters and YAML merge keys.
    assert_eq!(
        new["paths"]["/three"]["post"]["parameters"][1]["name"],
        "Idempotency-Key"
    );
    assert_eq!(after.matches("\"503\":").count(), 4, "{after}");
    assert!(
        messages.contains("4 operations, 4 protected, 4 changed"),
        "{messages}"
    );
}

#[test]
fn second_run_changes_nothing() {
    for (name, config) in [
        ("petstore.yaml", CONFIG),
        ("ledger.json", CONFIG),
        ("references.yaml", CONFIG),
        ("errors.yaml", CONFIG),
        ("search.yaml", CONFIG),
    ] {
        // `[defaults]` protects operations that match no route.
        let workspace = Workspace::new(config, name, &fixture(name));

        let (once, _) = workspace.run(name, &["--out", "-"]);
        assert_eq!(workspace.run(name, &["--out", "once"]).0, "");
        assert_eq!(
            std::fs::read_to_string(workspace.path().join("once")).unwrap(),
            once
        );

        let (twice, messages) = workspace.run("once", &[]);
        assert_eq!(twice, once, "{name}");
        assert!(messages.contains(" 0 changed"), "{name}: {messages}");
    }
}

#[test]
fn crlf_bom_and_missing_final_newline_are_accepted() {
    let before = "\u{FEFF}openapi: 3.0.0\r\ninfo: {title: x, version: '1'}\r\npaths:\r\n  \
         /a:\r\n    post:\r\n      responses:\r\n        '200':\r\n          description: ok";
    let workspace = Workspace::new(
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
        "api.yaml",
        before,
    );

    let (after, _) = workspace.run("api.yaml", &[]);
    let new = yaml(&after);
    assert_eq!(
        statuses(&new, "/a", "post"),
        ["200", "400", "409", "413", "422", "502", "503", "504"]
    );
}

#[test]
fn routes_are_matched_by_host_and_base_path() {
    let config = "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[defaults]\nmode = \"off\"\n\
         [[route]]\nname = \"api\"\npath = \"/v1/accounts/{account}/transfers\"\n\
         host = \"api.test\"\nmode = \"enforce\"\n[[route]]\nname = \"self\"\n\
         path = \"/v1/accounts/me/close\"\nmode = \"enforce\"\n";

    let document = |server: &str| {
        format!(
            "openapi: 3.0.0\ninfo: {{title: x, version: '1'}}\nservers:\n  - url: {server}\n\
             paths:\n  /accounts/{{id}}/transfers:\n    post:\n      responses: {{}}\n  \
             /accounts/{{id}}/close:\n    post:\n      responses: {{}}\n"
        )
    };

    for (server, extra_args, protected) in [
        ("https://api.test/v1", &[][..], 1),
        ("https://api.test:8443/v1/", &[], 1),
        ("//api.test/v1", &[], 1),
        ("https://user@api.test/v2/../v1", &[], 1),
        ("https://other.test/v1", &[], 0),
        ("https://api.test?next=/v1", &[], 0),
        ("/login?next=https://api.test/v1", &[], 0),
        ("/v1", &[], 0),
        ("/v1", &["--server", "https://api.test/v1"], 1),
        ("https://api.test", &[], 0),
    ] {
        let workspace = Workspace::new(config, "api.yaml", &document(server));

        let (after, messages) = workspace.run("api.yaml", extra_args);
        // The template `{id}` does not match the literal segment `me`.
        assert!(
            messages.contains(&format!("2 operations, {protected} protected")),
            "{server}: {messages}"
        );
        assert_eq!(
            after.contains("Idempotency-Key"),
            protected == 1,
            "{server}"
        );
    }
}

#[test]
fn unsupported_construct_is_reported_with_its_location() {
    let head = "openapi: 3.0.0\ninfo: {title: x, version: '1'}\n";

    for (rest, location) in [
        (
            "paths:\n  /a:\n    post:\n      parameters: none\n      responses: {}\n",
            "api.yaml#/paths/~1a/post",
        ),
        (
            "paths:\n  /a:\n    post:\n      responses: {'400': [a]}\n",
            "api.yaml#/paths/~1a/post",
        ),
        (
            "components: []\npaths:\n  /a:\n    post: {}\n",
            "api.yaml#/components",
        ),
        (
            "paths:\n  /a:\n    $ref: 'a.yaml#/a'\n",
            "api.yaml#/paths/~1a",
        ),
        (
            "paths: {/a: {additionalOperations: {'A B': {}}}}",
            "api.yaml#/paths/~1a/additionalOperations/A B",
        ),
    ] {
        let document = format!("{head}{rest}");
        let workspace = Workspace::new(
            "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
            "api.yaml",
            &document,
        );

        let output = run_cli_in(
            workspace.path(),
            &[
                "openapi", "--config", "c.toml", "api.yaml", "--out", "new.yaml",
            ],
        );
        assert_eq!(output.code, 1, "{document}{output:?}");
        assert!(
            output.stderr.contains(location) && output.stderr.contains("hint:"),
            "{document}{output:?}"
        );
        assert!(!workspace.path().join("new.yaml").exists());
    }

    let workspace = Workspace::new(
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
        "old.json",
        "{\"swagger\": \"2.0\"}",
    );

    let output = run_cli_in(
        workspace.path(),
        &["openapi", "--config", "c.toml", "old.json"],
    );
    assert_eq!(output.code, 1, "{output:?}");
    assert!(
        output.stderr.contains("Swagger 2.0") && output.stderr.contains("old.json#/swagger"),
        "{output:?}"
    );
}

#[test]
fn reference_that_would_have_to_be_extended_is_refused() {
    for (rest, pointer) in [
        ("paths: {/a: {post: {$ref: op.json}}}", "/paths/~1a/post"),
        (
            "paths: {/a: {post: {responses: {$ref: a.json}}}}",
            "/paths/~1a/post",
        ),
        ("paths: {$ref: paths.json}", "/paths"),
        (
            "paths: {/a: {additionalOperations: {$ref: a.json}}}",
            "/paths/~1a/additionalOperations",
        ),
        (
            "paths: {/a: {post: {responses: {default: {content: {'*/*': {$ref: a.json}}}}}}}",
            "/paths/~1a/post",
        ),
        (
            "paths: {/a: {post: {}}}\ncomponents: {schemas: {$ref: a.json}}",
            "/components",
        ),
    ] {
        let config = "[upstream]\nurl = 'http://127.0.0.1:9000'";
        let workspace = Workspace::new(config, "api.yaml", &format!("openapi: 3.0.0\n{rest}"));

        let args = ["openapi", "--config", "c.toml", "api.yaml"];
        let output = run_cli_in(workspace.path(), &args);

        assert_eq!((output.code, output.stdout.as_str()), (1, ""), "{rest}");
        for expected in [&format!("api.yaml#{pointer}: "), "hint: bundle"] {
            assert!(output.stderr.contains(expected), "{output:?}");
        }
    }
}

#[test]
fn invalid_document_is_reported_with_its_location() {
    for (name, text, location) in [
        ("new.yaml", "openapi: 4.0.0\n", "new.yaml#/openapi"),
        ("none.yaml", "info:\n  title: x\n", "none.yaml#/openapi"),
        ("torn.yaml", "openapi: 3.0.0\npaths: [\n", "torn.yaml:"),
        (
            "torn.json",
            "{\"openapi\": \"3.0.0\",\n  \"paths\": {",
            "torn.json:2:",
        ),
        ("empty.yaml", "", "empty.yaml:1:1"),
    ] {
        let workspace = Workspace::new(CONFIG, name, text);
        for (name, location) in [(name, location), ("missing.yaml", "missing.yaml")] {
            let output = run_cli_in(workspace.path(), &["openapi", "--config", "c.toml", name]);
            assert!(
                output.code == 1 && output.stderr.contains(location),
                "{name}: {output:?}"
            );
        }
    }
}

/// Has C0 and C1 sequences that clear the screen, and a line break that could forge a message.
const CONTROLS: &str = "\x1b[2J\u{9b}2J\x7f\r\nforged";

#[track_caller]
fn assert_no_controls(output: &str) {
    let is_control = |character: char| character != '\n' && character.is_control();
    assert!(!output.contains(is_control), "{output:?}");
    assert!(!output.contains("\nforged"), "{output:?}");
}

/// Returns `document` as JSON, and as YAML that has the same escapes.
fn in_both_syntaxes(document: &str) -> [String; 2] {
    let json = document
        .replace('\u{9b}', "\\u009b")
        .replace('\x7f', "\\u007f");
    [format!("---\n{json}"), json]
}

#[test]
fn control_characters_are_escaped_in_the_document_and_replaced_in_warnings() {
    let config = "upstream.url = 'http://a'\n\
                  [[route]]\nname = 'r'\npath = '/{*rest}'\nwhen = ['json:/a']";
    let operation = json!({ "summary": CONTROLS, "responses": {} });
    let before = json!({
        "openapi": "3.1.0",
        "paths": { format!("/pay{CONTROLS}"): { "post": operation } },
    });

    for document in in_both_syntaxes(&before.to_string()) {
        let (stdout, stderr) = Workspace::new(config, "api", &document).run("api", &[]);

        assert_no_controls(&stdout);
        assert_eq!(without_additions(yaml(&stdout), &before), before);
        assert_no_controls(&stderr);
        assert!(stderr.contains("POST /pay\u{FFFD}[2J"), "{stderr}");
    }
}

#[test]
fn control_character_in_an_unquoted_scalar_is_escaped() {
    let workspace = Workspace::new(CONFIG, "api", "openapi: 3.1.0\npaths: {}\nx-a: 1\u{85}2\n");

    let (stdout, _) = workspace.run("api", &[]);

    assert!(stdout.contains(r#"x-a: "1\u00852""#), "{stdout:?}");
}

#[test]
fn control_characters_are_replaced_in_errors() {
    let name = json!(CONTROLS);
    for members in [
        format!(
            r#""paths": {{ "/pay{}: {{ "$ref": "other.yaml" }} }}"#,
            &name.to_string()[1..]
        ),
        format!("{name}: 1, {name}: 2"),
    ] {
        for document in in_both_syntaxes(&format!(r#"{{ "openapi": "3.1.0", {members} }}"#)) {
            let workspace = Workspace::new(CONFIG, "api", &document);

            let output = run_cli_in(workspace.path(), &["openapi", "--config", "c.toml", "api"]);

            assert_no_controls(&output.stderr);
            assert!(output.stderr.contains("\u{FFFD}[2J"), "{output:?}");
        }
    }
}

#[test]
fn input_is_never_overwritten() {
    let document = fixture("petstore.yaml");
    let workspace = Workspace::new(CONFIG, "api.yaml", &document);
    let file = workspace.path().join("api.yaml");

    symlink(&file, workspace.path().join("soft.yaml")).unwrap();
    std::fs::hard_link(&file, workspace.path().join("hard.yaml")).unwrap();
    for out in ["api.yaml", "./api.yaml", "soft.yaml", "hard.yaml"] {
        let output = run_cli_in(
            workspace.path(),
            &["openapi", "--config", "c.toml", "api.yaml", "--out", out],
        );
        assert!(
            output.code == 2 && output.stderr.contains("comments would be lost"),
            "{output:?}"
        );
        assert_eq!(std::fs::read_to_string(&file).unwrap(), document);
    }
}

#[test]
fn existing_responses_gain_the_problem_type_and_status_header() {
    let document = "openapi: 3.0.0\npaths:\n  /a:\n    post:\n      responses: &all\n        201: \
         {description: ok}\n        400: {description: a, content: {application/json: {schema: \
         {type: object}}}}\n        422: {description: b, content: {application/problem+json: \
         {schema: {type: object}}}}\n    get:\n      responses: *all\n";
    let workspace = Workspace::new(
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
        "api.yaml",
        document,
    );

    let new = yaml(&workspace.run("api.yaml", &[]).0);
    let responses = &new["paths"]["/a"]["post"]["responses"];
    let (own, problem) = (
        json!({ "type": "object" }),
        json!({ "$ref": "#/components/schemas/IdempotencyProblem" }),
    );
    let both = json!({
        "application/json": { "schema": { "anyOf": [own, problem] } },
        "application/problem+json": { "schema": problem },
    });
    assert_eq!(responses["400"]["content"], both);
    assert_eq!(
        responses["422"]["content"]["application/problem+json"]["schema"],
        json!({ "anyOf": [own, problem] })
    );

    for response in responses.as_object().unwrap().values() {
        let header = response["headers"]["Idempotency-Status"]["$ref"]
            .as_str()
            .unwrap();
        assert_eq!(
            new.pointer(&header[1..]).unwrap()["schema"]["type"],
            "string"
        );
    }
    assert_eq!(
        new["paths"]["/a"]["get"],
        yaml(document)["paths"]["/a"]["get"]
    );
}

#[test]
fn cancellation_and_401_are_documented_on_routes_that_verify_the_caller() {
    let config = "[upstream]\nurl = 'http://127.0.0.1:9000'\n\
        [[route]]\nname = 'verified'\npath = '/verified'\nscope = ['forward-auth']\n\
        key = { pattern = '[a-z]+', max_length = 36 }\n\
        forward_auth = { request = 'GET /me', identity = 'json:/id' }\n";
    let operation = json!({ "post": { "responses": { "201": { "description": "Created" } } } });
    let document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Payments", "version": "1" },
        "paths": { "/verified": operation, "/other": operation },
    });

    let (output, _) = Workspace::new(config, "a.json", &document.to_string()).run("a.json", &[]);
    let paths = &yaml(&output)["paths"];

    let verified = &paths["/verified"]["post"];
    let key = &verified["parameters"][0]["schema"];
    assert_eq!(key["pattern"], "^(?:[a-z]+)(?:;cancel)?$");
    assert_eq!(key["maxLength"], 36 + ";cancel".len());
    assert_eq!(verified["parameters"][1]["name"], "Idempotency-Cancel");
    assert!(verified["responses"]["410"]["content"].is_object());
    assert!(verified["responses"]["401"]["content"].is_object());
    assert!(
        verified["responses"]["400"]
            .to_string()
            .contains("cancel-unsupported")
    );

    let other = paths["/other"].to_string();
    assert!(other.contains("Idempotency-Key") && !other.contains("401"));
    assert!(!other.to_lowercase().contains("cancel"), "{other}");

    let (again, _) = Workspace::new(config, "a.json", &output).run("a.json", &[]);
    assert_eq!(again, output);
}

/// Returns the output for a YAML document, and the messages.
fn annotate(document: &str) -> (Value, String) {
    let (output, messages) = Workspace::new(CONFIG, "api.yaml", document).run("api.yaml", &[]);
    (yaml(&output), messages)
}

#[test]
fn added_status_keeps_the_response_that_it_overrides() {
    let (new, _) = annotate(&fixture("errors.yaml"));
    let responses = &new["paths"]["/range"]["post"]["responses"];

    assert_eq!(
        responses["422"]["description"],
        "The key was used for a different request (key-reused). Or: Invalid"
    );
    assert_eq!(
        responses["503"]["content"]["application/json"]["schema"]["anyOf"][0],
        responses["default"]["content"]["application/json"]["schema"]
    );

    assert_eq!(responses["503"]["headers"]["X-Trace"]["required"], false);
    assert_eq!(new["components"]["headers"]["Trace"]["required"], true);
}

#[test]
fn added_status_allows_any_body_if_it_overrides_another_file() {
    let (new, messages) =
        annotate("openapi: 3.1.0\npaths: {/a: {post: {responses: {4XX: {$ref: error.yaml}}}}}");
    let responses = &new["paths"]["/a"]["post"]["responses"];

    assert_eq!(responses["400"]["content"]["*/*"], json!({}));
    assert_eq!(responses["503"]["content"]["*/*"], Value::Null);
    assert!(messages.contains("/4XX: cannot extend"), "{messages}");
}

#[test]
fn percent_encoded_references_are_followed() {
    let (new, _) = annotate(
        "openapi: 3.1.0
paths:
  /a/{id}:
    post:
      parameters: [{name: Idempotency-Key, in: header}]
  /b:
    post:
      parameters: [{$ref: '#/paths/~1a~1%7Bid%7D/post/parameters/0'}]
  /c:
    post:
      parameters: [{$ref: 'shared.yaml#/Idempotency%20Key'}]
  /d/{id}: {$ref: '#/paths/~1a~1%7Bid%7D'}
",
    );

    for path in ["/a/{id}", "/b", "/c"] {
        let parameters = &new["paths"][path]["post"]["parameters"];
        assert_eq!(parameters.as_array().unwrap().len(), 1, "{path}");
    }
}

#[test]
fn members_beside_the_reference_of_a_path_are_read() {
    let (new, messages) = annotate(
        "openapi: 3.1.0
paths:
  /a:
    $ref: '#/components/pathItems/Middle'
    parameters: [{name: Idempotency-Key, in: header}]
    patch: {}
  /b: {$ref: '#/components/pathItems/Middle'}
  /c: {$ref: '#/components/pathItems/Middle'}
  /hooks:
    $ref: '#/components/pathItems/Hooks'
    servers: [{url: /v1}]
components:
  pathItems:
    Middle: {$ref: '#/components/pathItems/Last', post: {}}
    Last: {get: {}}
    Hooks: {post: {}}
",
    );
    let items = &new["components"]["pathItems"];

    assert!(statuses(&new, "/a", "patch").contains(&"409".to_owned()));
    assert_eq!(parameter(&new, "/a", "patch"), Value::Null);

    // `/b` and `/c` do not inherit the key from `/a`.
    let parameters = items["Middle"]["post"]["parameters"].as_array().unwrap();
    assert_eq!(parameters.len(), 1);

    // The route for `/v1/hooks` is off.
    assert_eq!(items["Hooks"]["post"], json!({}));
    assert!(
        messages.contains("4 operations, 2 protected, 2 changed"),
        "{messages}"
    );
}

#[test]
fn query_and_additional_operations_are_described() {
    let (new, messages) = annotate(&fixture("search.yaml"));
    let item = &new["paths"]["/search"];

    for operation in [&item["query"], &item["additionalOperations"]["COPY"]] {
        assert_eq!(operation["parameters"][0]["name"], "request_id");
        assert!(operation["responses"]["409"].is_object());
    }
    assert!(
        messages.contains("4 operations, 3 protected, 3 changed"),
        "{messages}"
    );
}

#[test]
fn key_in_the_query_is_no_parameter_beside_a_querystring() {
    let (new, messages) = annotate(&fixture("search.yaml"));
    let operation = &new["paths"]["/search"]["post"];

    assert_eq!(operation["parameters"].as_array().unwrap().len(), 1);
    assert_eq!(
        operation["x-idempotency-key"]["sources"],
        json!(["query:request_id"])
    );
    assert!(messages.contains("`querystring`"), "{messages}");
}

#[test]
fn referenced_media_type_is_copied_and_extended() {
    let before = fixture("search.yaml");
    let (new, _) = annotate(&before);

    let content = &new["paths"]["/search"]["post"]["responses"]["400"]["content"];
    assert_eq!(
        content["application/problem+json"]["schema"]["anyOf"],
        json!([{ "type": "object" }, { "$ref": "#/components/schemas/IdempotencyProblem" }])
    );
    assert_eq!(
        new["components"]["mediaTypes"],
        yaml(&before)["components"]["mediaTypes"]
    );
}

#[test]
fn texts_beside_a_reference_override_those_of_its_target() {
    for (version, summary) in [("3.1.0", Value::Null), ("3.2.0", json!("Middle"))] {
        let (new, _) = annotate(&format!(
            "openapi: {version}
paths:
  /a:
    post:
      responses:
        '200': {{$ref: '#/components/responses/Middle', description: Own}}
components:
  responses:
    Middle: {{$ref: '#/components/responses/Last', summary: Middle, description: Middle}}
    Last: {{description: Last}}
"
        ));

        let response = &new["paths"]["/a"]["post"]["responses"]["200"];
        assert_eq!(response["description"], "Own");
        assert_eq!(response["summary"], summary, "{version}");
    }
}

#[test]
fn yaml_is_not_written_where_json_is_expected() {
    let in_object = r#"{"openapi": "3.1.0", "paths": {},}"#;
    let in_array = r#"{"openapi": "3.1.0", "tags": [{"name": "a"},]}"#;

    for (name, document, out, expected) in [
        ("a.json", in_object, "out.json", "trailing comma at line 1"),
        ("a.json", in_array, "out.json", "trailing comma at line 1"),
        ("a.json", in_object, "-", "trailing comma at line 1"),
        ("a.yaml", "openapi: 3.1.0", "out.json", "a.yaml is YAML"),
    ] {
        let workspace = Workspace::new(CONFIG, name, document);

        let args = ["openapi", "--config", "c.toml", name, "-o", out];
        let output = run_cli_in(workspace.path(), &args);

        assert_ne!(output.code, 0, "{output:?}");
        assert!(output.stderr.contains(expected), "{output:?}");
        assert_eq!(output.stdout, "");
        assert!(!workspace.path().join(out).exists());
    }

    // YAML allows the comma.
    Workspace::new(CONFIG, "a.json", in_object).run("a.json", &["-o", "out.yaml"]);
    Workspace::new(CONFIG, "a.yml", in_object).run("a.yml", &[]);
}
