//! Compressing a stored response does not change its replay.

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    upstream::{Script, Upstream},
};

each_store! {
    compressed_response_is_replayed_exactly => compressed_round_trip;
}

fn compressed_round_trip(backend: &Backend) {
    let payment = |id| {
        format!(
            r#"{{"id":"pay_{id:06}","amount":{},"currency":"EUR","status":"succeeded"}}"#,
            id * 7
        )
    };
    let payments = format!("[{}]", (0..800).map(payment).collect::<Vec<_>>().join(","));
    let response = payments.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(
            200,
            &[("Content-Type", "application/json")],
            response.as_bytes(),
        );
    }));
    let proxy = backend.proxy(&upstream).start();

    let first = proxy.send(&Req::pay("k1"));
    assert!(first.assert_executed(200).text() == payments);

    let replay = proxy.send(&Req::pay("k1"));
    assert!(replay.assert_replayed(200).text() == payments);
    assert_eq!(
        replay.header("content-length"),
        Some(payments.len().to_string()).as_deref()
    );
    assert_eq!(upstream.executions("k1"), 1);
}
