//! How commands find the configuration file, and combine it with variables and flags.

use std::fs;

use crate::support::{
    client::Req,
    proxy::{Proxy, run_cli, run_cli_in, run_cli_with_env},
    upstream::{Script, Upstream},
};

#[test]
fn run_check_doctor_and_keys_use_the_file_in_the_working_directory() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream);
    let file = config.dir().join("oncegate.toml");
    fs::write(&file, config.toml()).unwrap();
    for command in ["check", "doctor"] {
        let output = run_cli_in(config.dir(), &[command]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.contains("oncegate.toml"), "{output:?}");
    }

    let proxy = Proxy::spawn_with(&config, &["run"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);

    // `keys` reads the admin address from the file, so replace port 0 with the bound port.
    let config = config.set("admin", &format!("listen = \"{}\"", proxy.admin().tcp()));
    fs::write(&file, config.toml()).unwrap();
    let keys = run_cli_in(config.dir(), &["keys", "list", "--state", "completed"]);
    assert_eq!(
        (keys.code, keys.stdout.matches("completed").count()),
        (0, 1),
        "{keys:?}"
    );
}

#[test]
fn named_file_overrides_the_file_in_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("oncegate.toml"), "not TOML").unwrap();
    fs::write(
        dir.path().join("other.toml"),
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
    )
    .unwrap();
    assert_eq!(run_cli_in(dir.path(), &["check"]).code, 78);
    assert_eq!(run_cli_in(dir.path(), &["check", "other.toml"]).code, 0);
}

#[test]
fn check_accepts_the_config_option() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("oncegate.toml"), "not TOML").unwrap();
    fs::write(
        dir.path().join("other.toml"),
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n",
    )
    .unwrap();

    for option in ["--config", "-c"] {
        let output = run_cli_in(dir.path(), &["check", option, "other.toml"]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.starts_with("other.toml: valid"), "{output:?}");
    }

    let both = run_cli_in(
        dir.path(),
        &["check", "--config", "other.toml", "oncegate.toml"],
    );
    assert_eq!(both.code, 78, "{both:?}");
    assert!(
        both.stdout.contains("other.toml: valid")
            && both.stdout.contains("oncegate.toml: not valid"),
        "{both:?}"
    );
}

#[test]
fn check_without_any_file_suggests_init() {
    let output = run_cli(&["check"]);
    assert_eq!(output.code, 78);
    assert!(output.stderr.contains("oncegate init"), "{output:?}");
}

const ROUTES: &str = "[[route]]\nname = 'pay'\npath = '/pay'\nkey.required = true\n";
const FREE_PORTS: [&str; 5] = ["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];

#[test]
fn variables_and_flags_combine_with_a_file_of_routes() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream)
        .env("ONCEGATE_UPSTREAM", &upstream.url())
        .env("ONCEGATE_STORE", "memory:")
        .env("ONCEGATE_HASH_KEY", "");
    fs::write(config.file(), ROUTES).unwrap();
    let url = upstream.url();
    let args = [
        &FREE_PORTS[..],
        &["--upstream", &url, "--require", "POST /other"],
    ]
    .concat();

    let refused = run_cli_in(config.dir(), &args);
    assert!(
        refused.code == 78 && refused.stderr.contains("a file that has routes"),
        "{refused:?}"
    );

    let proxy = Proxy::spawn_with(&config, &FREE_PORTS);
    proxy
        .send(&Req::post("/pay").auth("a"))
        .assert_problem(400, "key-missing", "not-executed");
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
    assert!(!config.dir().join("oncegate.db").exists());
}

