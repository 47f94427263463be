//! Tests `oncegate keys`, which lists, shows, resolves and releases records.

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    encryption::{KEY, OTHER, with_keys},
    keys::{expect_failure, expect_success, keys, records},
    proxy::{ADMIN_TOKEN, Proxy, run_cli, run_cli_in},
    scripts::execute_and_disconnect,
    upstream::{Upstream, refused_port},
};

#[test]
fn key_lookup_works_after_encryption_key_rotation() {
    let upstream = Upstream::start(execute_and_disconnect());
    let builder = Proxy::builder(&upstream).store("file:records.db");
    let with = |keys: &[&str]| with_keys(builder.clone(), &format!("{keys:?}"));
    drop(with(&[KEY]).start());
    let proxy = with(&[OTHER]).start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let (file, address) = (proxy.config.file(), proxy.admin_address());
    let config = ["--config", file.to_str().unwrap()];
    let connection_args = [&config[..], &["--admin", &address, "--token", ADMIN_TOKEN]].concat();
    let key_args = ["--key", "k1", "--caller", "Authorization: Bearer a"];
    let record_id = records(&proxy, &[])[0]["id"].as_str().unwrap().to_owned();

    let explained = expect_success(run_cli(
        &[
            &["explain"],
            &config[..],
            &[
                "POST",
                "/pay",
                "-H",
                "Authorization: Bearer a",
                "-H",
                "Idempotency-Key: k1",
                "-H",
                "Host: api.test",
            ],
        ]
        .concat(),
    ));
    assert!(explained.contains(&record_id), "{explained}");
    let shown = expect_success(run_cli(
        &[&["keys", "show"], &connection_args[..], &key_args].concat(),
    ));
    assert!(shown.contains(&record_id), "{shown}");
    let resolve_args = [
        "keys",
        "resolve",
        "--not-executed",
        "--reason",
        "no trace of it",
    ];
    let resolved = expect_success(run_cli(
        &[&resolve_args[..], &connection_args, &key_args].concat(),
    ));
    assert_eq!(resolved, format!("{record_id}  unknown -> free\n"));
    // If no candidate ID exists, the command reports 404 for one of them.
    expect_failure(
        &run_cli(&[&["keys", "show"], &connection_args[..], &key_args].concat()),
        1,
        "404",
    );
}

