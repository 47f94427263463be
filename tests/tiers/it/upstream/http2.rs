//! HTTP/2 upstreams. Only `REFUSED_STREAM` and `GOAWAY` can prove that a sent request was not
//! processed (RFC 9113 §8.7).

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;

use crate::support::{
    client::{HOST, Req, parallel},
    h2_client::H2Client,
    h2_upstream::{
        CANCEL, ENHANCE_YOUR_CALM, FrameUpstream, FrameWriter, H2Request, H2Upstream,
        HTTP_1_1_REQUIRED, INTERNAL_ERROR, NO_ERROR, REFUSED_STREAM, Reply,
    },
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    tls::{TestCa, TlsClient},
    upstream::Upstream,
};

fn proxy_builder(upstream: &FrameUpstream) -> ProxyBuilder {
    ProxyBuilder::new(&upstream.url()).set("upstream", "http = \"2\"")
}

#[track_caller]
fn assert_unknown(proxy: &Proxy, upstream: &FrameUpstream, key: &str) {
    let before = upstream.executions();
    proxy
        .send(&Req::pay(key))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay(key))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions(), before + 1, "{key}");
}

#[test]
fn refused_stream_is_retried_once_on_a_new_connection() {
    let upstream = FrameUpstream::start(|peer, stream| {
        if peer.connection == 1 {
            peer.reset(stream, REFUSED_STREAM)
        } else {
            peer.pay(stream)
        }
    });
    let proxy = proxy_builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(
        (
            upstream.requests(),
            upstream.executions(),
            upstream.connections()
        ),
        (2, 1, 2)
    );

    // If the retry is also refused, the key is released.
    upstream.set(|peer, stream| peer.reset(stream, REFUSED_STREAM));
    let before = upstream.requests();
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(502, "upstream-unreachable", "not-executed");
    assert_eq!(upstream.requests(), before + 2);

    upstream.set(|peer, stream| peer.pay(stream));
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(upstream.executions(), 2);
}

#[test]
fn stream_refused_after_a_504_is_retried_and_its_response_is_stored() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = FrameUpstream::start(move |peer, stream| {
        if peer.connection == 1 {
            script_latch.wait();
            peer.reset(stream, REFUSED_STREAM);
        } else {
            // In one frame, because `response_timeout` also limits a pause in the body.
            peer.execute();
            peer.head(stream, true);
        }
    });
    let proxy = proxy_builder(&upstream)
        .set("upstream", "response_timeout = \"100ms\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(504, "outcome-unknown", "in-progress");

    latch.open();
    proxy
        .send_until_not(&Req::pay("k1"), "in-progress")
        .assert_replayed(201);
    assert_eq!((upstream.requests(), upstream.executions()), (2, 1));
}

#[test]
fn only_a_request_that_fails_after_a_goaway_is_a_warning() {
    const WARNING: &str = "upstream request failed";

    // Each connection serves one request, and refuses the next.
    let upstream = FrameUpstream::start(|peer, stream| match stream {
        1 => peer.pay(stream),
        _ => peer.go_away(1, NO_ERROR),
    });
    let builder = proxy_builder(&upstream).set("upstream", "idle_reuse = '60s'");
    let proxy = builder.start();
    for number in 0..10 {
        let request = Req::pay(&format!("k{number}"));
        proxy.send(&request).assert_executed(201);
    }
    assert_eq!((upstream.requests(), upstream.executions()), (19, 10));

    upstream.set(|peer, stream| peer.reset(stream, REFUSED_STREAM));
    let refused = proxy.send(&Req::pay("refused"));
    refused.assert_problem(502, "upstream-unreachable", "not-executed");

    // The access log line of the last request follows all warnings.
    proxy.wait_log_text("upstream-unreachable");
    assert_eq!(proxy.log_count(WARNING), 1);
    let failures = Scrape::fetch(&proxy).sum("oncegate_upstream_failures_total");
    assert_eq!(failures, 1.0);
}

