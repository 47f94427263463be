//! Output and exit codes of the `oncegate` subcommands.

use std::{
    fs::OpenOptions,
    net::TcpListener,
    process::{Command, Stdio},
    time::Instant,
};

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder, binary, run_cli, run_cli_in, run_command},
    upstream::{Upstream, refused_port},
};

#[test]
fn usage_errors_exit_2() {
    let cases: &[&[&str]] = &[
        &[],
        &["nonsense"],
        &["run", "--nonsense"],
        &["check", "--format", "nonsense"],
        &["explain", "--config"],
        &["healthcheck", "--nonsense"],
        &["completions", "nonsense"],
    ];

    for args in cases {
        let output = run_cli(args);
        assert_eq!(output.code, 2, "{args:?}: {output:?}");
        assert!(output.stdout.is_empty(), "{args:?}: {output:?}");
    }

    for args in [
        &["--help"][..],
        &["--version"],
        &["run", "--help"],
        &["help"],
    ] {
        let output = run_cli(args);
        assert_eq!(output.code, 0, "{args:?}: {output:?}");
        assert!(!output.stdout.is_empty());
    }
}

#[test]
fn config_errors_exit_78_with_locations() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("bad.toml");
    std::fs::write(
        &file,
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n\n[defaults]\nretension = \"24h\"\n\
         lease = \"30x\"\n\n[server]\nlisten = 7\n",
    )
    .unwrap();

    for args in [
        &["check", "bad.toml"][..],
        &["run", "--config", "bad.toml"],
        &["explain", "--config", "bad.toml", "POST", "/"],
    ] {
        let output = run_cli_in(dir.path(), args);
        assert_eq!(output.code, 78, "{args:?}: {output:?}");
        let text = format!("{}{}", output.stdout, output.stderr);
        // All errors are reported together, with line and column. The misspelled key gets a
        // suggestion.
        for location in ["bad.toml:5:1", "bad.toml:6:9", "bad.toml:9:10"] {
            assert!(text.contains(location), "{args:?}: {location} in {text}");
        }
        assert!(text.contains("retention"), "{text}");
        assert!(text.contains('^'), "{text}");
    }

    let missing = run_cli_in(dir.path(), &["run", "--config", "missing.toml"]);
    assert_eq!(missing.code, 78, "{missing:?}");
    assert!(missing.stderr.contains("missing.toml"));
}

#[test]
fn check_accepts_valid_config_and_warns_about_risky_settings() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("good.toml"),
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
    )
    .unwrap();

    let output = run_cli_in(dir.path(), &["check", "good.toml"]);
    assert_eq!(output.code, 0, "{output:?}");

    std::fs::write(
        dir.path().join("risky.toml"),
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[defaults]\nunknown = \"retry\"\n",
    )
    .unwrap();
    let output = run_cli_in(dir.path(), &["check", "risky.toml"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("risky.toml:4:"), "{output:?}");

    let output = run_cli_in(
        dir.path(),
        &["check", "--format", "json", "good.toml", "risky.toml"],
    );
    assert_eq!(output.code, 0, "{output:?}");
    let diagnostics: Vec<serde_json::Value> = serde_json::from_str(&output.stdout).unwrap();
    let diagnostic = diagnostics
        .iter()
        .find(|diagnostic| diagnostic["line"] == 4)
        .expect("expected a warning on line 4");
    for member in ["file", "line", "column", "severity", "message", "hint"] {
        assert!(diagnostic.get(member).is_some(), "{member} in {diagnostic}");
    }
    assert_eq!(diagnostic["severity"], "warning");

    std::fs::write(dir.path().join("bad.toml"), "[nonsense]\n").unwrap();
    let output = run_cli_in(
        dir.path(),
        &["check", "--format", "json", "bad.toml", "good.toml"],
    );
    assert_eq!(output.code, 78, "{output:?}");
    let diagnostics: Vec<serde_json::Value> = serde_json::from_str(&output.stdout).unwrap();
    assert!(
        diagnostics
            .iter()
            .any(|diagnostic| diagnostic["severity"] == "error")
    );
}

