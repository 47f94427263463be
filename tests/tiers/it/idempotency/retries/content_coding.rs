//! Replays of compressed responses to retries with a different `Accept-Encoding`.

use crate::support::{
    client::{Req, Response, trailer},
    proxy::Proxy,
    repo::repo_root,
    upstream::{Script, Upstream},
};

/// The content of each `payments.*` fixture. It spans several chunks of decoder output.
fn plain() -> Vec<u8> {
    b"{\"amount\":4200}\n".repeat(10_000)
}

fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(repo_root().join("tests/fixtures/content_coding").join(name)).unwrap()
}

/// Stores a response, and returns a function that sends a retry with the given `Accept-Encoding`,
/// if not empty.
fn store(
    headers: &[(&'static str, &'static str)],
    body: &[u8],
) -> impl Fn(&str) -> Response + use<> {
    let (headers, sent) = (headers.to_vec(), body.to_vec());
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(201, &headers, &sent);
    }));
    let proxy = Proxy::builder(&upstream).start();
    assert_eq!(
        proxy
            .send(&Req::pay("k").header("Accept-Encoding", "*"))
            .assert_executed(201)
            .body,
        body
    );
    move |accepted| {
        let retry = if accepted.is_empty() {
            Req::pay("k")
        } else {
            Req::pay("k").header("Accept-Encoding", accepted)
        };
        let response = proxy.send(&retry);
        assert!(response.assert_replayed(201).complete);
        assert_eq!(upstream.executions("k"), 1);
        response
    }
}

#[test]
fn each_coding_is_decoded_for_an_identity_retry() {
    for (coding, file, copies) in [
        ("gzip", "payments.gz", 1),
        ("X-GZIP", "payments.gz", 2),
        ("deflate", "payments.zlib", 1),
        ("deflate", "payments.deflate", 1),
        ("br", "payments.br", 1),
        ("zstd", "payments.zst", 2),
    ] {
        let response = store(
            &[("Content-Encoding", coding)],
            &fixture(file).repeat(copies),
        )("identity");
        assert!(response.body == plain().repeat(copies), "{file}");
        assert_eq!(
            response.header("Content-Length"),
            Some(&*response.body.len().to_string())
        );
        assert_eq!(response.header("Content-Encoding"), None);
    }
}

#[test]
fn accept_encoding_selects_the_body_and_its_headers() {
    let gzip = fixture("payments.gz");
    let retry = store(
        &[
            ("Content-Encoding", "gzip"),
            ("ETag", "\"1\""),
            ("Content-Digest", "sha-256=:AA==:"),
        ],
        &gzip,
    );
    for accepted in ["", "br", "gzip;q=0", "*, gzip ; Q=0.000", "identity, *;q=0"] {
        let response = retry(accepted);
        assert!(response.body == plain(), "{accepted}");
        assert_eq!(
            (
                response.header("ETag"),
                response.has_header("Content-Digest")
            ),
            (Some("W/\"1\""), false)
        );
    }

    for accepted in ["gzip", "br, GZip;q=0.001", "x-gzip", "*", "*;q=0, gzip"] {
        let response = retry(accepted);
        assert!(response.body == gzip, "{accepted}");
        assert_eq!(
            (
                response.header("ETag"),
                response.has_header("Content-Digest")
            ),
            (Some("\"1\""), true)
        );
    }
}

#[test]
fn body_that_cannot_or_must_not_be_decoded_is_replayed_as_stored() {
    let truncated = |file| {
        let bytes = fixture(file);
        bytes[..bytes.len() / 2].to_vec()
    };

    for (coding, cache_control, body) in [
        ("gzip", "private", truncated("payments.gz")),
        ("deflate", "private", truncated("payments.zlib")),
        ("deflate", "private", truncated("payments.deflate")),
        ("br", "private", truncated("payments.br")),
        ("zstd", "private", truncated("payments.zst")),
        ("zstd", "private", fixture("1-gib-of-zeros.zst")),
        ("compress", "private", fixture("payments.gz")),
        ("gzip, br", "private", fixture("payments.gz")),
        ("gzip", "private, no-transform", fixture("payments.gz")),
    ] {
        let response = store(
            &[
                ("Content-Encoding", coding),
                ("Cache-Control", cache_control),
            ],
            &body,
        )("identity");
        assert_eq!(response.header("Content-Encoding"), Some(coding));
        assert!(response.body == body, "{coding}");
    }
}

#[test]
fn decoded_replay_keeps_trailers_except_digests() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(
            201,
            &[
                ("Content-Encoding", "gzip"),
                ("Trailer", "X-Total, Content-Digest"),
            ],
        );
        exchange.chunk(&fixture("payments.gz"));
        exchange.last_chunk(&[("X-Total", "1"), ("Content-Digest", "sha-256=:AA==:")]);
    }));
    let proxy = Proxy::builder(&upstream).start();
    let request = Req::pay("k").header("TE", "trailers");

    proxy
        .send(&request.clone().header("Accept-Encoding", "gzip"))
        .assert_executed(201);

    let response = proxy.send(&request);
    assert!(response.assert_replayed(201).body == plain());
    assert_eq!(
        (trailer(&response, "X-Total"), response.trailers.len()),
        (vec!["1"], 1)
    );
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn identical_retry_gets_identical_bytes_if_the_upstream_ignores_accept_encoding() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(
            201,
            &[("Content-Encoding", "gzip"), ("ETag", "\"1\"")],
            &fixture("payments.gz"),
        );
    }));
    let proxy = Proxy::builder(&upstream).start();

    for request in [
        Req::pay("absent"),
        Req::pay("other").header("Accept-Encoding", "br"),
    ] {
        let [first, replay] = ["executed", "replayed"].map(|status| {
            let response = proxy.send(&request);
            let mut headers = response.assert_marked(201, status).headers_except_date();
            headers
                .iter_mut()
                .for_each(|(name, _)| name.make_ascii_lowercase());
            headers.retain(|(name, _)| !name.starts_with("idempoten"));
            (headers, response.body)
        });
        assert_eq!(first, replay);
        assert_eq!(replay.1, fixture("payments.gz"));
    }
    assert_eq!(upstream.executions_total(), 2);
}
