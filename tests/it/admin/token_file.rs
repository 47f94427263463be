//! A first run generates an admin token that the CLI finds.

use std::{fs, os::unix::fs::PermissionsExt};

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy, run_cli, run_cli_in},
    upstream::Upstream,
};

fn admin_status(proxy: &Proxy, token: &str) -> u16 {
    Req::get("/records").auth(token).send(proxy.admin()).status
}

/// Returns the output of `oncegate token` after checking that the API and the CLI work with it.
fn generated_token(proxy: &Proxy) -> String {
    let dir = proxy.config.dir();
    let token = run_cli_in(dir, &["token"]).stdout.trim().to_owned();
    assert_eq!((token.len(), admin_status(proxy, &token)), (64, 200));
    let listed = run_cli_in(dir, &["keys", "list", "--admin", &proxy.admin_address()]);
    assert_eq!(listed.code, 0, "{listed:?}");
    assert_eq!(
        fs::metadata(dir.join("oncegate.token"))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    proxy.wait_log_text("/ui/");
    assert_eq!(proxy.log_count(&token), 0);
    token
}

#[test]
fn run_without_a_config_file_generates_a_token_and_keeps_it() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let args = [
        "run",
        "--upstream",
        &upstream.url(),
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
    ];
    assert_eq!(run_cli_in(builder.dir(), &["token"]).code, 69);
    let first = generated_token(&Proxy::spawn_with(&builder, &args));
    assert_eq!(generated_token(&Proxy::spawn_with(&builder, &args)), first);
}

#[test]
fn starter_config_generates_a_token_that_can_be_rotated() {
    let builder = Proxy::builder(&Upstream::payments());
    fs::write(builder.file(), run_cli(&["init"]).stdout).unwrap();
    let proxy = Proxy::spawn_with(
        &builder,
        &["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"],
    );
    let first = generated_token(&proxy);

    fs::remove_file(builder.dir().join("oncegate.token")).unwrap();
    proxy.sighup();
    proxy.wait_log_text("reloaded");
    assert_ne!(generated_token(&proxy), first);
    assert_eq!(admin_status(&proxy, &first), 401);
}

#[test]
fn store_and_token_are_next_to_the_file_that_run_is_given() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let dir = builder.dir().join("config");
    fs::create_dir(&dir).unwrap();
    fs::write(
        dir.join("a.toml"),
        format!("upstream.url = {:?}", upstream.url()),
    )
    .unwrap();
    let args = [
        "run",
        "config/a.toml",
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
    ];
    assert_eq!(
        run_cli_in(
            builder.dir(),
            &[&args[..], &["--config", "b.toml"]].concat()
        )
        .code,
        2
    );
    let proxy = Proxy::spawn_with(&builder, &args);
    assert_eq!(
        admin_status(
            &proxy,
            run_cli_in(&dir, &["token", "--config", "a.toml"])
                .stdout
                .trim()
        ),
        200
    );
    assert!(dir.join("oncegate.db").exists() && dir.join("oncegate.token").exists());
    assert_eq!(builder.dir().read_dir().unwrap().count(), 1);
}

#[test]
fn configured_token_takes_precedence() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("admin", "token_file = \"unused\"")
        .start();
    assert_eq!(admin_status(&proxy, ADMIN_TOKEN), 200);
    assert_eq!(
        run_cli_in(proxy.config.dir(), &["token"]).stdout.trim(),
        ADMIN_TOKEN
    );
    assert!(!proxy.config.dir().join("unused").exists());
}

#[test]
fn unusable_token_file_disables_only_the_admin_api() {
    for file in ["missing/token", "empty"] {
        let upstream = Upstream::payments();
        let builder = Proxy::builder(&upstream)
            .set("admin", "token = \"\"")
            .set("admin", &format!("token_file = {file:?}"));
        fs::write(builder.dir().join("empty"), "\n").unwrap();
        let proxy = builder.start();
        proxy.wait_log_text("cannot use admin.token_file");
        assert_eq!(admin_status(&proxy, ""), 403);
        assert!(
            run_cli_in(builder.dir(), &["doctor"])
                .stdout
                .contains("fix admin.token_file"),
            "{file}"
        );
        proxy.send(&Req::pay("k")).expect(201, "", "executed");
    }
}
