//! Access control and audit logging for the admin API's `/records` endpoints.

use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, expect_transition, get, id_of, resolve, single_record},
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy, log_field},
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

#[test]
fn unauthenticated_and_cross_origin_requests_are_rejected() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream).start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let id = id_of(&single_record(&proxy, "state=unknown"));
    let payload = json!({ "executed": true, "reason": "r" }).to_string();
    let resolving = Req::new("POST", &format!("/records/{id}/resolve")).body(payload);
    assert_eq!(resolving.clone().send(proxy.admin()).status, 401);
    assert_eq!(
        resolving.clone().auth("wrong").send(proxy.admin()).status,
        401
    );
    assert_eq!(
        resolving
            .clone()
            .host("evil.example")
            .send(proxy.admin())
            .status,
        401
    );

    // A browser request is rejected even with a valid token.
    let page = resolving
        .clone()
        .auth(ADMIN_TOKEN)
        .header("Origin", "http://evil.example");
    expect_problem(page.send(proxy.admin()), 403, "Origin");

    let preflight = Req::new("OPTIONS", "/records")
        .header("Origin", "http://evil.example")
        .send(proxy.admin());
    assert_eq!(
        (
            preflight.status,
            preflight.has_header("access-control-allow-origin")
        ),
        (401, false)
    );
    // GET cannot resolve a record, and the public listener does not serve the admin API.
    assert_eq!(get(&proxy, &format!("/records/{id}/resolve")).status, 405);

    upstream.set_script(Script::pay());
    proxy
        .send(&Req::get("/records").auth(ADMIN_TOKEN))
        .assert_unmarked(201);
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");

    // With a valid token, any `Host` is accepted.
    let by_service_name = resolving
        .auth(ADMIN_TOKEN)
        .host("oncegate.payments.svc:9180");
    expect_transition(by_service_name.send(proxy.admin()), "unknown", "completed");
}

#[test]
fn audit_events_are_logged_at_any_log_level() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"")
        .set("log", "level = \"info\"")
        .start();
    proxy
        .send(&Req::pay("secret-key").auth("secret-token"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.config.clone().set("log", "level = \"error\"").write();
    proxy.sighup();
    let id = id_of(&single_record(&proxy, "state=unknown"));
    proxy.wait_until("info is not logged any more", || {
        let before = proxy.log_count("\"message\":\"request\"");
        proxy.send(&Req::pay("secret-key").auth("secret-token"));
        proxy.log_count("\"message\":\"request\"") == before
    });
    Req::new("POST", &format!("/records/{id}/resolve"))
        .auth("wrong")
        .send(proxy.admin());
    expect_problem(
        resolve(&proxy, &id, json!({ "executed": false })),
        400,
        "`reason`",
    );
    let reason = "seen\nin \u{1b}[31mthe ledger";
    let payload =
        json!({ "executed": true, "status": 201, "body": "canary-response", "reason": reason });
    expect_transition(resolve(&proxy, &id, payload), "unknown", "completed");
    expect_problem(
        resolve(
            &proxy,
            &id,
            json!({ "executed": false, "reason": "checked again" }),
        ),
        409,
        "known",
    );

    let audited = |action: &'static str, message: &'static str| {
        proxy.wait_log(action, move |event| {
            log_field(event, "audit") == Some(&json!(true))
                && log_field(event, "message").and_then(Value::as_str) == Some(message)
                && (action.is_empty() || log_field(event, "action") == Some(&json!(action)))
        })
    };
    let done = audited("resolve", "record changed by operator");
    let text = |name: &str| log_field(&done, name).cloned().unwrap_or_default();
    assert_eq!(text("record_id"), json!(id));
    assert_eq!(
        (text("route"), text("before"), text("after")),
        (json!("pay"), json!("unknown"), json!("completed, 201"))
    );
    assert!(
        text("reason").as_str().unwrap().contains("the ledger"),
        "{done}"
    );
    assert!(
        text("peer").as_str().unwrap().starts_with("127.0.0.1:"),
        "{done}"
    );
    let denied = audited("resolve", "operator action failed");
    assert_eq!(log_field(&denied, "reason"), Some(&json!("checked again")));
    let unauthorized = audited("", "unauthorized admin request");
    assert_eq!(log_field(&unauthorized, "status"), Some(&json!(401)));
    for line in proxy.log_lines() {
        assert!(
            !line.contains("canary-response") && !line.contains("secret-"),
            "{line}"
        );
        assert!(!line.contains('\u{1b}'), "{line:?}");
    }
}