#[test]
fn quick_start_refuses_users_that_it_cannot_tell_apart_and_gives_the_remedy() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let user = exchange.request.header("x-uid").unwrap().to_owned();
        exchange.respond(201, &[], user.as_bytes());
    }));
    let url = upstream.url();
    let config = Proxy::builder(&upstream).env("ONCEGATE_STORE", "memory:");
    let args = [&FREE_PORTS[..], &["--upstream", &url]].concat();
    let order = |user| Req::post("/orders").key("order-1").header("X-Uid", user);

    let proxy = Proxy::spawn_with(&config, &args);
    for user in ["alice", "bob"] {
        let response = proxy.send(&order(user));
        response.assert_problem(400, "caller-unknown", "not-executed");
        assert!(response.text().contains("listed in oncegate's `scope`"));
    }
    assert_eq!(upstream.executions_total(), 0);
    drop(proxy);

    fs::write(config.file(), "defaults.scope = ['header:X-Uid']").unwrap();
    let proxy = Proxy::spawn_with(&config, &args);
    for user in ["alice", "bob"] {
        assert_eq!(proxy.send(&order(user)).assert_executed(201).text(), user);
        assert_eq!(proxy.send(&order(user)).assert_replayed(201).text(), user);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn upstream_flag_keeps_the_store_and_scope_of_the_file_in_the_working_directory() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream)
        .store("file:records.db")
        .defaults("scope = ['header:X-Merchant']");
    let pay = |merchant| Req::pay("k1").header("X-Merchant", merchant);
    config.start().send(&pay("a")).assert_executed(201);
    let proxy = Proxy::spawn_with(&config, &["run", "--upstream", &upstream.url()]);
    proxy.send(&pay("a")).assert_replayed(201);
    proxy.send(&pay("b")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn run_check_and_doctor_report_overridden_values_and_unknown_variables() {
    let upstream = Upstream::payments();
    let variables = [
        ("ONCEGATE_STORE", "memory:"),
        ("ONCEGATE_ADMIN_TOKEN", "new-S3"),
        ("ONCEGATE_LISTN", "S3"),
    ];
    let config = Proxy::builder(&upstream).store("redis://:old-S3@127.0.0.1:1");
    let proxy = variables
        .iter()
        .fold(config, |config, (name, value)| config.env(name, value))
        .start();
    proxy.wait_event("ready");

    let outputs = ["check", "doctor"]
        .map(|command| run_cli_with_env(proxy.config.dir(), &[command], &variables));
    for text in outputs
        .map(|output| output.stdout + &output.stderr)
        .into_iter()
        .chain([proxy.log_text()])
    {
        for expected in [
            "`store.url` is overridden by ONCEGATE_STORE",
            "`admin.token` is overridden by ONCEGATE_ADMIN_TOKEN",
            "unknown variable ONCEGATE_LISTN",
        ] {
            assert!(text.contains(expected) && !text.contains("-S3"), "{text}");
        }
    }
}

#[test]
fn run_needs_an_explicit_store_in_kubernetes() {
    let upstream = Upstream::payments();
    let (url, config) = (upstream.url(), Proxy::builder(&upstream));
    fs::write(config.file(), ROUTES).unwrap();
    let pod = [
        ("KUBERNETES_SERVICE_HOST", "10.0.0.1"),
        ("ONCEGATE_UPSTREAM", &url),
        ("ONCEGATE_STORE", ""),
    ];

    for (flags, variable) in [
        (&[][..], ("ONCEGATE_STORES", "redis://a")),
        (&[], ("ONCEGATE_DEFAULTS", "container")),
        (&["--upstream", &url], ("ONCEGATE_DEFAULTS", "")),
    ] {
        let args = [&FREE_PORTS[..], flags].concat();
        let output = run_cli_with_env(config.dir(), &args, &[&pod[..], &[variable]].concat());
        assert!(
            output.code == 78 && output.stderr.contains("`store.url` must be set"),
            "{output:?}"
        );
    }

    assert_eq!(run_cli_with_env(config.dir(), &["check"], &pod).code, 0);
    let config = pod
        .iter()
        .fold(config, |config, (name, value)| config.env(name, value));
    Proxy::spawn_with(
        &config.env("ONCEGATE_STORE", "file:oncegate.db"),
        &FREE_PORTS,
    )
    .wait_ready();
}

#[test]
fn run_needs_an_explicit_store_in_the_image() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream)
        .env("ONCEGATE_DEFAULTS", "container")
        .env("ONCEGATE_ADMIN_TOKEN", "t");

    for (variable, advice) in [
        (
            ("ONCEGATE_STORE", ""),
            "-v oncegate:/var/lib/oncegate -e ONCEGATE_STORE=file:/var/lib/oncegate/oncegate.db",
        ),
        (
            ("ONCEGATE_STORE_URL", "redis://a"),
            "did you mean ONCEGATE_STORE?",
        ),
    ] {
        let output = run_cli_with_env(
            config.dir(),
            &FREE_PORTS,
            &[("ONCEGATE_DEFAULTS", "container"), variable],
        );
        assert!(
            output.code == 78 && output.stderr.contains(advice),
            "{output:?}"
        );
    }

    Proxy::spawn_with(
        &config.env("ONCEGATE_STORE", "file:oncegate.db"),
        &FREE_PORTS,
    )
    .wait_ready();
}