#[test]
fn goaway_allows_retry_only_above_last_stream_id() {
    let upstream = FrameUpstream::start(|peer, stream| {
        if peer.connection == 1 {
            peer.go_away(0, NO_ERROR)
        } else {
            peer.pay(stream)
        }
    });
    let proxy = proxy_builder(&upstream).start();

    proxy.send(&Req::pay("above")).assert_executed(201);
    assert_eq!((upstream.requests(), upstream.executions()), (2, 1));

    // The error code makes no difference.
    let attempts = AtomicUsize::new(0);
    upstream.set(move |peer, stream| {
        if attempts.fetch_add(1, SeqCst) == 0 {
            peer.go_away(0, ENHANCE_YOUR_CALM)
        } else {
            peer.pay(stream)
        }
    });
    let fresh = proxy_builder(&upstream).start();
    fresh.send(&Req::pay("calm")).assert_executed(201);
    assert_eq!(upstream.executions(), 2);

    // A stream equal to the last stream ID may have executed.
    upstream.set(|peer, stream| {
        peer.execute();
        peer.go_away(stream, NO_ERROR);
        peer.close();
    });
    assert_unknown(&proxy, &upstream, "at the last");

    // Such a stream can still complete normally.
    upstream.set(|peer, stream| {
        peer.go_away(stream, NO_ERROR);
        peer.pay(stream);
    });
    proxy.send(&Req::pay("completed")).assert_executed(201);

    upstream.set(|peer, stream| peer.pay(stream));
    proxy.send(&Req::pay("after")).assert_executed(201);
}

#[test]
fn other_resets_and_disconnects_are_unknown_outcomes() {
    let upstream = FrameUpstream::start(|_, _| {});
    let proxy = proxy_builder(&upstream).start();

    for reason in [
        NO_ERROR,
        INTERNAL_ERROR,
        CANCEL,
        ENHANCE_YOUR_CALM,
        HTTP_1_1_REQUIRED,
    ] {
        upstream.set(move |peer, stream| {
            peer.execute();
            peer.reset(stream, reason);
        });
        assert_unknown(&proxy, &upstream, &format!("reset {reason}"));
    }

    upstream.set(|peer, _| {
        peer.execute();
        peer.close();
    });
    assert_unknown(&proxy, &upstream, "end");

    // A disconnect affects every stream in flight.
    let latch = Latch::new();
    let script_latch = latch.clone();
    upstream.set(move |peer, stream| {
        peer.execute();
        if stream > 1 {
            script_latch.wait();
            peer.close();
        }
    });
    let before = upstream.executions();
    let mut first = Req::pay("in flight 1").begin(proxy.address());
    upstream.wait_requests(upstream.requests().max(before + 1));

    let mut second = Req::pay("in flight 2").begin(proxy.address());
    latch.wait_for_waiters(1);
    latch.open();
    first
        .response()
        .assert_problem(502, "outcome-unknown", "unknown");
    second
        .response()
        .assert_problem(502, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions(), before + 2);
}

#[test]
fn reset_affects_only_incomplete_responses() {
    let upstream = FrameUpstream::start(|peer, stream| {
        peer.pay(stream);
        peer.reset(stream, NO_ERROR);
    });
    let proxy = proxy_builder(&upstream).start();

    proxy.send(&Req::pay("whole")).assert_executed(201);
    upstream.set(|peer, stream| {
        peer.execute();
        peer.head(stream, true);
    });
    proxy.send(&Req::pay("empty")).assert_executed(201);

    upstream.set(|peer, stream| {
        peer.execute();
        peer.head(stream, false);
        peer.data(stream, b"half", false);
        peer.reset(stream, INTERNAL_ERROR);
    });
    let first = proxy.send(&Req::pay("half"));
    first.assert_problem(502, "response-not-stored", "executed");
    assert_eq!(first.json()["original_status"], 201);

    proxy
        .send(&Req::pay("half"))
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions(), 3);

    // After an early response, the upstream may stop the upload with `NO_ERROR` (RFC 9113 §8.1).
    let upstream = FrameUpstream::with_zero_window(|peer, stream| {
        peer.head(stream, false);
        peer.data(stream, b"paid", false);
        peer.header_block(stream, b"\x00\x05x-sum\x011", true);
        peer.reset(stream, NO_ERROR);
    });
    let proxy = proxy_builder(&upstream).start();
    proxy.send(&Req::pay("early")).assert_executed(201);
    assert_eq!(
        proxy.send(&Req::pay("early")).assert_replayed(201).text(),
        "paid"
    );

    let unprotected = proxy.send(&Req::post("/up").body("upload"));
    assert_eq!(
        (
            unprotected.status,
            &*unprotected.text(),
            unprotected.complete
        ),
        (201, "paid", true)
    );
}