#[test]
fn record_is_found_by_key_and_caller() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .set("admin", "listen = \"127.0.0.1:0\"")
        .route(
            "name = \"partners\"\npath = \"/partners/{*rest}\"\nscope = [\"header:X-Partner-Key\"]",
        )
        .start();
    proxy
        .send(&Req::pay("k 1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let partner = Req::post("/partners/x")
        .header("X-Partner-Key", "p")
        .header("Authorization", "Bearer a")
        .key("k1");
    proxy
        .send(&partner)
        .assert_problem(502, "outcome-unknown", "unknown");
    let (file, address) = (proxy.config.file(), proxy.admin_address());
    let connection_args = ["--config", file.to_str().unwrap(), "--admin", &address];
    let show = |args: &[&str]| {
        run_cli(
            &[
                &["keys", "show", "--format", "json"],
                &connection_args[..],
                args,
            ]
            .concat(),
        )
    };
    let route_of =
        |output| serde_json::from_str::<Value>(&expect_success(output)).unwrap()["route"].clone();

    let pay = show(&["--key", "\"k 1\"", "--caller", "Authorization: Bearer a"]);
    assert_eq!(route_of(pay), json!("_defaults"));
    let partner = show(&["--key", "k1", "--caller", "X-Partner-Key: p"]);
    assert_eq!(route_of(partner), json!("partners"));
    // These headers identify a different caller on each route.
    let both = [
        "--key",
        "k1",
        "--caller",
        "X-Partner-Key: p",
        "--caller",
        "authorization: Bearer a",
    ];
    expect_failure(&show(&both), 2, "--route");
    assert_eq!(
        route_of(show(&[&both[..], &["--route", "partners"]].concat())),
        json!("partners")
    );
    expect_failure(
        &show(&[&both[..], &["--route", "_defaults"]].concat()),
        1,
        "404",
    );
    expect_failure(
        &show(&[&both[..], &["--route", "nothing"]].concat()),
        2,
        "no such route",
    );
    expect_failure(
        &show(&["--key", "k1", "--caller", "X-Other: p"]),
        2,
        "cannot identify the caller",
    );
    expect_failure(
        &show(&["--key", "k1", "--caller", "secret-without-a-name"]),
        2,
        "number 1",
    );
    expect_failure(
        &show(&["--key", "k,1", "--caller", "Authorization: Bearer a"]),
        2,
        "--key",
    );
    let explained = run_cli(&[
        "explain",
        "--config",
        file.to_str().unwrap(),
        "POST",
        "/pay",
        "-H",
        "Authorization: Bearer a",
        "-H",
        "Idempotency-Key: \"k 1\"",
    ]);
    let record_id = expect_success(explained)
        .lines()
        .find_map(|line| {
            line.strip_prefix("record ID ")
                .map(|record_id| record_id.trim().to_owned())
        })
        .unwrap();
    let done = run_cli(
        &[
            &["keys", "release"],
            &connection_args[..],
            &[
                "--key",
                "\"k 1\"",
                "--caller",
                "Authorization: Bearer a",
                "--reason",
                "r",
            ],
        ]
        .concat(),
    );
    assert_eq!(
        expect_success(done),
        format!("{record_id}  unknown -> free\n")
    );
}

#[test]
fn admin_address_and_token_are_read_from_the_config() {
    let upstream = Upstream::payments();
    // The port is assigned at startup, so write it to the file afterwards.
    let proxy = Proxy::builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);

    proxy
        .config
        .clone()
        .set("admin", &format!("listen = {:?}", proxy.admin_address()))
        .write();
    let file = proxy.config.file();
    let file = file.to_str().unwrap();
    assert_eq!(
        expect_success(run_cli(&["keys", "list", "--config", file]))
            .lines()
            .count(),
        2
    );

    // An empty token, a disabled listener and an invalid file each produce an error.
    proxy
        .config
        .clone()
        .set("admin", "token = \"\"")
        .set("admin", "token_file = \"\"")
        .write();
    expect_failure(
        &run_cli(&["keys", "list", "--config", file]),
        69,
        "admin.token",
    );

    proxy
        .config
        .clone()
        .set("admin", "listen = \"off\"")
        .write();
    expect_failure(&run_cli(&["keys", "list", "--config", file]), 69, "off");

    proxy.config.clone().set("admin", "listen = 1").write();
    expect_failure(
        &run_cli(&["keys", "list", "--config", file]),
        78,
        "oncegate.toml",
    );
    proxy.config.write();
}

#[test]
fn authentication_and_connection_errors_are_reported() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let address = proxy.admin_address();
    let record_id = "0".repeat(64);

    expect_failure(
        &run_cli(&["keys", "list", "--admin", &address, "--token", "wrong"]),
        69,
        "401",
    );

    // The exit code is the same as for a configuration without a token.
    expect_failure(
        &run_cli(&["keys", "list", "--admin", &address]),
        69,
        "ONCEGATE_ADMIN_TOKEN",
    );

    let free = format!("127.0.0.1:{}", refused_port());
    expect_failure(
        &run_cli(&["keys", "show", &record_id, "--admin", &free, "--token", "t"]),
        69,
        "cannot connect",
    );

    // This address is an HTTP server, but not oncegate.
    let other = upstream.address().to_string();
    expect_failure(
        &run_cli(&["keys", "list", "--admin", &other, "--token", "t"]),
        1,
        "is this the oncegate admin API",
    );

    let tokenless = Proxy::builder(&upstream)
        .set("admin", "token = \"\"")
        .set("admin", "token_file = \"\"")
        .start();
    expect_failure(
        &run_cli(&[
            "keys",
            "list",
            "--admin",
            &tokenless.admin_address(),
            "--token",
            "t",
        ]),
        69,
        "403",
    );
}

