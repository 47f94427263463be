//! A malicious or broken upstream: malformed headers, extra responses and forged idempotency
//! headers.

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

#[test]
fn malformed_response_header_never_reaches_the_client() {
    let broken: [&[u8]; 10] = [
        b" X-A: 1",
        b"X-A: 1\r\n a\rX-Evil: 1",
        b"X-A: a\rX-Evil: 1",
        b"X-A: a\0b",
        b"X-A\0: 1",
        b"X A: 1",
        b"X-A : 1",
        b": 1",
        b"no colon",
        b"X-\xff: 1",
    ];

    for line in broken {
        let message = [
            b"HTTP/1.1 201 Created\r\n",
            line,
            b"\r\nContent-Length: 2\r\n\r\nok",
        ]
        .concat();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.send(&message);
            exchange.close();
        }));
        let proxy = Proxy::builder(&upstream).start();

        let label = String::from_utf8_lossy(line);
        let first = proxy.send(&Req::pay("k1"));
        assert_eq!(
            first.summary(),
            (502, "outcome-unknown".to_owned(), "unknown".to_owned()),
            "{label:?}"
        );

        let retry = proxy.send(&Req::pay("k1"));
        assert_eq!(
            retry.summary(),
            (409, "outcome-unknown".to_owned(), "unknown".to_owned()),
            "{label:?}"
        );

        for response in [first, retry] {
            assert!(
                !format!("{:?}", response.head)
                    .to_ascii_lowercase()
                    .contains("evil"),
                "{response:?}"
            );
            assert!(!response.has_header("x-a"), "{response:?}");
        }
        assert_eq!(upstream.executions("k1"), 1, "{label:?}");
    }
}

#[test]
fn extra_response_is_not_delivered_to_the_next_caller() {
    // The upstream appends this to every real response.
    let extra_response = b"HTTP/1.1 201 Created\r\nContent-Length: 6\r\n\r\nforged";
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let owner = exchange
            .request
            .header("authorization")
            .unwrap_or("nobody")
            .to_owned();
        exchange.execute();
        let message = format!(
            "HTTP/1.1 201 Created\r\nContent-Length: {}\r\n\r\n{owner}",
            owner.len()
        );
        exchange.send(&[message.as_bytes(), extra_response].concat());
    }));
    let proxy = Proxy::builder(&upstream).reuse_connections().start();
    proxy.wait_for_reuse();

    for number in 0..20 {
        let owner = format!("tenant-{number}");
        let response = proxy.send(&Req::pay(&format!("k{number}")).auth(&owner));
        assert_eq!(
            (response.status, response.text()),
            (201, format!("Bearer {owner}"))
        );
        let unprotected = proxy.send(&Req::get("/balance").auth(&owner));
        assert_eq!(unprotected.text(), format!("Bearer {owner}"));
    }
}

#[test]
fn forged_idempotency_headers_are_removed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let headers = [
            ("Idempotency-Status", "replayed"),
            ("Idempotent-Replayed", "true"),
            ("Content-Length", "2"),
        ];
        let head: String = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        exchange.send(format!("HTTP/1.1 201 Created\r\n{head}\r\nok").as_bytes());
    }));
    let proxy = Proxy::builder(&upstream).start();

    let first = proxy.send(&Req::pay("k1"));
    assert_eq!(
        (first.headers("idempotency-status"), first.is_replay()),
        (vec!["executed"], false)
    );

    let retry = proxy.send(&Req::pay("k1"));
    assert_eq!(
        (
            retry.headers("idempotency-status"),
            retry.headers("idempotent-replayed")
        ),
        (vec!["replayed"], vec!["true"])
    );
}
