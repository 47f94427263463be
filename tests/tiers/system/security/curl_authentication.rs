//! curl computes a new credential for each attempt with `--digest` and `--aws-sigv4`.

use std::process::Command;

use crate::support::{
    proxy::Proxy,
    upstream::{Script, Upstream},
};

#[test]
fn second_attempt_is_refused_and_second_user_executes() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.header("authorization").is_some() {
            exchange.pay();
        } else {
            exchange.respond(
                401,
                &[(
                    "WWW-Authenticate",
                    r#"Digest realm="api", nonce="n", qop="auth""#,
                )],
                b"",
            );
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("anonymous = \"share\"")
        .start();

    for (key, scheme) in [
        ("k1", &["--digest"][..]),
        ("k2", &["--aws-sigv4", "aws:amz:eu:pay"][..]),
    ] {
        let statuses =
            [("a:secret", 1), ("a:secret", 2), ("b:secret", 1)].map(|(user, attempt)| {
                let mut curl = Command::new("curl");
                curl.args([
                    "-s",
                    "--noproxy",
                    "*",
                    "-o",
                    "/dev/null",
                    "-w",
                    "%{http_code}",
                    "-d",
                    "amount=1",
                    "-u",
                    user,
                ]);
                curl.args(scheme)
                    .arg(format!("http://{}/pay", proxy.address().tcp()));
                // A signed header changes the signature even within one second.
                curl.arg("-H")
                    .arg(format!("Idempotency-Key: {key}"))
                    .arg("-H")
                    .arg(format!("X-Attempt: {attempt}"));
                String::from_utf8(curl.output().unwrap().stdout).unwrap()
            });
        assert_eq!(statuses, ["201", "409", "201"], "{scheme:?}");
        assert_eq!(upstream.executions(key), 2);
    }
}
