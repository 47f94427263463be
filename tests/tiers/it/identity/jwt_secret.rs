//! `jwt.secret`: tokens that are signed with a shared secret.

use serde_json::{Value, json};

use super::{jwt_proxy, show_record};
use crate::support::{
    client::Req,
    jwt::{AUDIENCE, ISSUER, Signer, claims, claims_with, hmac_token, jwks, now},
    proxy::{CliOutput, Proxy, ProxyBuilder, run_cli_in},
    shadow::{PAY, send_and_count},
    upstream::Upstream,
};

/// This has 32 bytes, but fewer characters. Its spaces count too.
const SECRET: &str = " é-shared-only-with-the-issuer ";
const OTHER_SECRET: &str = "another-secret-of-sufficient-length";

fn with_secret(upstream: &Upstream, secret: &str) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults("scope = ['jwt:sub']")
        .set("jwt", &format!("secret = '{secret}'"))
}

fn token(claims: &Value, secret: &str) -> String {
    hmac_token(&json!({"alg": "HS256"}), claims, secret.as_bytes())
}

fn payment(user: &str, secret: &str) -> Req {
    Req::pay("k1").auth(&token(&claims(user), secret))
}

fn run(config: &ProxyBuilder, args: &[&str]) -> CliOutput {
    config.write();
    run_cli_in(
        config.dir(),
        &[args, &["--config", config.file().to_str().unwrap()]].concat(),
    )
}

