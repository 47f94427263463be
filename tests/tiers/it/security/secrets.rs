//! Command output must not reveal secrets, and requests must not be able to forge log lines.

use std::fs;

use base64::{Engine as _, prelude::BASE64_STANDARD};

use crate::support::{
    client::Req,
    encryption::CANARY_KEY,
    http1::{DEADLINE, find},
    proxy::{Proxy, run_cli, run_cli_in, run_cli_with_env},
    tls::TestCa,
    upstream::Upstream,
};

/// Runs `command` on a file with `settings`, where `${K}` is `value`. Asserts that it fails, and
/// prints no part of `secret` as text or as a list of bytes.
#[track_caller]
fn expect_hidden(ca: &TestCa, command: &str, settings: &str, value: &str, secret: &str) {
    let file = format!("upstream.url = 'https://127.0.0.1:9'\n{settings}\n");
    fs::write(ca.path("oncegate.toml"), file).unwrap();

    let output = run_cli_with_env(&ca.path(""), &[command], &[("K", value)]);

    let text = output.stdout + &output.stderr;
    assert!(output.code != 0 && !text.contains("invalid TOML"), "{text}");
    for part in secret.as_bytes().as_chunks::<12>().0 {
        let list = format!("{part:?}");
        for form in [part, list.trim_matches(['[', ']']).as_bytes()] {
            assert_eq!(find(text.as_bytes(), form), None, "{settings}: {text}");
        }
    }
}

#[test]
fn errors_never_print_a_malformed_private_key() {
    let ca = TestCa::new();
    ca.issue("a", "localhost");
    let pem = fs::read_to_string(ca.path("a.key")).unwrap();
    let body: String = pem.lines().filter(|line| !line.contains('-')).collect();
    let encoded = BASE64_STANDARD.encode(&pem);

    for (value, secret) in [
        (&encoded, &encoded),
        (&body, &body),
        (&pem.replace('\n', " "), &body),
        (&pem.replace('\n', ""), &body),
        (&pem.replace('\n', "\\n"), &body),
    ] {
        fs::write(ca.path("bad.key"), value).unwrap();
        for table in [
            "{ cert = 'a.crt', key = '${K}' }",
            "{ cert = '${K}', key = '${K}' }",
            "{ cert = 'a.crt', key = '${file:bad.key}' }",
            "{ cert = 'a.crt', key = 'bad.key' }",
            &format!("{{ cert = 'a.crt', key = '{value}' }}"),
        ] {
            let tables =
                ["server", "upstream", "store"].map(|name| format!("{name}.tls = {table}"));
            let settings = format!("store.url = 'rediss://127.0.0.1:9'\n{}", tables.join("\n"));
            expect_hidden(&ca, "run", &settings, value, secret);
        }
    }
}

#[test]
fn errors_never_print_other_expanded_secrets() {
    const SECRET: &str = "CanaryCanaryCanaryCanary";
    let ca = TestCa::new();

    for settings in [
        "admin.token = '${K} ${K}'",
        "admin.token = ['${K}']",
        "store.encryption_key = ['${K}']",
        "store.hash_key = '${K}'",
        "store.password = '${K}'",
        "store.sentinel_auth = '${K}'",
        "store.tls = '${K}'",
        "store.url = '${K}'",
        "store.url = 'redis://app:${K}'",
        "store.url = 'redis+unix://app:${K}@/absent.sock'",
        "store.url = 'redis+unix:/absent.sock&pass=${K}'",
        "store.url = 'postgres://app:${K}/${K}@127.0.0.1:9'",
    ] {
        expect_hidden(&ca, "doctor", settings, SECRET, SECRET);
    }
}

#[test]
fn unreadable_file_is_an_error_that_names_the_user_and_the_remedy() {
    // Not even root may read this file.
    const FILE: &str = "/proc/sys/vm/drop_caches";
    let dir = tempfile::tempdir().unwrap();
    let user = rustix::process::geteuid().as_raw();

    let expect_remedy = |config: &str| {
        let output = run_cli_in(dir.path(), &["run", "--config", config]);

        assert_eq!(output.code, 78, "{output:?}");
        for text in [FILE, &format!("user {user}"), &format!("chown {user}")] {
            assert!(output.stderr.contains(text), "{text}: {output:?}");
        }
    };

    expect_remedy(FILE);
    for settings in [
        "store.hash_key = '${file:FILE}'",
        "store.url = 'postgres://app@db/shop?sslmode=verify-full&sslrootcert=FILE'",
        "server.tls = { cert = 'FILE', key = 'FILE' }",
        "jwt.jwks = 'file:FILE'\ndefaults.scope = ['jwt:sub']",
    ] {
        let file = format!("upstream.url = 'http://127.0.0.1:9'\n{settings}\n");
        fs::write(dir.path().join("oncegate.toml"), file.replace("FILE", FILE)).unwrap();
        expect_remedy("oncegate.toml");
    }
}

