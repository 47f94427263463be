//! Tests the `oncegate keys` workflow on each store, and provides helpers for running the command.

use serde_json::{Value, json};

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    keys::{expect_failure, expect_success, keys, records},
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

each_store! {
    unknown_outcome_is_listed_shown_and_resolved => list_show_resolve;
    every_format_lists_the_upstream_status => list_statuses;
}

fn list_show_resolve(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend
        .proxy(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"")
        .start();
    let empty = keys(&proxy, &["list", "--state", "unknown"]);
    assert_eq!(
        (empty.code, empty.stdout.as_str(), empty.stderr.as_str()),
        (0, "", "no records\n")
    );
    for key in ["k1", "k2", "k3"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
    }
    let table = expect_success(keys(&proxy, &["list", "--state", "unknown"]));
    let lines: Vec<&str> = table.lines().collect();
    assert_eq!(lines.len(), 4, "{table}");
    assert!(
        lines[0].starts_with("RECORD_ID")
            && lines[1].contains("response_lost")
            && lines[1].contains(" pay "),
        "{table}"
    );
    assert!(expect_success(keys(&proxy, &["list", "--state", "completed"])).is_empty());
    assert_eq!(records(&proxy, &["--route", "pay"]).len(), 3);
    assert_eq!(records(&proxy, &["--route", "other"]).len(), 0);
    let limited = keys(&proxy, &["list", "--limit", "2"]);
    assert_eq!((limited.code, limited.stdout.lines().count()), (0, 3));
    assert!(limited.stderr.contains("--limit"), "{limited:?}");

    let record_ids: Vec<String> = lines[1..]
        .iter()
        .map(|line| line[..64].to_owned())
        .collect();
    let shown = expect_success(keys(&proxy, &["show", &record_ids[0]]));
    for part in [
        "state                 unknown",
        "unknown reason        response_lost",
        "route                 pay",
        "expires at",
    ] {
        assert!(shown.contains(part), "{part:?} in {shown}");
    }
    assert!(
        !shown.contains("false") && !shown.contains(" -\n"),
        "{shown}"
    );
    let shown: Value = serde_json::from_str(&expect_success(keys(
        &proxy,
        &["show", &record_ids[0], "--format", "json"],
    )))
    .unwrap();
    assert_eq!(shown["id"], json!(record_ids[0]));
    assert_eq!(shown["resolved_by_probe"], false);

    let body_file = proxy.config.dir().join("response.json");
    std::fs::write(&body_file, "{\"id\":\"é\"}").unwrap();
    let file = format!("@{}", body_file.display());
    let done = keys(
        &proxy,
        &[
            "resolve",
            &record_ids[0],
            "--executed",
            "--status",
            "201",
            "--body",
            &file,
            "--content-type",
            "application/json",
            "--reason",
            "it is in the ledger",
        ],
    );
    assert_eq!(
        expect_success(done),
        format!("{}  unknown -> completed\n", record_ids[0])
    );
    let done = keys(
        &proxy,
        &[
            "resolve",
            &record_ids[1],
            "--executed",
            "--reason",
            "the bank says so",
        ],
    );
    assert_eq!(
        expect_success(done),
        format!("{}  unknown -> completed\n", record_ids[1])
    );
    let done = keys(
        &proxy,
        &[
            "resolve",
            &record_ids[2],
            "--not-executed",
            "--reason",
            "no trace of it",
        ],
    );
    assert_eq!(
        expect_success(done),
        format!("{}  unknown -> free\n", record_ids[2])
    );
    upstream.set_script(Script::pay());
    let mut results: Vec<_> = ["k1", "k2", "k3"]
        .map(|key| proxy.send(&Req::pay(key)).summary())
        .to_vec();
    results.sort();
    let expected = [
        (201, "", "executed"),
        (201, "", "replayed"),
        (409, "response-not-stored", "executed"),
    ];
    assert_eq!(
        results,
        expected.map(|(status, slug, idempotency_status)| (
            status,
            slug.to_owned(),
            idempotency_status.to_owned()
        ))
    );

    expect_failure(
        &keys(
            &proxy,
            &["resolve", &record_ids[0], "--executed", "--reason", "again"],
        ),
        1,
        "409",
    );
    assert_eq!(
        expect_success(keys(
            &proxy,
            &["release", &record_ids[0], "--reason", "start over"]
        )),
        format!("{}  completed -> free\n", record_ids[0])
    );
    expect_failure(
        &keys(
            &proxy,
            &["release", &record_ids[0], "--reason", "start over"],
        ),
        1,
        "404",
    );
    expect_failure(&keys(&proxy, &["show", &record_ids[0]]), 1, "404");
}

fn list_statuses(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let status = exchange.request.target[1..].parse().unwrap();
        // A body of this size is compressed together with its status.
        exchange.respond(status, &[], &[b'x'; 8000]);
    }));
    let proxy = backend
        .proxy(&upstream)
        .defaults("reference = ['key']")
        .start();

    for status in [201, 500, 503] {
        let key = format!("key-{status}");
        proxy.send(&Req::post(&format!("/{status}")).auth("a").key(&key));

        for (format, expected) in [
            ("text", format!("  {status}  ")),
            ("json", format!("\"upstream_status\": {status}")),
            ("csv", format!(",{status},,\n")),
        ] {
            let args = ["list", "--search", &key, "--format", format];
            let output = expect_success(keys(&proxy, &args));
            assert!(output.contains(&expected), "{output}");
        }
    }
}
