//! `explain`, `keys` and `openapi` with every kind of key source.

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    keys::{expect_success, records},
    proxy::{Proxy, ProxyBuilder, run_cli},
    upstream::Upstream,
};

const CALLER: &str = "Authorization: Bearer a";
const SOURCES: [&str; 5] = [
    "header:x-once",
    "query:requestId",
    "json:/id",
    "form:token",
    "request-hash",
];

fn builder(upstream: &Upstream) -> ProxyBuilder {
    let route =
        format!("name = 'pay'\npath = '/pay'\nkey = {{ sources = {SOURCES:?}, window = '1h' }}");
    let builder = Proxy::builder(upstream).route(&route);
    builder.write();
    builder
}

fn run(config: &ProxyBuilder, args: &[&str]) -> String {
    expect_success(run_cli(
        &[args, &["--config", config.file().to_str().unwrap()]].concat(),
    ))
}

#[test]
fn explain_and_keys_find_the_record_of_each_source() {
    let upstream = Upstream::payments();

    for (target, body, description) in [
        (
            "/pay?requestId=s3cret,+1",
            "{}",
            "yes: query:requestId carries a key of 9 bytes",
        ),
        ("/pay", r#"{"id":"s3cret, 1"}"#, "yes: json:/id carries"),
        ("/pay", "token=s3cret,+1", "yes: form:token carries"),
        ("/pay", "{}", "yes: by request-hash"),
    ] {
        let proxy = builder(&upstream).start();

        proxy
            .send(&Req::new("POST", target).auth("a").body(body))
            .assert_executed(201);

        let id = records(&proxy, &[])[0]["id"].as_str().unwrap().to_owned();
        let text = run(
            &proxy.config,
            &[
                "explain",
                "POST",
                target,
                "-H",
                CALLER,
                "-H",
                "Host: api.test",
                "-d",
                body,
            ],
        );
        assert!(
            text.contains(description) && text.contains(&id) && !text.contains("s3cret"),
            "{text}"
        );

        if description.contains("carries") {
            let admin = proxy.admin_address();
            let args = [
                "keys",
                "show",
                "--key",
                "s3cret, 1",
                "--caller",
                CALLER,
                "--route",
                "pay",
                "--admin",
                &admin,
            ];
            assert!(run(&proxy.config, &args).contains(&id));
        }
    }
}

#[test]
fn explain_reports_unreadable_bodies() {
    let config = builder(&Upstream::payments()).defaults("max_request_body = '4B'");
    config.write();
    for (body, expected) in [
        ("{", "rejected: 400 key-invalid"),
        ("{    ", "rejected: 413 request-too-large"),
    ] {
        let text = run(&config, &["explain", "POST", "/pay", "-d", body]);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn openapi_describes_each_source() {
    let config = builder(&Upstream::payments());
    let file = config.dir().join("api.yaml");
    let head = "openapi: 3.0.3\ninfo: {title: t, version: '1'}\npaths:\n  /pay:\n    post:\n";

    let responses = "      responses:\n        '201':\n          description: paid\n";
    for parameters in [
        "",
        "      parameters: []\n",
        "      parameters:\n        - {name: X-Once, in: header}\n",
    ] {
        std::fs::write(&file, format!("{head}{responses}{parameters}")).unwrap();
        let document: Value =
            serde_saphyr::from_str(&run(&config, &["openapi", file.to_str().unwrap()])).unwrap();
        let operation = &document["paths"]["/pay"]["post"];
        let declared = operation["parameters"].as_array().unwrap().iter();
        let names: Vec<Value> = declared
            .map(|parameter| json!([parameter["in"], parameter["name"]]))
            .collect();
        assert_eq!(
            names,
            [json!(["header", "X-Once"]), json!(["query", "requestId"])]
        );
        assert_eq!(operation["x-idempotency-key"]["sources"], json!(SOURCES));

        let text = operation["x-idempotency-key"]["description"]
            .as_str()
            .unwrap();
        assert!(
            text.contains("the JSON member `/id` or the form field `token`"),
            "{text}"
        );
        assert!(
            text.contains("1 hour after it ends, even if the repeat is intentional"),
            "{text}"
        );
    }
}

#[test]
fn check_refuses_request_hash_in_the_defaults_and_warns_about_updates() {
    const HASH: &str = "key.sources = ['request-hash']";
    let check = |builder: ProxyBuilder| {
        builder.write();
        let output = run_cli(&["check", builder.file().to_str().unwrap()]);
        (output.code, output.stdout + &output.stderr)
    };
    let builder = || ProxyBuilder::new("http://127.0.0.1:9000");

    let (code, text) = check(builder().defaults(HASH).route("name = 'r'\npath = '/r'"));
    assert!(
        code == 78
            && text
                .matches("`request-hash` is not allowed in `[defaults]`")
                .count()
                == 1,
        "{text}"
    );

    for (methods, warning) in [
        ("", Some("PATCH")),
        ("methods = ['PUT']", Some("PUT")),
        ("methods = ['POST']", None),
    ] {
        let (code, text) =
            check(builder().route(&format!("name = 'r'\npath = '/r'\n{HASH}\n{methods}")));
        let method = text
            .split_once("`request-hash` covers ")
            .and_then(|(_, rest)| rest.split(',').next());
        assert_eq!((code, method), (0, warning), "{text}");
    }
}