#[test]
fn empty_or_blank_file_is_an_error_that_names_it() {
    let ca = TestCa::new();
    ca.issue("a", "localhost");

    for settings in [
        "store.encryption_key = '${file:blank.txt}'",
        "store.encryption_key = ['${file:blank.txt}']",
        "store.hash_key = '${file:blank.txt}'",
        "store.url = 'redis://app:${file:blank.txt}@127.0.0.1:9'",
        "store = { url = 'redis://127.0.0.1:9', password = '${file:blank.txt}' }",
        "store.url = 'postgres://app@db/app?sslmode=verify-full&sslrootcert=blank.txt'",
        "admin.token = '${file:blank.txt}'",
        "admin.token_file = 'blank.txt'",
        "defaults.scope = ['jwt:sub']\n\
         jwt = { jwks = 'file:blank.txt', issuer = 'a', audience = ['b'] }",
        "server.tls = { cert = '${file:blank.txt}', key = '${file:blank.txt}' }",
        "server.tls = { cert = 'blank.txt', key = 'a.key' }",
        "server.tls = { cert = 'a.crt', key = 'blank.txt' }",
        "upstream.tls.ca = '${file:blank.txt}'",
        "upstream.tls.ca = 'blank.txt'",
    ] {
        for content in ["", "\n", " \t\r\n\n"] {
            let file = format!("upstream.url = 'https://127.0.0.1:9'\n{settings}\n");
            fs::write(ca.path("oncegate.toml"), file).unwrap();
            fs::write(ca.path("blank.txt"), content).unwrap();

            let check = run_cli_with_env(&ca.path(""), &["check"], &[]);

            let mut errors = check
                .stderr
                .lines()
                .filter(|line| line.starts_with("error"));
            assert!(errors.any(|line| line.contains("blank.txt")), "{check:?}");
            assert_eq!(check.code, 78, "{check:?}");
        }
    }
}

#[test]
fn check_and_explain_never_print_the_encryption_key() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let file = builder.dir().join("the.key");
    fs::write(&file, format!("{CANARY_KEY}\n")).unwrap();
    let run = |arguments: &[&str]| {
        let output = run_cli(arguments);
        (output.stdout + &output.stderr).into_bytes()
    };

    for value in [
        format!("{CANARY_KEY:?}"),
        "\"${file:the.key}\"".to_owned(),
        format!("[{CANARY_KEY:?}, {:?}]", &CANARY_KEY[4..]),
    ] {
        let builder = builder
            .clone()
            .set("store", &format!("encryption_key = {value}"));
        let builder = builder.set("store", &format!("hash_key = {value}"));
        builder.write();
        let config = builder.file().display().to_string();
        for arguments in [
            &["check", &config][..],
            &["check", &config, "--format", "json"],
            &[
                "explain",
                "--config",
                &config,
                "POST",
                "/pay",
                "-H",
                "Idempotency-Key: k",
                "-H",
                "Authorization: a",
            ],
        ] {
            let output = run(arguments);
            assert!(!output.is_empty(), "{arguments:?}");
            assert!(
                find(&output, &CANARY_KEY.as_bytes()[4..40]).is_none(),
                "{}",
                String::from_utf8_lossy(&output)
            );
        }
    }
}

#[test]
fn requests_cannot_forge_log_lines() {
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream)
        .set("log", "level = \"debug\"")
        .start();

    let hostile = [
        Req::post("/pay/%0d%0a{\"level\":\"ERROR\",\"message\":\"forged\"}")
            .auth("a")
            .key("k1"),
        Req::post("/pay\u{1b}[31m").auth("a").key("k2"),
        Req::post("/pay\"},{\"x\":\"").auth("a").key("k3"),
        Req::pay("k4").header("X-Forged", "\t\"\\\u{9b}31m\u{85}"),
        Req::pay("k\u{1b}[2J"),
        Req::pay("k5").host("api.test\u{85}"),
        Req::new("P\u{1b}T", "/pay"),
        Req::pay("k6").auth("\"}{\u{9b}"),
    ];
    for request in &hostile {
        let mut client = proxy.send_raw(request.bytes());
        client.half_close();
        client.read_to_end();
    }
    proxy.send(&Req::pay("last")).assert_executed(201);

    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);

    let log = proxy.log_text();
    for line in log.lines() {
        let event: serde_json::Value =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert!(event.is_object(), "{line}");
        assert!(
            !line.contains("forged") && !line.contains('\u{1b}') && !line.contains('\u{9b}'),
            "{line}"
        );
    }
}