#[test]
fn invalid_arguments_are_usage_errors() {
    let dir = tempfile::tempdir().unwrap();
    let record_id = "0".repeat(64);
    let record_id = record_id.as_str();

    for args in [
        &["keys"][..],
        &["keys", "forget", record_id],
        &["keys", "show"],
        &[
            "keys",
            "show",
            "abc",
            "--admin",
            "127.0.0.1:1",
            "--token",
            "t",
        ],
        &["keys", "show", record_id, "--key", "k"],
        &["keys", "show", record_id, "--caller", "A: b"],
        &["keys", "list", "--state", "expired"],
        &["keys", "list", "--format", "yaml"],
        &["keys", "resolve", record_id, "--reason", "r"],
        &["keys", "resolve", record_id, "--executed"],
        &[
            "keys",
            "resolve",
            record_id,
            "--executed",
            "--not-executed",
            "--reason",
            "r",
        ],
        &[
            "keys",
            "resolve",
            record_id,
            "--not-executed",
            "--status",
            "200",
            "--reason",
            "r",
        ],
        &[
            "keys",
            "resolve",
            record_id,
            "--executed",
            "--body",
            "x",
            "--reason",
            "r",
        ],
        &[
            "keys",
            "resolve",
            record_id,
            "--executed",
            "--status",
            "many",
            "--reason",
            "r",
        ],
        &["keys", "release", record_id],
        &[
            "keys",
            "show",
            "--key",
            "k",
            "--admin",
            "127.0.0.1:1",
            "--token",
            "t",
        ],
    ] {
        let output = run_cli_in(dir.path(), args);
        assert_eq!(output.code, 2, "{args:?}: {output:?}");
        assert!(!output.stderr.is_empty());
    }
}

#[test]
fn missing_argument_error_lists_the_alternatives() {
    let record_id = "0".repeat(64);
    let choices = "<--executed|--not-executed|--from <FILE>>";

    expect_failure(
        &run_cli(&["keys", "resolve", &record_id, "--reason", "r"]),
        2,
        choices,
    );

    let help = expect_success(run_cli(&["keys", "resolve", "--help"]));
    assert!(help.contains(choices), "{help}");

    for args in [
        &["show"][..],
        &["release", "--reason", "r"],
        &["resolve", "--executed", "--reason", "r"],
    ] {
        expect_failure(
            &run_cli(&[&["keys"], args].concat()),
            2,
            if args[0] == "resolve" {
                "<RECORD_ID|--key <KEY>|--from <FILE>>"
            } else {
                "<RECORD_ID|--key <KEY>>"
            },
        );
    }
}

#[test]
fn help_lists_connection_options() {
    let help = expect_success(run_cli(&["keys", "list", "--help"]));
    assert!(help.contains("ONCEGATE_ADMIN_TOKEN"), "{help}");
    for command in ["list", "show", "resolve", "release"] {
        let help = expect_success(run_cli(&["keys", command, "--help"]));
        assert!(
            help.contains("--config") && help.contains("--admin"),
            "{help}"
        );
    }
}

#[test]
fn short_id_selects_only_an_unresolved_record() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['key']")
        .start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let id = records(&proxy, &[])[0]["id"].as_str().unwrap().to_owned();
    let short = &id[..12];
    // A client cannot redirect the command by sending the ID as a reference.
    proxy
        .send(&Req::pay(short))
        .assert_problem(502, "outcome-unknown", "unknown");

    assert!(expect_success(keys(&proxy, &["show", short])).contains(&id));
    expect_failure(
        &keys(&proxy, &["show", &id[..11]]),
        2,
        "the first 12 or more",
    );
    expect_failure(
        &keys(&proxy, &["show", &id[1..13]]),
        1,
        "0 unresolved records",
    );
    expect_success(keys(
        &proxy,
        &[
            "resolve",
            short,
            "--executed",
            "--status",
            "201",
            "--reason",
            "r",
        ],
    ));
    expect_failure(
        &keys(&proxy, &["release", short, "--reason", "r"]),
        1,
        "0 unresolved records",
    );
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    proxy
        .send(&Req::pay(short))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn empty_list_warns_only_of_a_route_that_is_not_configured() {
    let proxy = Proxy::builder(&Upstream::payments())
        .route("name = 'create-payment'\npath = '/pay'\nmode = 'shadow'")
        .start();

    for format in ["text", "json", "csv"] {
        let list = |route| keys(&proxy, &["list", "--route", route, "--format", format]);

        let configured = list("create-payment");
        assert!(!configured.stderr.contains("warning"), "{configured:?}");

        let missing = list("pay");
        let warning = "no such route as `pay`; the routes are `create-payment`, `_defaults`";
        assert!(missing.stderr.contains(warning), "{missing:?}");
        assert_eq!(expect_success(missing), configured.stdout);
    }
}