#[test]
fn empty_store_variable_is_an_error_unless_a_flag_or_the_file_names_a_store() {
    let upstream = Upstream::payments();
    let url = upstream.url();
    let config = Proxy::builder(&upstream).env("ONCEGATE_STORE", "");
    let args = [&FREE_PORTS[..], &["--upstream", &url]].concat();

    let output = run_cli_with_env(config.dir(), &args, &[("ONCEGATE_STORE", "")]);
    assert_eq!(output.code, 78);
    assert!(
        output.stderr.contains("ONCEGATE_STORE is empty"),
        "{output:?}"
    );
    assert!(!config.dir().join("oncegate.db").exists());

    Proxy::spawn_with(&config, &[&args[..], &["--store", "memory:"]].concat()).wait_ready();
    config.start();
}

#[test]
fn hints_for_the_values_of_a_hosting_platform_work_in_the_image() {
    let dir = tempfile::tempdir().unwrap();

    for (name, value, hint) in [
        ("ONCEGATE_LISTEN", ":8080", "0.0.0.0:8080"),
        ("ONCEGATE_LISTEN", "8080", "0.0.0.0:8080"),
        ("ONCEGATE_STORE", "redis://a?family=0", "remove the options"),
    ] {
        let variables = [("ONCEGATE_DEFAULTS", "container"), (name, value)];
        let output = run_cli_with_env(dir.path(), &["run"], &variables);

        assert!(
            output.code == 78 && output.stderr.contains(hint),
            "{output:?}"
        );
        assert!(!output.stderr.contains("127.0.0.1"), "{output:?}");
    }
}

#[test]
fn reload_needs_an_explicit_store_in_kubernetes() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).env("KUBERNETES_SERVICE_HOST", "10.0.0.1");
    let proxy = builder.start();
    fs::write(
        builder.file(),
        builder.toml().replace("url = \"memory:\"", ""),
    )
    .unwrap();
    proxy.sighup();
    proxy.wait_log_text("not reloaded: `store.url` must be set");
}

#[test]
fn admin_commands_need_only_the_admin_section() {
    let proxy = Proxy::builder(&Upstream::payments()).start();
    let config = proxy
        .config
        .clone()
        .set("admin", &format!("listen = \"{}\"", proxy.admin_address()));

    for text in [
        config
            .clone()
            .store("${UNSET}")
            .defaults("retension = 1")
            .toml(),
        config.clone().set("admin", "lisen = 1").toml(),
        config.toml() + "[[route]\nname = ",
    ] {
        fs::write(config.file(), &text).unwrap();
        for command in [
            &["keys", "list"][..],
            &["report"],
            &["token"],
            &["healthcheck"],
        ] {
            let output = run_cli_in(
                config.dir(),
                &[command, &["--config", "oncegate.toml"]].concat(),
            );
            assert_eq!(output.code, 0, "{command:?} {text}: {output:?}");
        }
    }
}
