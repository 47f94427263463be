//! SIGHUP and `oncegate reload` reload the configuration atomically, without affecting in-flight
//! requests.

use std::time::Duration;

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, CliOutput, Proxy, ProxyBuilder},
    report::{failing_kinds, fetch},
    sync::Latch,
    upstream::{Script, Upstream},
};

/// Overwrites the config file and sends SIGHUP.
fn reload(proxy: &Proxy, config: &str) {
    std::fs::write(proxy.config.file(), config).unwrap();
    proxy.sighup();
}

fn reload_with(proxy: &Proxy, builder: &ProxyBuilder) {
    reload(proxy, &builder.toml());
}

/// Sends a request twice and returns the second `Idempotency-Status`.
fn retry_status(proxy: &Proxy, key: &str) -> String {
    let request = Req::pay(key);
    proxy.send(&request);
    proxy.send(&request).idempotency_status().to_owned()
}

#[test]
fn a_reload_changes_routes_and_defaults() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    assert_eq!(retry_status(&proxy, "before"), "replayed");
    let changed = proxy
        .config
        .clone()
        .defaults("mismatch_status = 409")
        .route("name = \"required\"\npath = \"/required\"\nkey = { required = true }");
    reload_with(&proxy, &changed);
    proxy.wait_until("the new route is active", || {
        proxy.send(&Req::post("/required").auth("a")).status == 400
    });
    proxy
        .send(&Req::pay("before").body("{}"))
        .assert_problem(409, "key-reused", "mismatch");

    // Records survive the reload.
    proxy.send(&Req::pay("before")).assert_replayed(201);
}

#[test]
fn reload_changes_connection_limit() {
    const SILENCE: Duration = Duration::from_millis(150);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "max_connections = 1")
        .start();

    let set_limit = |max: u32| {
        let limit = format!("max_connections = {max}");
        reload(
            &proxy,
            &proxy.config.toml().replace("max_connections = 1", &limit),
        );
        let line = format!("oncegate_connections_limit {max}");
        proxy.wait_until("the new limit is active", || {
            proxy.admin_get("/metrics").text().contains(&line)
        });
    };

    let mut first = proxy.connect();
    first.expect_usable(&Req::get("/1"));

    let mut second = Req::get("/2").begin(proxy.address());
    assert!(second.is_silent_for(SILENCE));

    set_limit(2);
    assert_eq!(second.response().status, 201);

    set_limit(1);
    let mut third = Req::get("/3").begin(proxy.address());
    drop(first);
    assert!(
        third.is_silent_for(SILENCE),
        "the remaining connection should still fill the limit"
    );

    drop(second);
    assert_eq!(third.response().status, 201);
}

#[test]
fn invalid_config_is_logged_and_ignored() {
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream).start();
    let good = proxy.config.toml();

    let broken = [
        "this is not toml".to_owned(),
        good.replace("[upstream]", "[upstream]\nunknown_key = 1"),
        format!(
            "{good}\n[[route]]\nname = \"x\"\npath = \"/required\"\nretention = \"1x\"\n\
             key = {{ required = true }}\n"
        ),
        String::new(),
    ];
    for (index, config) in broken.iter().enumerate() {
        let errors = || {
            proxy
                .log_lines()
                .iter()
                .filter(|line| line.to_lowercase().contains("\"level\":\"error\""))
                .count()
        };
        let before = errors();
        reload(&proxy, config);
        proxy.wait_until("the error is reported", || errors() > before);
        assert_eq!(retry_status(&proxy, &format!("k{index}")), "replayed");

        assert_eq!(
            proxy.send(&Req::post("/required").auth("a")).status,
            201,
            "an invalid config must not be partly applied"
        );
    }

    std::fs::remove_file(proxy.config.file()).unwrap();
    proxy.sighup();
    assert_eq!(retry_status(&proxy, "gone"), "replayed");
    assert!(proxy.is_running());

    // A later valid config is applied.
    let changed = proxy.config.clone().defaults("mode = \"off\"");
    reload_with(&proxy, &changed);
    proxy.wait_until("protection is off", || {
        retry_status(&proxy, &format!("off{}", upstream.executions_total())).is_empty()
    });
}

#[test]
fn listener_and_store_changes_require_restart() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let address = proxy.address().clone();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    let changed = proxy
        .config
        .clone()
        .set("server", "listen = \"127.0.0.1:1\"")
        .set("store", "namespace = \"other\"")
        .defaults("mismatch_status = 409");
    reload_with(&proxy, &changed);
    proxy.wait_log_text("restart");
    assert_eq!(proxy.address(), &address);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn in_flight_request_keeps_its_upstream() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let old = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.method == "GET" {
            return exchange.respond(404, &[], b"the old one");
        }
        exchange.execute();
        script_latch.wait();
        exchange.respond(201, &[], b"from the old one");
    }));
    let new = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(200, &[], b"from the new one");
    }));
    let proxy = Proxy::builder(&old).start();

    let mut running = Req::pay("k1").begin(proxy.address());
    old.wait_executions(1);
    let changed = proxy
        .config
        .clone()
        .set("upstream", &format!("url = {:?}", new.url()));
    reload_with(&proxy, &changed);
    proxy.wait_until("the new upstream is used", || {
        proxy.send(&Req::get("/")).status == 200
    });
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    assert_eq!(
        running.response().assert_executed(201).text(),
        "from the old one"
    );

    assert_eq!(proxy.send(&Req::pay("k1")).text(), "from the old one");
    assert_eq!(proxy.send(&Req::pay("k2")).text(), "from the new one");
}