#[test]
#[cfg(not(feature = "otlp"))]
fn otlp_endpoint_in_config_is_an_error_without_the_feature() {
    let dir = tempfile::tempdir().unwrap();

    for (endpoint, code) in [("http://127.0.0.1:4318", 78), ("", 0)] {
        let text = format!(
            "[telemetry]\notlp_endpoint = {endpoint:?}\n[upstream]\n\
             url = \"http://127.0.0.1:9000\"\n"
        );
        std::fs::write(dir.path().join("c.toml"), text).unwrap();
        let output = run_cli_in(dir.path(), &["check", "c.toml"]);
        assert_eq!(output.code, code, "{endpoint}: {output:?}");

        let expected = [
            "c.toml:2:17",
            "without the `otlp` feature",
            "cargo build --release --features otlp",
        ];
        assert!(
            code == 0
                || expected
                    .iter()
                    .all(|expected| output.stderr.contains(expected)),
            "{output:?}"
        );
    }
}

#[test]
#[cfg(not(feature = "otlp"))]
fn otlp_endpoint_in_environment_is_a_warning_without_the_feature() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318")
        .start();
    proxy.wait_log_text("built without the `otlp` feature");
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    proxy
        .send(&Req::pay("k1").header("traceparent", traceparent))
        .assert_executed(201);
    assert_eq!(
        upstream.last_request().headers("traceparent"),
        [traceparent]
    );
    assert!(
        !proxy
            .admin_get("/metrics")
            .text()
            .contains("oncegate_spans")
    );
}

#[test]
fn address_in_use_exits_71() {
    let upstream = Upstream::payments();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    for section in ["server", "admin"] {
        let (code, log) = Proxy::builder(&upstream)
            .set(section, &format!("listen = \"{address}\""))
            .start_expecting_exit();
        assert_eq!(code, 71, "{section}: {log}");
        assert!(log.contains(&address.to_string()), "{log}");
    }
}

#[test]
fn run_without_config_file_protects_keyed_requests() {
    let upstream = Upstream::payments();
    let config = ProxyBuilder::new(&upstream.url());
    let url = upstream.url();
    let args = [
        "run",
        "--upstream",
        &url,
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--require",
        "POST /required",
    ];
    let mut proxy = Proxy::spawn_with(&config, &args);

    let request = Req::pay("k1");
    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);
    proxy
        .send(&Req::post("/required"))
        .assert_problem(400, "key-missing", "not-executed");
    proxy.send(&Req::get("/required")).assert_unmarked(201);
    // The default is the embedded store in the working directory.
    assert!(config.dir().join("oncegate.db").exists());

    proxy.kill_9();
    let proxy = Proxy::spawn_with(&config, &args);
    proxy.send(&request).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn store_flag_overrides_the_default() {
    let upstream = Upstream::payments();
    let config = ProxyBuilder::new(&upstream.url());
    let url = upstream.url();
    let proxy = Proxy::spawn_with(
        &config,
        &[
            "run",
            "--upstream",
            &url,
            "--listen",
            "127.0.0.1:0",
            "--admin",
            "127.0.0.1:0",
            "--store",
            "memory:",
        ],
    );

    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert!(!config.dir().join("oncegate.db").exists());
}

#[test]
fn explain_prints_route_and_record_id_without_sending() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream)
        .route("name = \"create-payment\"\npath = \"/pay\"\nretention = \"7d\"");

    builder.write();
    let file = builder.file();
    let file = file.to_str().unwrap();
    let explain = |key: &str, body: &str| {
        let output = run_cli(&[
            "explain",
            "--config",
            file,
            "POST",
            "/pay",
            "-H",
            "Host: api.test",
            "-H",
            "Authorization: Bearer canary",
            "-H",
            &format!("Idempotency-Key: {key}"),
            "-d",
            body,
        ]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(
            output.stdout.contains("create-payment"),
            "{}",
            output.stdout
        );
        output.stdout
    };

    assert_eq!(explain("k1", "{}"), explain("\"k1\"", "{}"));
    assert_ne!(explain("k1", "{}"), explain("k2", "{}"));
    assert_ne!(explain("k1", "{}"), explain("k1", "{ }"));
    assert_eq!(upstream.connections(), 0);
}

