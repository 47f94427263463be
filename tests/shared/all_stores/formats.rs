//! The stored formats are frozen: this build writes what the sample stores in
//! `tests/fixtures/formats` contain, and answers retries from them. Do not change a sample to make
//! a test pass. See `docs/upgrading.md`.
//!
//! A replay proves that the record ID, the caller tag and the fingerprint are still derived in the
//! same way.

use super::raw_store::RawStore;
use crate::support::{
    admin::list_all,
    backend::{Backend, each_durable_store},
    client::Req,
    encryption::{KEY, with_keys},
    proxy::{ProxyBuilder, stop},
    repo::{read_repo_file, repo_root},
    upstream::{Script, Upstream},
};

each_durable_store! {
    plain_sample_is_written_and_read_as_before => plain;
    encrypted_sample_is_written_and_read_as_before => encrypted;
}

const SAMPLES: &str = "tests/fixtures/formats/v1";

/// `{"alg":"none"}` and `{"iss":"idp","sub":"7"}`
const JWT: &str = "eyJhbGciOiJub25lIn0.eyJpc3MiOiJpZHAiLCJzdWIiOiI3In0.c2ln";

const MULTIPART: &str = "--b\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n--b--\r\n";

/// Returns the settings of a route, and a request for it, by the route's name.
fn operations() -> Vec<(&'static str, &'static str, Req)> {
    let operation = |name: &'static str, settings, edit: fn(Req) -> Req| {
        (
            name,
            settings,
            edit(
                Req::post(&format!("/{name}?b=2&api_key=q"))
                    .auth("alice")
                    .key(name)
                    .body("amount=1"),
            ),
        )
    };
    fn json(request: Req) -> Req {
        request.body(r#"{"z": [1.0, "é"], "id": 7, "time": 1}"#)
    }
    fn form(request: Req) -> Req {
        request
            .without("content-type")
            .header("Content-Type", "application/x-www-form-urlencoded")
            .body("z=a+b&id=7&time=1&flag")
    }
    vec![
        operation("bearer", "", |request| request),
        operation("long", "", |request| request),
        operation("two-credentials", "", |request| {
            request.header("X-API-Key", "k").header("X-Tenant-Id", "t")
        }),
        operation("jwt", "", |request| {
            request.without("authorization").auth(JWT)
        }),
        operation("signature", "", |request| {
            let signature =
                "AWS4-HMAC-SHA256 Credential=AKID/20260101/eu/s3/aws4_request, Signature=00ff";
            request
                .without("authorization")
                .header("Authorization", signature)
        }),
        operation("cookie", "scope = ['cookie:sid']", |request| {
            request.header("Cookie", "a=1; sid=s")
        }),
        operation("query", "scope = ['query:api_key']", |request| request),
        operation("everyone", "scope = []", |request| request),
        operation("anonymous", "anonymous = 'share'", |request| {
            request.without("authorization")
        }),
        operation(
            "forward-auth",
            "scope = ['forward-auth']\nforward_auth = { request = 'GET /me', identity = \
             'header:X-User' }",
            |request| request,
        ),
        operation("global", "key = { uniqueness = 'global' }", |request| {
            request
        }),
        operation("per-path", "key = { per_path = true }", |request| request),
        operation(
            "json-key",
            "key = { sources = [['json:/id', 'query:b']] }",
            json,
        ),
        operation("form-key", "key = { sources = ['form:id'] }", form),
        operation(
            "request-hash",
            "key = { sources = ['request-hash'], window = '10m' }",
            |request| request.header("Cookie", "sid=s"),
        ),
        operation(
            "json",
            "fingerprint = { body = 'json', ignore = ['/time'] }\nreference = ['json:/id']",
            json,
        ),
        operation(
            "form",
            "fingerprint = { body = 'form', ignore = ['time'] }",
            form,
        ),
        operation("multipart", "", |request| {
            request
                .without("content-type")
                .header("Content-Type", "multipart/form-data; boundary=b")
                .body(MULTIPART)
        }),
        operation(
            "headers",
            "fingerprint = { body = 'none', headers = ['X-Mode'] }",
            |request| {
                request
                    .header("X-Mode", "m")
                    .header("X-HTTP-Method-Override", "POST")
            },
        ),
        operation("lost", "reference = ['json:/id']", json),
    ]
}

