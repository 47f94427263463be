//! Command output must not reveal the encryption key, and requests must not be able to forge log
//! lines.

use std::{fs, process::Command};

use crate::support::{
    client::Req,
    encryption::CANARY_KEY,
    http1::{DEADLINE, find},
    proxy::{Proxy, binary},
    upstream::Upstream,
};

#[test]
fn check_and_explain_never_print_the_encryption_key() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let file = builder.dir().join("the.key");
    fs::write(&file, format!("{CANARY_KEY}\n")).unwrap();
    let run = |arguments: &[&str]| {
        let output = Command::new(binary()).args(arguments).output().unwrap();
        [output.stdout, output.stderr].concat()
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
    proxy.send(&Req::pay("last")).expect(201, "", "executed");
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