#[test]
fn renewed_token_gets_the_replay_with_any_hmac_and_key_id() {
    let upstream = Upstream::payments();
    let proxy = with_secret(&upstream, SECRET).start();
    proxy.send(&payment("alice", SECRET)).assert_executed(201);

    for alg in ["HS256", "HS384", "HS512"] {
        let header = json!({"alg": alg, "kid": "any"});
        let renewed = hmac_token(&header, &claims("alice"), SECRET.as_bytes());
        proxy
            .send(&Req::pay("k1").auth(&renewed))
            .assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 1);

    proxy.send(&payment("bob", SECRET)).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn invalid_token_gets_no_replay() {
    let upstream = Upstream::payments();
    let proxy = with_secret(&upstream, SECRET)
        .set("jwt", &format!("issuer = '{ISSUER}'"))
        .set("jwt", &format!("audience = ['{AUDIENCE}']"))
        .start();
    proxy.send(&payment("alice", SECRET)).assert_executed(201);

    let with_claim = |name, value| token(&claims_with("alice", name, value), SECRET);
    let with_header = |header| hmac_token(&header, &claims("alice"), SECRET.as_bytes());
    for invalid in [
        token(&claims("alice"), SECRET.trim()),
        token(&claims("alice"), ""),
        Signer::es256("k").token(&claims("alice")),
        with_header(json!({"alg": "none"})),
        with_header(json!({"alg": "RS256"})),
        with_header(json!({"alg": "HS256", "crit": ["b64"]})),
        with_claim("exp", Value::Null),
        with_claim("exp", json!(now() - 60)),
        with_claim("nbf", json!(now() + 600)),
        with_claim("iss", json!(format!("{ISSUER}other"))),
        with_claim("aud", json!("other")),
        with_claim("sub", Value::Null),
    ] {
        proxy.send(&Req::pay("k1").auth(&invalid)).assert_problem(
            401,
            "caller-unknown",
            "not-executed",
        );
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn reload_applies_a_new_secret_and_keeps_the_records() {
    let upstream = Upstream::payments();
    let config = with_secret(&upstream, SECRET)
        .store("file:store.db")
        .set("log", "level = 'trace'");
    let proxy = config.start();
    proxy.send(&payment("alice", SECRET)).assert_executed(201);

    let rotated = config.set("jwt", &format!("secret = '{OTHER_SECRET}'"));
    proxy.reload(&rotated).unwrap();

    proxy
        .send(&payment("alice", SECRET))
        .assert_problem(401, "caller-unknown", "not-executed");
    proxy
        .send(&payment("alice", OTHER_SECRET))
        .assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
    assert_eq!(
        [SECRET, OTHER_SECRET].map(|secret| proxy.log_count(secret)),
        [0, 0]
    );
}

#[test]
fn shadow_mode_shows_a_wrong_secret() {
    let upstream = Upstream::payments();
    let proxy = with_secret(&upstream, OTHER_SECRET).route(PAY).start();

    let (status, counts) = send_and_count(&proxy, &payment("alice", SECRET));

    assert_eq!(status, 201);
    assert_eq!(counts["would_reject"], json!({"caller-unknown": 1}));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn diagnostics_name_the_mistake_and_mask_the_secret() {
    let upstream = Upstream::payments();
    let config = |secret: &str| with_secret(&upstream, secret);
    let jwks = "jwks = 'https://idp.test/keys'";

    let valid = run(&config(&SECRET.replace(' ', "-")), &["check"]);
    assert!(
        valid.code == 0 && !valid.stderr.contains("jwt"),
        "{valid:?}"
    );

    for (config, code, message) in [
        (config(SECRET.trim_end()), 0, "shorter than 32 bytes"),
        (config(SECRET).defaults("scope = []"), 0, "has no effect"),
        (config(SECRET).set("jwt", jwks), 78, "cannot be combined"),
        (config("").set("jwt", jwks), 0, "without `jwt.audience`"),
        (config(""), 78, "requires `jwt.jwks` or `jwt.secret`"),
        (config(" "), 78, "the secret is blank"),
        (config("file:/run/secret"), 78, "looks like a path"),
        (config("-----BEGIN PUBLIC KEY-----"), 78, "or a PEM key"),
    ] {
        let output = run(&config, &["check"]);

        assert!(
            output.code == code && output.stderr.contains(message),
            "{output:?}"
        );
        assert!(!format!("{output:?}").contains("shared-only"), "{output:?}");
    }
}

#[test]
fn commands_find_the_record_of_a_token() {
    let upstream = Upstream::payments();
    let proxy = with_secret(&upstream, SECRET).start();
    proxy.send(&payment("alice", SECRET)).assert_executed(201);
    let forwarded = upstream.last_request();
    let record_id = forwarded.header("idempotency-record-id").unwrap();

    let header = |secret| format!("Authorization: Bearer {}", token(&claims("alice"), secret));
    let shown = show_record(&proxy, &["--caller", &header(SECRET)]);
    assert!(shown.stdout.contains(record_id), "{shown:?}");

    let with_jwks = with_secret(&upstream, "").set("jwt", "jwks = 'https://idp.test/keys'");
    for (config, secret, expected) in [
        (&proxy.config, SECRET, record_id),
        (&proxy.config, OTHER_SECRET, "not signed by a trusted key"),
        (&with_jwks, SECRET, "algorithm is not supported"),
    ] {
        let key = "Idempotency-Key: k1";
        let output = run(
            config,
            &["explain", "POST", "/pay", "-H", key, "-H", &header(secret)],
        );
        assert!(output.stdout.contains(expected), "{output:?}");
    }
}

#[test]
fn token_from_another_endpoint_of_the_issuer_does_not_execute_again() {
    for scope in ["header:Authorization", "jwt:sub"] {
        let upstream = Upstream::payments();
        let proxy = with_secret(&upstream, SECRET)
            .defaults(&format!("scope = ['{scope}']"))
            .start();
        let send = |issuer: &str| {
            let claims = claims_with("alice", "iss", json!(issuer));
            proxy.send(&Req::pay("k1").auth(&token(&claims, SECRET)))
        };

        send("https://shop.example/api/login").assert_executed(201);
        send("https://shop.example/api/refresh").assert_problem(409, "caller-changed", "mismatch");
        assert_eq!(upstream.executions_total(), 1);

        for other in ["https://other.example/api/login", "keys/a", "keys/b"] {
            send(other).assert_executed(201);
        }
        assert_eq!(upstream.executions_total(), 4);
    }
}

#[test]
fn issuer_that_changes_its_algorithm_does_not_execute_again() {
    let signer = Signer::es256("k");
    let claims = claims_with("alice", "iss", json!("https://shop.example/auth/v1"));
    let with_hs256 = Req::pay("k1").auth(&token(&claims, SECRET));
    let with_es256 = Req::pay("k1").auth(&signer.token(&claims));

    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy.send(&with_hs256).assert_executed(201);
    proxy
        .send(&with_es256)
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);

    let upstream = Upstream::payments();
    let proxy = with_secret(&upstream, SECRET).start();
    proxy.send(&with_hs256).assert_executed(201);
    std::fs::write(proxy.config.dir().join("jwks.json"), jwks(&[&signer])).unwrap();
    let with_keys = proxy
        .config
        .toml()
        .replace(&format!("secret = '{SECRET}'"), "jwks = 'file:jwks.json'");
    let reloaded = proxy.reload_command(&with_keys, &[]);
    assert_eq!(reloaded.code, 0, "{reloaded:?}");
    proxy.send(&with_es256).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn issuer_in_the_scope_separates_tenants_that_differ_only_by_its_path() {
    const WARNING: &str = "another issuer executes again";

    let signer = Signer::es256("k");
    let [of_a, of_b] = ["a", "b"].map(|tenant| {
        let issuer = format!("https://idp.test/realms/{tenant}");
        Req::pay("order-1").auth(&signer.token(&claims_with("7", "iss", json!(issuer))))
    });
    let upstream = Upstream::payments();
    let any_issuer = || jwt_proxy(&upstream, &jwks(&[&signer])).set("jwt", "issuer = ''");

    let proxy = any_issuer().start();
    proxy.send(&of_a).assert_executed(201);
    proxy
        .send(&of_b)
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);

    let config = any_issuer().defaults("scope = ['jwt:sub', 'jwt:iss']");
    let checked = run(&config, &["check"]);
    assert!(checked.stderr.contains(WARNING), "{checked:?}");

    let proxy = config.start();
    for status in ["executed", "replayed"] {
        proxy.send(&of_a).assert_marked(201, status);
        proxy.send(&of_b).assert_marked(201, status);
    }
    assert_eq!(upstream.executions_total(), 1 + 2);
}