/// The response for `long` is compressed in the store.
fn response_body(name: &str) -> String {
    format!("result of {name}.").repeat(if name == "long" { 200 } else { 1 })
}

fn api() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let name = exchange.request.target[1..]
            .split('?')
            .next()
            .unwrap()
            .to_owned();
        if name == "me" {
            return exchange.respond(200, &[("X-User", "7")], b"");
        }
        exchange.execute();
        if name == "lost" {
            return exchange.close();
        }
        exchange.respond(201, &[("Location", "/1")], response_body(&name).as_bytes());
    }))
}

fn plain(backend: &Backend) {
    check_sample(backend, "plain", |config| config);
}

fn encrypted(backend: &Backend) {
    check_sample(backend, "encrypted", |config| {
        with_keys(config, &format!("{KEY:?}"))
    });
}

fn check_sample(backend: &Backend, sample: &str, configure: fn(ProxyBuilder) -> ProxyBuilder) {
    let (upstream, operations) = (api(), operations());
    let config = operations.iter().fold(
        configure(backend.proxy(&upstream)),
        |config, (name, settings, _)| {
            config.route(&format!("name = '{name}'\npath = '/{name}'\n{settings}"))
        },
    );
    let proxy = config.start();
    for (name, _, request) in &operations {
        let expected = if *name == "lost" {
            "unknown"
        } else {
            "executed"
        };
        assert_eq!(proxy.send(request).idempotency_status(), expected, "{name}");
    }
    stop(proxy);

    let mut store = RawStore::new(backend, &config);
    let file = repo_root()
        .join(SAMPLES)
        .join(sample)
        .join(store.file_name());
    if !file.exists() && std::env::var_os("ONCEGATE_BLESS").is_some() {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, store.dump()).unwrap();
    }
    let written = describe(&mut store);
    store.restore(
        &std::fs::read(&file).unwrap(),
        &read_repo_file(&format!("{SAMPLES}/postgres-schema.sql")),
    );
    assert_eq!(
        written,
        describe(&mut store),
        "this build writes another format; see \"Changing a format\" in docs/upgrading.md"
    );

    let proxy = config.start();
    for (name, _, request) in &operations {
        let retry = proxy.send(request);
        if *name == "lost" {
            retry.assert_problem(409, "outcome-unknown", "unknown");
        } else {
            assert_eq!(
                (retry.idempotency_status(), retry.text()),
                ("replayed", response_body(name)),
                "{name}"
            );
            assert_eq!(
                (retry.status, retry.header("location")),
                (201, Some("/1")),
                "{name}"
            );
        }
    }
    assert_eq!(upstream.executions_total(), operations.len());
    let unknown = list_all(&proxy, "state=unknown");
    assert_eq!(unknown.len(), 1, "{unknown:?}");
    assert_eq!(unknown[0]["references"]["json:/id"], "7", "{unknown:?}");
    proxy.send(&Req::pay("new")).assert_executed(201);

    stop(proxy);
    assert!(store.settings()["store_id"].is_string());
}

/// Returns what does not depend on the time or on random numbers.
fn describe(store: &mut RawStore<'_>) -> Vec<String> {
    // The version and state, the fields from the lease to the caller tag, and the encoding.
    let header =
        |bytes: &[u8]| hex::encode([&bytes[..2], &bytes[18..114], &bytes[122..123]].concat());
    let records = store
        .records()
        .into_iter()
        .map(|(id, bytes)| format!("{id} {}", header(&bytes)));

    // The samples predate these optional members, so they also show that those can be missing.
    let mut settings = store.settings();
    settings.as_object_mut().unwrap().remove("store_id");
    let accepted = settings["accepted"].as_object_mut().unwrap();
    if let Some(expanded) = accepted.shift_remove("expanded") {
        assert_eq!(expanded, serde_json::json!([]));
    }

    records
        .chain([settings.to_string()])
        .chain(store.layout())
        .collect()
}
