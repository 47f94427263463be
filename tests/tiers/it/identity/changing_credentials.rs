//! Credentials that differ between attempts: unverified JWTs, request signatures and
//! `key.uniqueness = "global"`.

use super::show_record;
use crate::support::{client::Req, http1::DEADLINE, jwt::jwt, proxy::Proxy, upstream::Upstream};

/// For each template, replaces `USER` and `ATTEMPT`, and passes the result to `authenticate`.
/// Asserts that a second attempt is refused and that a second user is a separate operation.
fn assert_stable_caller(
    settings: &str,
    templates: &[&str],
    authenticate: impl Fn(Req, &str) -> Req,
) {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).defaults(settings).start();
    for (index, template) in templates.iter().enumerate() {
        println!("{template}");
        let key = format!("k{index}");
        let send = |user: &str, attempt: &str| {
            let credential = template.replace("USER", user).replace("ATTEMPT", attempt);
            proxy.send(&authenticate(Req::post("/pay").key(&key), &credential))
        };
        send("7", "1").assert_executed(201);
        send("7", "2").assert_problem(409, "caller-changed", "mismatch");
        send("7", "1").assert_replayed(201);
        assert_eq!(upstream.executions(&key), 1);
        send("8", "1").assert_executed(201);
        assert_eq!(upstream.executions(&key), 2);
    }
}

const DEFAULT: &str = "anonymous = \"reject\"";
const GLOBAL: &str = "key = { uniqueness = \"global\" }";
const SIMPLE_JWT: &str =
    r#"{"token_type":"access","exp":ATTEMPT,"iat":ATTEMPT,"jti":"jATTEMPT","user_id":USER}"#;

#[test]
fn jwt_without_string_subject_names_its_user() {
    let claims = [
        SIMPLE_JWT,
        r#"{"sub":USER,"exp":ATTEMPT}"#,
        r#"{"sub":"","userId":"USER","random":"ATTEMPT"}"#,
        r#"{"sub":{"id":USER,"seen":ATTEMPT}}"#,
        r#"{"id":"ATTEMPT","email":"USER@example.com"}"#,
        r#"{"_id":"USER","account_id":1,"session":{"id":ATTEMPT}}"#,
        r#"{"data":{"user":{"id":"USER"}},"nbf":ATTEMPT}"#,
        r#"{"https://example.com/uid":"USER","sid":"ATTEMPT"}"#,
        r#"{"client_id":"USER","scope":"ATTEMPT"}"#,
        r#"{"user_id":1,"tenant_id":USER,"exp":ATTEMPT}"#,
        r#"{"iss":"USER","exp":ATTEMPT}"#,
    ];

    assert_stable_caller(DEFAULT, &claims, |request, claims| {
        request.auth(&jwt(claims, "c2ln"))
    });
}

#[test]
fn jwt_is_recognized_in_any_scope_source() {
    let scope = "scope = [\"header:Authorization\", \"header:X-Access\", \"cookie:auth\"]";
    for (name, prefix) in [
        ("Authorization", "JWT "),
        ("X-Access", ""),
        ("Cookie", "a=b; auth="),
    ] {
        assert_stable_caller(scope, &[SIMPLE_JWT], |request, claims| {
            request.header(name, &format!("{prefix}{}", jwt(claims, "c2ln")))
        });
    }
}

