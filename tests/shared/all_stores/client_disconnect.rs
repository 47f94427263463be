//! Client disconnects: a truncated upload never claims a key, and a protected execution is never
//! cancelled.

use bytes::Bytes;
use h2::Reason;

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    h2_client::H2Client,
    upstream::Upstream,
};

each_store! {
    truncated_upload_does_not_claim_key => truncated_upload;
    execution_continues_after_disconnect => disconnect_during_execution;
}

fn truncated_upload(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1").body(vec![b'x'; 1000]);
    let head = request.head_bytes().len();
    // Disconnect halfway through the body with a FIN, a RST and a half-close.
    for disconnect in ["end", "reset", "half-closed"] {
        let mut client = proxy.connect();
        client.send(&request.bytes()[..head + 500]);
        match disconnect {
            "end" => drop(client),
            "reset" => client.reset(),
            _ => {
                client.half_close();
                let response = client.try_response_to("POST");
                assert!(
                    response.is_none_or(|response| response.status == 400),
                    "expected 400 or no response"
                );
            }
        }
    }
    let mut chunked = proxy.connect();
    let bytes = Req::pay("k1").body(vec![b'x'; 1000]).chunked().bytes();
    // Send all the data but omit the terminating chunk.
    chunked.send(&bytes[..bytes.len() - 5]);
    chunked.half_close();
    assert!(
        chunked
            .try_response_to("POST")
            .is_none_or(|response| response.status == 400)
    );
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.requests().len(), 1);
}

fn disconnect_during_execution(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = backend.proxy(&upstream).start();

    let first = Req::pay("reset").begin(proxy.address());
    upstream.wait_requests(1);
    first.reset();
    let mut h2 = H2Client::connect(proxy.address());
    let mut stream = h2.start(H2Client::pay("h2"), false);
    stream
        .body
        .send_data(Bytes::from_static(br#"{"amount":1}"#), true)
        .unwrap();
    upstream.wait_requests(2);

    H2Client::reset(&mut stream, Reason::CANCEL);
    h2.round_trip();
    for key in ["reset", "h2"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(409, "in-progress", "in-progress");
    }

    assert!(
        (0..upstream.connections()).all(|index| !upstream.is_closed(index)),
        "upstream connections must stay open"
    );

    latch.open();
    for key in ["reset", "h2"] {
        proxy
            .send_until_not(&Req::pay(key), "in-progress")
            .assert_replayed(201);
        assert_eq!(upstream.executions(key), 1);
    }
}
