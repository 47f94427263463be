//! `conflict_status` replaces oncegate's own 409s, and no others.

use crate::support::{
    client::Req,
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream, incompressible_bytes},
};

#[test]
fn only_the_conflicts_of_the_route_become_504() {
    let latch = Latch::new();
    let slow = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        match exchange.request.operation().as_str() {
            "large" => exchange.respond(201, &[], &incompressible_bytes(2_000, 1)),
            "refused" => exchange.respond(409, &[], b""),
            "slow" => slow.wait(),
            _ => exchange.close(),
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = '1KiB'")
        .defaults("mismatch_status = 409")
        .route("name = 'pay'\npath = '/pay'\nconflict_status = 504")
        .start();

    let other_route = Req::post("/other").auth("a").key("other");
    for request in [&Req::pay("lost"), &Req::pay("large"), &other_route] {
        proxy.send(request);
    }
    let _running = Req::pay("slow").begin(proxy.address());
    latch.wait_for_waiters(1);

    let other_tenant = Req::pay("large").header("X-Tenant-Id", "b");
    for (request, status, problem_type, idempotency_status) in [
        (Req::pay("slow"), 504, "in-progress", "in-progress"),
        (Req::pay("lost"), 504, "outcome-unknown", "unknown"),
        (Req::pay("large"), 504, "response-not-stored", "executed"),
        (other_tenant, 504, "caller-changed", "mismatch"),
        (Req::pay("large").body("{}"), 409, "key-reused", "mismatch"),
        (Req::pay("refused"), 409, "", "released"),
        (other_route, 409, "outcome-unknown", "unknown"),
    ] {
        let response = proxy.send(&request);
        response.assert_summary(status, problem_type, idempotency_status);
    }

    latch.open();
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn other_status_is_refused() {
    let (code, log) = Proxy::builder(&Upstream::payments())
        .defaults("conflict_status = 503")
        .start_expecting_exit();

    assert_eq!(code, 78);
    assert!(
        log.contains("`conflict_status` must be 409 or 504"),
        "{log}"
    );
}