#[test]
fn healthcheck_exit_codes() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).set(
        "store",
        &format!("url = \"redis://127.0.0.1:{}/0\"", refused_port()),
    );
    let proxy = builder.skip_ready_wait().start();
    let admin = proxy.admin_address();

    assert_eq!(run_cli(&["healthcheck", "--admin", &admin]).code, 0);
    assert_eq!(
        run_cli(&["healthcheck", "--admin", &admin, "--ready"]).code,
        1
    );

    let closed_port = format!("127.0.0.1:{}", refused_port());
    assert_eq!(run_cli(&["healthcheck", "--admin", &closed_port]).code, 69);

    let ready = Proxy::builder(&upstream).start();
    let admin = ready.admin_address();
    assert_eq!(
        run_cli(&["healthcheck", "--admin", &admin, "--ready"]).code,
        0
    );

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("c.toml"),
        format!("[upstream]\nurl = \"http://127.0.0.1:1\"\n[admin]\nlisten = \"{admin}\"\n"),
    )
    .unwrap();
    assert_eq!(
        run_cli_in(
            dir.path(),
            &["healthcheck", "--config", "c.toml", "--ready"]
        )
        .code,
        0
    );
}

#[test]
fn demo_executes_the_payment_once() {
    let started = Instant::now();
    let output = run_cli(&["demo"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("charged once"), "{}", output.stdout);

    // Without a credential, the suggested requests would get 400.
    let suggested = output.stdout.lines().filter(|line| line.contains("curl "));
    let with_credential = suggested.map(|line| line.contains("-H 'Authorization: "));
    assert!(with_credential.eq([true; 3]), "{}", output.stdout);
    assert!(started.elapsed().as_secs() < 30, "{:?}", started.elapsed());
}

#[test]
fn schema_completions_and_man_pages_are_printed() {
    let schema = run_cli(&["schema"]);
    assert_eq!(schema.code, 0);
    let schema: serde_json::Value = serde_json::from_str(&schema.stdout).unwrap();
    for section in [
        "server", "upstream", "store", "defaults", "route", "admin", "limits", "log",
    ] {
        assert!(schema["properties"].get(section).is_some(), "{section}");
    }

    for shell in ["bash", "zsh", "fish"] {
        let output = run_cli(&["completions", shell]);
        assert_eq!(output.code, 0);
        assert!(output.stdout.contains("oncegate"));
    }

    let man = run_cli(&["man"]);
    assert_eq!(man.code, 0);
    assert!(man.stdout.contains(".TH"));
}

#[test]
fn config_path_is_read_from_environment() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).set("server", "listen = \"nonsense\"");
    builder.write();

    let output = run_command(
        Command::new(binary())
            .arg("run")
            .env("ONCEGATE_CONFIG", builder.file()),
    );
    assert_eq!(output.code, 78);
    assert!(output.stderr.contains("oncegate.toml:2:"), "{output:?}");
}

/// Runs `oncegate` with the given stdout and returns its exit code and stderr.
fn run_with_stdout(stdout: impl Into<Stdio>, args: &[&str]) -> (i32, String) {
    let output = run_command(Command::new(binary()).args(args).stdout(stdout));
    (output.code, output.stderr)
}

#[test]
fn stdout_write_errors_fail_except_broken_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("c.toml");
    std::fs::write(&config, "[upstream]\nurl = \"http://127.0.0.1:9000\"\n").unwrap();
    let config = config.to_str().unwrap();

    for args in [
        &["schema"][..],
        &["man"],
        &["completions", "bash"],
        &["check", config],
        &["check", "--format", "json", config],
        &["explain", "--config", config, "POST", "/"],
        &["--help"],
        &["--version"],
    ] {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let (code, stderr) = run_with_stdout(full, args);
        assert_eq!(code, 1, "{args:?}: {stderr}");
        assert!(
            stderr.contains("cannot write to standard output: No space left"),
            "{args:?}: {stderr}"
        );

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let (code, stderr) = run_with_stdout(writer, args);
        assert_eq!(code, 0, "{args:?}: {stderr}");
        assert!(!stderr.contains("error"), "{args:?}: {stderr}");
    }
}

#[test]
fn admin_address_needs_a_port() {
    for command in ["healthcheck", "drain"] {
        let output = run_cli(&[command, "--admin", "localhost"]);
        assert!(
            output.code == 2 && output.stderr.contains("expected HOST:PORT"),
            "{output:?}"
        );
    }
}