#[test]
fn response_truncated_with_no_error_is_incomplete() {
    type Truncate = fn(&mut FrameWriter<'_>, u32);
    let truncations: [(&str, Truncate); 2] = [
        ("reset", |peer, stream| peer.reset(stream, NO_ERROR)),
        ("goaway", |peer, _| peer.go_away(0, NO_ERROR)),
    ];
    // In the last case all bytes arrive, but without `END_STREAM` trailers could be missing.
    let announced: [&[(&str, &str)]; 3] =
        [&[], &[("content-length", "10")], &[("content-length", "3")]];
    for (how, truncate) in truncations {
        for headers in announced {
            let description = format!("{how} {headers:?}");
            let upstream = FrameUpstream::start(move |peer, stream| {
                peer.execute();
                peer.head_with(stream, "201", headers, false);
                peer.data(stream, b"pai", false);
                truncate(peer, stream);
            });
            let proxy = proxy_builder(&upstream).start();
            let first = proxy.send(&Req::pay("k1"));
            assert_eq!(
                (
                    first.status,
                    &*first.problem_type(),
                    first.idempotency_status()
                ),
                (502, "response-not-stored", "executed"),
                "{description}"
            );
            proxy
                .send(&Req::pay("k1"))
                .assert_problem(409, "response-not-stored", "executed");
            assert_eq!(upstream.executions(), 1, "{description}");
            // An HTTP/1.1 client can detect the truncation unless it has already received
            // `Content-Length` bytes.
            let unprotected = proxy.send(&Req::get("/"));
            assert_eq!(
                (unprotected.status, unprotected.complete),
                (201, headers == [("content-length", "3")]),
                "{description}"
            );
            assert!(
                H2Client::connect(proxy.address())
                    .try_send(H2Client::request("GET", "/"), b"")
                    .is_err(),
                "{description}"
            );
        }
    }
}

/// Starts an upstream that runs `handle` on each connection and then closes it. Returns its URL.
fn closing_upstream(handle: impl Fn(&mut TcpStream) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            handle(&mut stream);
        }
    });
    format!("http://{address}")
}

#[test]
fn failed_handshake_is_not_executed() {
    let preface = |stream: &mut TcpStream| stream.read_exact(&mut [0; 24]).unwrap_or_default();

    for (description, url) in [
        ("at once", closing_upstream(|_| {})),
        ("after the preface", closing_upstream(preface)),
        (
            "with garbage",
            closing_upstream(move |stream| {
                preface(stream);
                let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
            }),
        ),
        (
            // GOAWAY before SETTINGS: length, type, flags, stream ID, last stream ID, error code.
            "with GOAWAY",
            closing_upstream(move |stream| {
                preface(stream);
                let _ = stream.write_all(&[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11]);
            }),
        ),
    ] {
        let proxy = ProxyBuilder::new(&url)
            .set("upstream", "http = \"2\"")
            .start();
        for _ in 0..2 {
            let response = proxy.send(&Req::pay("k1"));
            assert_eq!(
                (response.status, &*response.problem_type()),
                (502, "upstream-unreachable"),
                "{description}"
            );
            assert_eq!(
                response.idempotency_status(),
                "not-executed",
                "{description}"
            );
        }
    }
}