#[test]
fn jwt_without_known_claim_is_not_executed_again() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy
        .send(&Req::pay("k1").auth(&jwt(r#"{"x":"a","y":1}"#, "c2ln")))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").auth(&jwt(r#"{"x":"a","y":2}"#, "c2ln")))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn signed_request_names_its_signer() {
    let credentials = [
        "AWS4-HMAC-SHA256 Credential=USER/2026010ATTEMPT/eu/s/aws4_request, SignedHeaders=a;b, \
         Signature=ATTEMPT",
        "AWS4-ECDSA-P256-SHA256 \
         Credential=USER/20260101/s/aws4_request,SignedHeaders=host,Signature=ATTEMPT",
        "AWS USER:ATTEMPT=",
        "SharedKey USER:ATTEMPT=",
        "hmac USER:ATTEMPT:ATTEMPT",
        "HMAC-SHA256 Credential=USER&SignedHeaders=date;host&Signature=ATTEMPT",
        concat!(
            r#"OAuth oauth_nonce="ATTEMPT", oauth_consumer_key="app", "#,
            r#"oauth_token="USER", oauth_signature="ATTEMPT""#
        ),
        r#"OAuth oauth_consumer_key="USER",oauth_signature="ATTEMPT%3D""#,
        concat!(
            r#"Digest username="USER", realm="a, b", nonce="ATTEMPT", "#,
            r#"uri="/pay", nc=00000001, response="ATTEMPT""#
        ),
        r#"Digest username="a", realm="USER", response="ATTEMPT""#,
        r#"Hawk id="USER", ts="ATTEMPT", nonce="ATTEMPT", mac="ATTEMPT""#,
        r#"Signature keyId="https://a.test/USER",algorithm="hs2019",signature="ATTEMPT""#,
        "EG1-HMAC-SHA256 client_token=c;access_token=USER;nonce=ATTEMPT;signature=ATTEMPT",
    ];

    assert_stable_caller(DEFAULT, &credentials, |request, value| {
        request.header("Authorization", value)
    });
}

#[test]
fn message_signature_names_its_key() {
    let input = r#"sig=("@method" "@path");created=ATTEMPT;keyid="USER""#;

    for settings in ["anonymous = \"share\"", "scope = [\"header:Signature\"]"] {
        assert_stable_caller(settings, &[input], |request, value| {
            request
                .header("Signature-Input", value)
                .header("Signature", "sig=:c2ln:")
        });
    }

    let draft = r#"keyId="USER",signature="ATTEMPT""#;
    assert_stable_caller(DEFAULT, &[draft], |request, value| {
        request.header("Signature", value)
    });
}

#[test]
fn global_key_belongs_to_its_first_credential() {
    let upstream = Upstream::payments();
    let scope = "scope = [\"header:Authorization\", \"cookie:sid\"]";
    let proxy = Proxy::builder(&upstream)
        .defaults(GLOBAL)
        .defaults(scope)
        .defaults("anonymous = \"share\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let anonymous = Req::post("/pay").key("k1");
    for other in [
        Req::pay("k1").auth("refreshed"),
        anonymous.clone().header("Cookie", "sid=2"),
        anonymous,
    ] {
        proxy
            .send(&other)
            .assert_problem(409, "caller-changed", "mismatch");
    }

    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
    let shown = show_record(&proxy, &[]);
    assert!(shown.stdout.contains("completed"), "{shown:?}");
}

#[test]
fn global_keys_keep_limits_per_caller() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults(GLOBAL)
        .set("limits", "new_keys_per_caller = 1")
        .start();
    for name in ["a", "b", "c", "d", "e", "f"] {
        proxy.send(&Req::pay(name).auth(name)).assert_executed(201);
    }
}

#[test]
fn negotiate_callers_share_their_keys() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let send = |key: &str, credential: &str| {
        proxy.send(
            &Req::post("/pay")
                .key(key)
                .header("Authorization", credential),
        )
    };

    send("k1", "Negotiate YIIA").assert_executed(201);
    for credential in ["Negotiate YIIB", "negotiate  YIIC==", "Kerberos YIID"] {
        send("k1", credential).assert_problem(409, "caller-changed", "mismatch");
    }
    send("k1", "Negotiate YIIA").assert_replayed(201);
    send("k2", "Negotiate YIIB").assert_executed(201);
    assert_eq!(
        (
            upstream.executions("k1"),
            upstream.executions("k2"),
            proxy.log_count("NTLM")
        ),
        (1, 1, 0)
    );
}

#[test]
fn first_ntlm_request_is_logged() {
    let upstream = Upstream::payments();

    for (request, scheme) in [
        (Req::new("GET", "/"), "ntlm"),
        (Req::post("/pay").key("k1"), "Negotiate"),
    ] {
        let mut proxy = Proxy::builder(&upstream).start();
        let request = request.header("Authorization", &format!("{scheme} TlRMTVNTUAABAAAA"));

        assert_eq!(
            [proxy.send(&request).status, proxy.send(&request).status],
            [201; 2]
        );
        proxy.wait_log_text("NTLM, which cannot work through oncegate");

        proxy.sigterm();
        proxy.wait_exit(DEADLINE);
        assert_eq!((proxy.log_count("NTLM"), proxy.log_count("TlRM")), (1, 0));
    }
}
