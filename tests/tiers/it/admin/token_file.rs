//! A first run generates an admin token that the CLI finds.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::Path,
};

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, run_cli_in},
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
    assert_eq!(run_cli_in(builder.dir(), &["init", "."]).code, 0);
    let proxy = Proxy::spawn_with(
        &builder,
        &["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"],
    );
    let first = generated_token(&proxy);

    fs::remove_file(builder.dir().join("oncegate.token")).unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");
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
    for file in ["missing/token", "malformed"] {
        let upstream = Upstream::payments();
        let builder = Proxy::builder(&upstream)
            .set("admin", "token = \"\"")
            .set("admin", &format!("token_file = {file:?}"));
        fs::write(builder.dir().join("malformed"), "two words").unwrap();
        let proxy = builder.start();
        proxy.wait_log_text("cannot use admin.token_file");

        assert_eq!(admin_status(&proxy, ""), 403);
        assert!(
            run_cli_in(builder.dir(), &["doctor"])
                .stdout
                .contains("fix admin.token_file"),
            "{file}"
        );
        proxy.send(&Req::pay("k")).assert_executed(201);
    }
}

/// A token that another user knows.
const PLANTED_TOKEN: &str = "planted-by-another-user";

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Writes [`PLANTED_TOKEN`] to the file `name`, and returns a configuration without `admin.token`.
fn with_planted_token(upstream: &Upstream, name: &str, mode: u32) -> ProxyBuilder {
    let builder = Proxy::builder(upstream).set("admin", "token = ''");
    let file = builder.dir().join(name);
    fs::write(&file, PLANTED_TOKEN).unwrap();
    set_mode(&file, mode);
    set_mode(builder.dir(), 0o755);
    builder
}

/// Asserts that neither the proxy nor the commands use the token file, and that all give `reason`.
#[track_caller]
fn assert_untrusted(builder: &ProxyBuilder, reason: &str) {
    let proxy = builder.start();
    proxy.wait_log_text(reason);
    assert_eq!(admin_status(&proxy, PLANTED_TOKEN), 403);
    proxy.send(&Req::pay("k")).assert_executed(201);

    let doctor = run_cli_in(builder.dir(), &["doctor"]);
    let words: Vec<_> = doctor.stdout.split_whitespace().collect();
    assert!(words.join(" ").contains(reason), "{doctor:?}");

    let admin = proxy.admin_address();
    for command in [&["token"][..], &["keys", "list", "--admin", &admin]] {
        let output = run_cli_in(builder.dir(), command);
        assert_eq!((output.code, output.stdout.as_str()), (69, ""));
        assert!(output.stderr.contains(reason), "{output:?}");
    }
}

#[test]
fn default_file_that_others_can_write_is_not_used() {
    let upstream = Upstream::payments();
    for mode in [0o666, 0o620, 0o602] {
        let builder = with_planted_token(&upstream, "oncegate.token", mode);
        assert_untrusted(&builder, "other users can write to it");
    }

    let spelled_out = with_planted_token(&upstream, "oncegate.token", 0o666)
        .set("admin", "token_file = 'oncegate.token'");
    assert_untrusted(&spelled_out, "other users can write to it");
}

#[test]
fn default_file_that_another_user_can_have_put_there_is_not_used() {
    let upstream = Upstream::payments();
    for target in ["known", "missing"] {
        let builder = with_planted_token(&upstream, "known", 0o600);
        symlink(target, builder.dir().join("oncegate.token")).unwrap();
        assert_untrusted(&builder, "it is a symbolic link");
    }

    let builder = with_planted_token(&upstream, "oncegate.token", 0o644);
    set_mode(builder.dir(), 0o777);
    assert_untrusted(&builder, "can write to its directory");

    // Only root can give a file away. A unit test covers the rule for every user.
    if rustix::process::geteuid().is_root() {
        let builder = with_planted_token(&upstream, "oncegate.token", 0o600);
        chown(builder.dir().join("oncegate.token"), Some(4242), None).unwrap();
        assert_untrusted(&builder, "it belongs to another user (ID 4242)");
    }
}

#[test]
fn token_is_generated_in_a_shared_directory_and_dropped_once_others_can_write_it() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).set("admin", "token = ''");
    set_mode(builder.dir(), 0o1777);
    let proxy = builder.start();
    let token = generated_token(&proxy);

    set_mode(&builder.dir().join("oncegate.token"), 0o666);
    proxy.reload(&builder).unwrap();
    assert_eq!(admin_status(&proxy, &token), 403);
}

#[test]
fn readable_default_file_and_any_file_that_the_operator_names_are_used() {
    let upstream = Upstream::payments();
    let readable = with_planted_token(&upstream, "oncegate.token", 0o644);
    let named = with_planted_token(&upstream, "secret", 0o666).set("admin", "token_file = 'link'");
    symlink("secret", named.dir().join("link")).unwrap();

    for builder in [readable, named] {
        assert_eq!(admin_status(&builder.start(), PLANTED_TOKEN), 200);
    }
}