#[test]
fn outcome_when_only_request_headers_were_sent() {
    // (key, the upstream's reaction to the headers, whether it proves that nothing executed)
    type Action = fn(&mut FrameWriter<'_>, u32);
    let cases: [(&str, Action, bool); 7] = [
        (
            "refused",
            |peer, stream| peer.reset(stream, REFUSED_STREAM),
            true,
        ),
        ("above the last", |peer, _| peer.go_away(0, NO_ERROR), true),
        (
            "reset without an error",
            |peer, stream| peer.reset(stream, NO_ERROR),
            false,
        ),
        (
            "cancelled",
            |peer, stream| peer.reset(stream, CANCEL),
            false,
        ),
        (
            "failed",
            |peer, stream| peer.reset(stream, INTERNAL_ERROR),
            false,
        ),
        ("cut", |peer, _| peer.close(), false),
        (
            "the last, and cut",
            |peer, stream| {
                peer.go_away(stream, NO_ERROR);
                peer.close();
            },
            false,
        ),
    ];
    for (key, action, proves_unprocessed) in cases {
        let upstream = FrameUpstream::with_zero_window(action);
        let proxy = proxy_builder(&upstream).start();
        if proves_unprocessed {
            // The proxy retries once on a new connection, then releases the key.
            proxy
                .send(&Req::pay(key))
                .assert_problem(502, "upstream-unreachable", "not-executed");
            assert_eq!(
                (upstream.requests(), upstream.connections()),
                (2, 2),
                "{key}"
            );
            proxy
                .send(&Req::pay(key))
                .assert_problem(502, "upstream-unreachable", "not-executed");
            assert_eq!(upstream.requests(), 4, "{key}");
        } else {
            proxy
                .send(&Req::pay(key))
                .assert_problem(502, "outcome-unknown", "unknown");
            proxy
                .send(&Req::pay(key))
                .assert_problem(409, "outcome-unknown", "unknown");
            assert_eq!(upstream.requests(), 1, "{key}");
        }
    }

    // An early response is stored like any other.
    let upstream = FrameUpstream::with_zero_window(|peer, stream| {
        peer.execute();
        peer.head_with(stream, "422", &[], true);
        peer.reset(stream, NO_ERROR);
    });
    let proxy = proxy_builder(&upstream).start();
    proxy.send(&Req::pay("early")).assert_executed(422);
    proxy.send(&Req::pay("early")).assert_replayed(422);
    assert_eq!(upstream.requests(), 1);
}

#[test]
fn goaway_between_two_streams_executes_each_once() {
    let upstream = FrameUpstream::start(|peer, stream| match (peer.connection, stream) {
        // Delay the first response until the second request arrives.
        (1, 1) => {}
        (1, _) => {
            peer.go_away(1, NO_ERROR);
            peer.pay(1);
        }
        _ => peer.pay(stream),
    });
    let proxy = proxy_builder(&upstream).start();

    let mut below = Req::pay("below").begin(proxy.address());
    upstream.wait_requests(1);
    let mut above = Req::pay("above").begin(proxy.address());
    below.response().assert_executed(201);
    above.response().assert_executed(201);

    assert_eq!(
        (
            upstream.requests(),
            upstream.executions(),
            upstream.connections()
        ),
        (3, 2, 2)
    );
    proxy.send(&Req::pay("below")).assert_replayed(201);
    proxy.send(&Req::pay("above")).assert_replayed(201);
}

#[test]
fn malformed_response_is_an_unknown_outcome() {
    let upstream = FrameUpstream::start(|_, _| {});
    let proxy = proxy_builder(&upstream).start();

    type Action = fn(&mut FrameWriter<'_>, u32);
    let cases: [(&str, Action); 7] = [
        ("no status", |peer, stream| {
            peer.header_block(stream, b"\x00\x01a\x01b", true)
        }),
        ("a status of letters", |peer, stream| {
            peer.head_with(stream, "abc", &[], true)
        }),
        (
            // HTTP/2 does not support 101 (RFC 9113 §8.6), so it is never a final response.
            "101, then EOF",
            |peer, stream| {
                peer.head_with(stream, "101", &[], false);
                peer.close();
            },
        ),
        // An out-of-range HPACK index.
        ("a block that cannot be read", |peer, stream| {
            peer.header_block(stream, b"\xff\xff\x7f", true)
        }),
        ("a body without a head", |peer, stream| {
            peer.data(stream, b"paid", true)
        }),
        ("103, then EOF", |peer, stream| {
            peer.head_with(stream, "103", &[("link", "</a>")], false);
            peer.close();
        }),
        ("103, then reset", |peer, stream| {
            peer.head_with(stream, "103", &[], false);
            peer.reset(stream, CANCEL);
        }),
    ];
    for (key, action) in cases {
        upstream.set(move |peer, stream| {
            peer.execute();
            action(peer, stream);
        });
        let before = upstream.executions();
        let first = proxy.send(&Req::pay(key));
        assert_eq!(
            (
                first.status,
                &*first.problem_type(),
                first.idempotency_status()
            ),
            (502, "outcome-unknown", "unknown"),
            "{key}"
        );

        proxy
            .send(&Req::pay(key))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.executions(), before + 1, "{key}");
    }

    // An interim response is skipped.
    upstream.set(|peer, stream| {
        peer.head_with(stream, "103", &[], false);
        peer.pay(stream);
    });
    proxy.send(&Req::pay("hints")).assert_executed(201);
    proxy.send(&Req::pay("hints")).assert_replayed(201);
}

#[test]
fn truncated_body_is_classified_by_status() {
    let upstream = FrameUpstream::start(|_, _| {});
    let proxy = proxy_builder(&upstream).start();

    // (upstream status, first `Idempotency-Status`, expected response to the retry)
    for (status, first_status, expected_retry) in [
        ("201", "executed", (409, "response-not-stored", "executed")),
        ("500", "executed", (409, "response-not-stored", "executed")),
        ("502", "unknown", (409, "outcome-unknown", "unknown")),
        ("429", "released", (201, "", "executed")),
    ] {
        for how in ["reset", "end", "short"] {
            let key = format!("{status} {how}");
            upstream.set(move |peer, stream| {
                peer.execute();
                let headers: &[(&str, &str)] = if how == "short" {
                    &[("content-length", "10")]
                } else {
                    &[]
                };
                peer.head_with(stream, status, headers, false);
                peer.data(stream, b"half", how == "short");
                match how {
                    "reset" => peer.reset(stream, CANCEL),
                    "end" => peer.close(),
                    _ => {}
                }
            });
            let before = upstream.executions();
            let first = proxy.send(&Req::pay(&key));
            assert_eq!(
                (
                    first.status,
                    &*first.problem_type(),
                    first.idempotency_status()
                ),
                (502, "response-not-stored", first_status),
                "{key}"
            );
            assert_eq!(first.json()["original_status"].to_string(), status, "{key}");
            upstream.set(|peer, stream| peer.pay(stream));
            let retry = proxy.send(&Req::pay(&key));
            assert_eq!(
                (
                    retry.status,
                    &*retry.problem_type(),
                    retry.idempotency_status()
                ),
                expected_retry,
                "{key}"
            );
            assert_eq!(
                upstream.executions(),
                before + if first_status == "released" { 2 } else { 1 },
                "{key}"
            );
        }
    }
}

#[test]
fn response_after_timeout_is_stored() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = FrameUpstream::start(move |peer, stream| {
        peer.execute();
        script_latch.wait();
        peer.head(stream, false);
        peer.data(stream, b"paid", true);
    });
    let proxy = proxy_builder(&upstream)
        .set("upstream", "response_timeout = \"300ms\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(504, "outcome-unknown", "in-progress");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    proxy
        .send_until_not(&Req::pay("k1"), "in-progress")
        .assert_replayed(201);
    assert_eq!(upstream.executions(), 1);
}

#[test]
fn http_1_upstream_receives_no_request_when_h2_is_required() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "http = \"2\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "upstream-unreachable", "not-executed");
    proxy.wait_log_text("does not support HTTP/2");
    // The upstream parses the preface as requests, but receives nothing else.
    assert!(
        upstream
            .requests()
            .iter()
            .all(|request| ["PRI", "SM"].contains(&&*request.method))
    );

    let ca = TestCa::new();
    ca.issue("server", "127.0.0.1");
    let upstream = Upstream::start_tls(
        ca.server_config("server", &["http/1.1"], false),
        crate::support::upstream::Script::pay(),
    );
    let tls = format!("tls = {{ ca = {:?} }}", ca.path("ca.crt"));
    let builder = ProxyBuilder::new(&upstream.https_url()).set("upstream", &tls);
    let h2_only = builder.clone().set("upstream", "http = \"2\"").start();
    h2_only
        .send(&Req::pay("k1"))
        .assert_problem(502, "upstream-unreachable", "not-executed");
    assert_eq!(upstream.executions_total(), 0);

    let negotiating = builder.set("upstream", "http = \"auto\"").start();
    negotiating.send(&Req::pay("k1")).assert_executed(201);
}