#[test]
fn keep_alive_connections_use_new_config() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.connect();
    client
        .expect_usable(&Req::post("/required").auth("a"))
        .assert_unmarked(201);

    let changed = proxy
        .config
        .clone()
        .route("name = \"required\"\npath = \"/required\"\nkey = { required = true }");
    reload_with(&proxy, &changed);
    proxy.wait_until("the new route is active", || {
        proxy.send(&Req::post("/required").auth("a")).status == 400
    });
    client
        .expect_usable(&Req::post("/required").auth("a"))
        .assert_problem(400, "key-missing", "not-executed");
}

#[test]
fn a_reload_under_traffic_loses_nothing() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let address = proxy.address().clone();

    let sending = crate::support::client::in_background(move || {
        crate::support::client::parallel(4, |worker| {
            (0..100).all(|index| {
                Req::pay(&format!("w{worker}-{index}"))
                    .send(&address)
                    .status
                    == 201
            })
        })
    });

    for round in 0..10 {
        reload_with(
            &proxy,
            &proxy
                .config
                .clone()
                .defaults(&format!("max_request_body = \"{}KiB\"", 100 + round)),
        );
        upstream.wait_executions(upstream.executions_total().min(399) + 1);
    }
    assert_eq!(sending.join().unwrap(), [true; 4]);
    assert_eq!(upstream.executions_total(), 400);
}

#[test]
fn lease_is_validated_against_active_store_timeout() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("store", "timeout = \"2s\"")
        .start();
    let good = proxy.config.toml();

    // This file is valid by itself, but `store.timeout` only changes on restart.
    let shorter = proxy
        .config
        .clone()
        .defaults("lease = \"1s\"")
        .defaults("mismatch_status = 409")
        .toml();
    reload(
        &proxy,
        &shorter.replace("timeout = \"2s\"", "timeout = \"250ms\""),
    );
    proxy.wait_log_text("at least four times `store.timeout`, which stays 2s until a restart");
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy
        .send(&Req::pay("k1").body("other"))
        .assert_problem(422, "key-reused", "mismatch");
    reload(&proxy, &good);
    proxy.wait_event("reloaded");
}

#[test]
fn reload_command_prints_what_changed() {
    let upstream = Upstream::payments();
    let base = Proxy::builder(&upstream);
    let pay = "name = 'pay'\npath = '/pay'\nmethods = ['POST']";
    let proxy = base
        .clone()
        .route(&format!("{pay}\nmode = 'shadow'"))
        .route("name = 'a'\npath = '/a'")
        .start();
    assert_eq!(retry_status(&proxy, "before"), "");
    let changed = base
        .set("store", "namespace = 'other'")
        .set("server", "idle_timeout = '9s'")
        .route("name = 'b'\npath = '/b'\nmode = 'off'")
        .route(&format!("{pay}\nkey.required = true"));
    let output = proxy.reload_command(&changed.toml(), &[]);
    assert_eq!(output.code, 0, "{output:?}");
    let expected = [
        &format!("reloaded {}", proxy.config.file().display()),
        "  route b: added in off mode",
        "  route pay: shadow -> enforce",
        "  route a: removed",
        "  server.idle_timeout changed",
        "  route pay: key.required changed",
        "  [store] is NOT applied until a restart",
    ];
    assert_eq!(output.stdout.lines().collect::<Vec<_>>(), expected);
    assert_eq!(retry_status(&proxy, "after"), "replayed");
    assert_eq!(
        (upstream.executions("before"), upstream.executions("after")),
        (2, 1)
    );

    let overview = Req::get("/overview")
        .auth(ADMIN_TOKEN)
        .send(proxy.admin())
        .json();
    assert_eq!(overview["configuration"]["routes"][1]["mode"], "enforce");
    assert_eq!(overview["configuration"]["store"]["namespace"], "oncegate");
}

#[test]
fn changed_template_is_one_line() {
    let upstream = Upstream::payments();
    let with = |text: &str| {
        Proxy::builder(&upstream)
            .defaults(&format!("error_json = {{ a = '{text}', b = '{text}' }}"))
            .route(&format!(
                "name = 'pay'\npath = '/pay'\nunknown = 'probe'\nprobe.path = '/p/{{key}}'\n\
                 probe.match = {{ '/key' = '{{key}}', '/a' = '{text}', '/b' = '{text}' }}\n\
                 probe.response = {{ a = '{text}', b = {{ {text} = 1 }} }}"
            ))
    };
    let proxy = with("old").start();

    let output = proxy.reload_command(&with("new").toml(), &[]);
    let expected = [
        "  defaults.error_json changed",
        "  route pay: probe.match changed",
        "  route pay: probe.response changed",
    ];
    let changes = Vec::from_iter(output.stdout.lines().skip(1));
    assert_eq!(changes, expected, "{output:?}");
}