#[test]
fn unresponsive_connection_gets_no_new_requests() {
    let upstream = FrameUpstream::start(|peer, stream| {
        // The first connection stops responding after one request.
        if peer.connection > 1 || stream == 1 {
            peer.pay(stream)
        } else {
            peer.execute()
        }
    });
    let proxy = proxy_builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let hanging = Req::pay("hangs").begin(proxy.address());
    upstream.wait_requests(2);
    let mut client = proxy.connect();
    assert!(client.is_silent_for(Duration::from_millis(1300)));
    client.expect_usable(&Req::pay("k2")).assert_executed(201);
    client.expect_usable(&Req::pay("k3")).assert_executed(201);

    assert_eq!(upstream.connections(), 2);
    drop(hanging);
}

#[test]
fn upload_after_early_response_does_not_hit_header_timeout() {
    let frames = AtomicUsize::new(0);
    let upstream = FrameUpstream::per_frame(move |peer, stream| {
        if frames.fetch_add(1, SeqCst) == 0 {
            peer.pay(stream);
        }
    });
    let proxy = proxy_builder(&upstream)
        .set("server", "header_timeout = \"1s\"")
        .start();

    let mut client = proxy.send_raw(
        "PUT /up HTTP/1.1\r\nHost: api.test\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n",
    );
    assert_eq!(client.response().text(), "paid");

    for number in 0..15 {
        assert!(client.send(b"4\r\nmore\r\n"));
        // Count the HEADERS frame and the first chunk as well.
        upstream.wait_requests(number + 3);
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn max_concurrent_streams_is_respected() {
    let upstream = FrameUpstream::with_max_streams(2, |peer, stream| {
        assert!(
            stream <= 3,
            "a third stream on connection {}",
            peer.connection
        );
        peer.execute();
    });
    let proxy = proxy_builder(&upstream).start();

    let clients: Vec<_> = (0..6)
        .map(|index| Req::pay(&format!("k{index}")).begin(proxy.address()))
        .collect();
    proxy.wait_until("all six are executed", || upstream.executions() == 6);
    assert_eq!((upstream.requests(), upstream.connections()), (6, 3));
    drop(clients);
}

#[test]
fn protected_and_unprotected_requests_use_separate_connections() {
    let upstream = FrameUpstream::start(|peer, stream| peer.pay(stream));
    let proxy = proxy_builder(&upstream).start();

    // This order is needed, because a protected request also avoids a connection that has been
    // idle for a second.
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::get("/")).assert_unmarked(201);
    proxy.send(&Req::get("/")).assert_unmarked(201);
    assert_eq!((upstream.executions(), upstream.connections()), (3, 2));
}

#[test]
fn concurrent_requests_share_a_connection() {
    let upstream = FrameUpstream::start(|peer, stream| peer.pay(stream));
    let proxy = proxy_builder(&upstream).start();
    let address = proxy.address().clone();
    let statuses = parallel(20, |index| {
        Req::pay(&format!("k{index}")).send(&address).status
    });
    assert_eq!(statuses, [201; 20]);
    assert_eq!((upstream.executions(), upstream.connections()), (20, 1));
}

/// Returns a server TLS config and the matching `upstream.tls` setting.
fn upstream_tls(ca: &TestCa) -> (Arc<rustls::ServerConfig>, String) {
    ca.issue("upstream", "127.0.0.1");
    (
        ca.server_config("upstream", &["h2"], false),
        format!("tls = {{ ca = {:?} }}", ca.path("ca.crt")),
    )
}

fn created(_: &H2Request) -> Reply {
    Reply {
        status: 201,
        body: b"paid".to_vec(),
        ..Reply::default()
    }
}

#[test]
fn request_headers_are_translated_to_h2() {
    let upstream = H2Upstream::start(None, created);
    let url = format!("http://{}", upstream.address());
    let proxy = ProxyBuilder::new(&url)
        .set("upstream", "http = \"2\"")
        .start();
    let request = Req::pay("k1")
        .header("Connection", "X-Hop, keep-alive")
        .header("X-Hop", "1")
        .header("TE", "trailers, deflate")
        .header("Cookie", "a=1; b=2");

    proxy.send(&request).assert_executed(201);

    let mut h2 = H2Client::connect(proxy.address());
    h2.send(
        H2Client::request("GET", "/a%2Fb//c?x")
            .header("cookie", "a=1")
            .header("cookie", "b=2"),
        b"",
    );
    proxy.send(&Req::new("OPTIONS", "*"));
    let upstream_host = ProxyBuilder::new(&url)
        .set("upstream", "http = \"2\"")
        .set("upstream", "host = \"upstream\"")
        .start();

    upstream_host.send(&Req::get("/own"));
    let received = upstream.requests();
    let [pay, get, options, upstream_host] = &received[..] else {
        panic!("{received:?}")
    };
    assert_eq!(pay.head.uri(), &*format!("http://{HOST}/pay"));
    assert_eq!(pay.body, br#"{"amount":1}"#);

    let header_values = |received: &H2Request, name: &str| -> Vec<String> {
        received
            .head
            .headers()
            .get_all(name)
            .iter()
            .map(|value| value.to_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(header_values(pay, "te"), ["trailers"]);
    assert_eq!(header_values(pay, "cookie"), ["a=1; b=2"]);
    assert_eq!(header_values(pay, "content-length"), ["12"]);

    for removed in [
        "host",
        "connection",
        "x-hop",
        "keep-alive",
        "transfer-encoding",
    ] {
        assert!(header_values(pay, removed).is_empty(), "{removed}");
    }
    assert_eq!(get.head.uri(), &*format!("http://{HOST}/a%2Fb//c?x"));
    assert_eq!(header_values(get, "cookie"), ["a=1; b=2"]);
    assert_eq!(options.head.uri().path(), "*");
    assert_eq!(
        upstream_host.head.uri().authority().unwrap().as_str(),
        upstream.address().to_string()
    );
}

#[test]
fn grpc_is_proxied_over_tls() {
    let ca = TestCa::new();
    let (config, tls) = upstream_tls(&ca);
    let upstream = H2Upstream::start(Some(config), created);
    let builder = ProxyBuilder::new(&format!("https://{}", upstream.address()))
        .set("upstream", &tls)
        .set("upstream", "http = \"auto\"");
    ca.issue("server", HOST);
    let server_tls = format!(
        "tls = {{ cert = {:?}, key = {:?} }}",
        ca.path("server.crt"),
        ca.path("server.key")
    );
    let proxy = builder.set("server", &server_tls).start();
    let mut client = H2Client::connect_tls(proxy.address(), &TlsClient::trusting(&ca));
    let request = || {
        H2Client::request("POST", "/echo")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
    };
    let mut call = client.start(request().header("idempotency-key", "\"k\""), false);

    for part in [b"one", b"two"] {
        call.body
            .send_data(Bytes::from_static(part), false)
            .unwrap();
    }

    let sent = HeaderMap::from_iter([("x-checksum".parse().unwrap(), "7".parse().unwrap())]);
    call.body.send_trailers(sent.clone()).unwrap();
    let response = client.finish(call).unwrap();
    assert_eq!(
        (response.status.as_u16(), &response.body[..]),
        (200, &b"onetwo"[..])
    );
    assert_eq!(response.trailers.get("grpc-status").unwrap(), "0");
    assert_eq!(
        response.header("idempotency-status"),
        None,
        "gRPC calls should not be protected"
    );
    assert_eq!(upstream.requests()[0].trailers, sent);
    assert_eq!(
        upstream.requests()[0].head.uri().scheme_str(),
        Some("https")
    );

    // A client reset propagates to the upstream.
    let mut hanging = client.start(
        H2Client::request("POST", "/hangs").header("content-type", "application/grpc"),
        true,
    );
    proxy.wait_until("the call reaches the upstream", || {
        upstream.requests().len() == 2
    });
    H2Client::reset(&mut hanging, h2::Reason::CANCEL);
    drop(hanging);
    assert_eq!(upstream.wait_reset(), h2::Reason::CANCEL);
}

#[test]
fn duplicates_execute_once_over_h2_and_tls() {
    let ca = TestCa::new();
    let (config, tls) = upstream_tls(&ca);
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    let upstream = H2Upstream::start(Some(config), move |_| {
        counted.fetch_add(1, SeqCst);
        let trailers = HeaderMap::from_iter([("x-sum".parse().unwrap(), "1".parse().unwrap())]);
        Reply {
            status: 201,
            body: b"paid".to_vec(),
            trailers: Some(trailers),
            ..Reply::default()
        }
    });

    ca.issue("server", HOST);
    let server_tls = format!(
        "tls = {{ cert = {:?}, key = {:?} }}",
        ca.path("server.crt"),
        ca.path("server.key")
    );
    let proxy = ProxyBuilder::new(&format!("https://{}", upstream.address()))
        .set("upstream", &tls)
        .set("upstream", "http = \"auto\"")
        .set("server", &server_tls)
        .defaults("in_flight = \"wait\"")
        .start();
    let client = TlsClient::trusting(&ca);
    let address = proxy.address().clone();

    let statuses = parallel(12, |_| {
        let mut h2 = H2Client::connect_tls(&address, &client);
        let response = h2.send(H2Client::pay("k1").header("te", "trailers"), b"{}");
        assert_eq!(
            (response.status.as_u16(), &response.body[..]),
            (201, &b"paid"[..])
        );
        assert_eq!(response.trailers.get("x-sum").unwrap(), "1");
        response.header("idempotency-status").unwrap().to_owned()
    });
    assert_eq!(
        statuses
            .iter()
            .filter(|status| *status == "executed")
            .count(),
        1,
        "{statuses:?}"
    );
    assert_eq!(
        statuses
            .iter()
            .filter(|status| *status == "replayed")
            .count(),
        11,
        "{statuses:?}"
    );
    assert_eq!(count.load(SeqCst), 1);
}

#[test]
fn message_does_not_end_before_the_stream_does() {
    // Each message would be complete for an HTTP/1.1 client, but trailers or a reset may still
    // follow.
    for (status, length, data, visible) in [
        ("201", "4", "paid", "pai"),
        ("201", "0", "", ""),
        ("204", "", "", ""),
        ("304", "", "", ""),
    ] {
        let upstream = FrameUpstream::start(move |peer, stream| {
            let headers = [("content-length", length)];
            peer.head_with(stream, status, &headers[..length.len()], false);
            peer.data(stream, data.as_bytes(), false);
        });
        let proxy = proxy_builder(&upstream).start();

        let mut client = Req::pay("k1").begin(proxy.address());
        if !visible.is_empty() {
            client.next_head().unwrap();
            assert_eq!(client.read_exactly(3), visible.as_bytes());
        }
        assert!(
            client.is_silent_for(Duration::from_millis(300)),
            "{status} {length}"
        );
        assert!(client.raw_socket().0.is_empty());
    }
}