#[test]
fn overridden_setting_is_reported_again_only_after_an_edit() {
    const WARNING: &str = "`server.listen` is overridden by --listen";

    let upstream = Upstream::payments();
    let base = Proxy::builder(&upstream).flag("--listen=127.0.0.1:0");
    let proxy = base.start();
    let reload = |config: &ProxyBuilder| proxy.reload_command(&config.toml(), &[]).stderr;

    // The value moves to another line. Other warnings are repeated.
    let risky = base.defaults("store_down = 'bypass'");
    for _ in 0..2 {
        let stderr = proxy
            .reload_command(&format!("\n{}", risky.toml()), &[])
            .stderr;
        assert!(
            stderr.contains("bypass") && !stderr.contains(WARNING),
            "{stderr}"
        );
    }
    let stderr = reload(&risky.clone().defaults("retension = '1h'"));
    assert!(
        stderr.contains("retension") && !stderr.contains(WARNING),
        "{stderr}"
    );
    proxy.wait_log_text("not reloaded");
    assert_eq!(proxy.log_count(WARNING), 1);

    let edited = risky.set("server", "listen = '127.0.0.1:1'");
    assert!(reload(&edited).contains(WARNING));
    assert!(!reload(&edited).contains(WARNING));
}

#[test]
fn reload_command_prints_the_errors_of_the_instance() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "shutdown_delay = '10m'")
        .start();

    for (line, expected) in [
        ("retension = '1h'", "did you mean `retention`?"),
        ("scope = []", "changes record IDs"),
    ] {
        let output = proxy.reload_command(&proxy.config.clone().defaults(line).toml(), &[]);
        assert!(
            output.code == 78 && output.stderr.contains(expected) && output.stdout.is_empty(),
            "{output:?}"
        );
    }

    assert!(
        proxy
            .reload_command(&proxy.config.toml(), &[])
            .stdout
            .contains("is unchanged; secrets and certificates were read again\n  hint:")
    );

    proxy.sigterm();
    proxy.wait_not_ready();
    let output = proxy.reload_command(&proxy.config.toml(), &[]);
    assert!(
        output.code == 1 && output.stderr.contains("shutting down"),
        "{output:?}"
    );
}

#[test]
fn refused_reload_fails_the_check_until_one_succeeds() {
    let proxy = Proxy::builder(&Upstream::payments()).start();
    let expect_refusal = |message: &str| {
        assert!(
            message.contains("correct or restore it, and reload"),
            "{message}"
        );
        assert_eq!(failing_kinds(&fetch(&proxy)), ["reload-failed"]);

        proxy.reload(&proxy.config).unwrap();
        proxy.expect_no_problem();
    };

    for line in ["retension = '1h'", "scope = []"] {
        let refused = proxy.config.clone().defaults(line);
        expect_refusal(&proxy.reload(&refused).unwrap_err());
        expect_refusal(&proxy.reload_command(&refused.toml(), &[]).stderr);

        refused.write();
        let response = Req::post("/reload").auth(ADMIN_TOKEN).send(proxy.admin());
        expect_refusal(&response.text());
    }
}

#[test]
fn reload_of_an_unchanged_file_says_so_and_rereads_secrets() {
    let config = Proxy::builder(&Upstream::payments()).set("admin", "token = '${file:token}'");
    std::fs::write(config.dir().join("token"), ADMIN_TOKEN).unwrap();
    let proxy = config.start();
    std::fs::write(config.dir().join("token"), "rotated").unwrap();

    let CliOutput { code, stdout, .. } = proxy.reload_command(&config.toml(), &[]);
    assert!(
        code == 0 && stdout.contains("oncegate.toml is unchanged") && !stdout.contains("rotated"),
        "{stdout}"
    );
    assert!(stdout.ends_with("  admin.token changed\n"), "{stdout}");
    assert!(!stdout.contains("hint:"), "{stdout}");

    proxy.wait_log_text("the file is unchanged");
    assert_eq!(
        Req::get("/records")
            .auth("rotated")
            .send(proxy.admin())
            .status,
        200
    );
}

#[test]
fn reload_with_an_empty_secret_file_is_refused() {
    for setting in ["token = '${file:token}'", "token_file = 'token'"] {
        let config = Proxy::builder(&Upstream::payments())
            .set("admin", "token = ''")
            .set("admin", setting);
        std::fs::write(config.dir().join("token"), ADMIN_TOKEN).unwrap();
        let proxy = config.start();

        std::fs::write(config.dir().join("token"), "\n").unwrap();
        proxy.reload(&config).unwrap_err();

        proxy.wait_log_text("token is empty or blank");
        let records = Req::get("/records").auth(ADMIN_TOKEN).send(proxy.admin());
        assert_eq!(records.status, 200, "{setting}");
    }
}
