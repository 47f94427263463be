//! Gigabyte-sized bodies stream in both directions with bounded memory, even to a slow reader.

use std::{
    io::{Read, Write},
    sync::Arc,
    time::Duration,
};

use crate::support::{
    client::Req,
    http1::DEADLINE,
    proxy::Proxy,
    sync::{Latch, Watched},
    upstream::{Script, Upstream},
};

const GIB: u64 = 1 << 30;
const MIB: u64 = 1 << 20;

const MAX_PEAK_MEMORY: u64 = 64 * MIB;

/// Writes `total` bytes. Returns false if the peer disconnects.
fn write_filler(socket: &mut impl Write, total: u64) -> bool {
    let block = vec![b'x'; 256 * 1024];
    let mut remaining = total;
    while remaining > 0 {
        let n = usize::try_from(remaining.min(block.len() as u64)).unwrap();
        if socket.write_all(&block[..n]).is_err() {
            return false;
        }
        remaining -= n as u64;
    }
    true
}

/// Reads until `total` bytes have arrived, counting `buffered` bytes as already read. Returns the
/// count.
fn read_and_discard(socket: &mut impl Read, buffered: usize, total: u64) -> u64 {
    let mut buffer = vec![0; 256 * 1024];
    let mut read = buffered as u64;
    while read < total {
        match socket.read(&mut buffer) {
            Ok(0) | Err(_) => break,
            Ok(n) => read += n as u64,
        }
    }
    read
}

#[test]
fn gigabyte_upload_to_slow_upstream() {
    let slow = Latch::new();
    let waiting = slow.clone();
    let received = Arc::new(Watched::new(0));
    let counted = Arc::clone(&received);
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        let length: u64 = exchange
            .request
            .header("content-length")
            .unwrap()
            .parse()
            .unwrap();
        // Delay reading until backpressure blocks the client.
        waiting.wait();
        let (buffered, socket) = exchange.raw_socket();
        let read = read_and_discard(socket, buffered.len(), length);
        counted.update(|count| *count = read);
        exchange.respond(200, &[], b"thanks");
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.connect();
    client.send(
        &Req::new("PUT", "/up")
            .header("Content-Length", &GIB.to_string())
            .head_bytes(),
    );
    let (_, socket) = client.raw_socket();
    let written = write_until_blocked(socket);
    assert!(
        written < 64 * MIB,
        "the proxy accepted {written} bytes while the upstream was not reading"
    );

    slow.open();
    assert!(write_filler(socket, GIB - written));
    assert_eq!(client.response().text(), "thanks");
    assert_eq!(*received.lock(), GIB);
    assert!(
        proxy.peak_memory() < MAX_PEAK_MEMORY,
        "peak memory was {} MiB",
        proxy.peak_memory() / MIB
    );
}

#[test]
fn slow_but_steady_upstream_does_not_time_out() {
    const LENGTH: usize = 2 << 20;
    let upstream = Upstream::start(Script::on_head(|exchange| {
        let (buffered, socket) = exchange.raw_socket();
        let (mut read, mut chunk) = (buffered.len(), [0; 16 << 10]);
        while read < LENGTH {
            read += socket.read(&mut chunk).unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
        exchange.respond(200, &[], b"thanks");
    }));
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"3s\"")
        .start();

    let upload = Req::new("PUT", "/up").body(vec![b'x'; LENGTH]);
    assert_eq!(proxy.send(&upload).text(), "thanks");
}

#[test]
fn gigabyte_download_to_slow_client() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {GIB}\r\n\r\n").as_bytes());
        let (_, socket) = exchange.raw_socket();
        write_filler(socket, GIB);
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = Req::get("/down").begin(proxy.address());
    let (head, _) = client.final_head().unwrap();
    assert_eq!(head.value("content-length"), Some(GIB.to_string().as_str()));

    // Delay reading until the buffers are full.
    let mut last = 0;
    proxy.wait_until("memory use stops growing", || {
        let now = proxy.peak_memory();
        let unchanged = now == last;
        last = now;
        unchanged
    });
    let (buffered, socket) = client.raw_socket();
    assert_eq!(read_and_discard(socket, buffered.len(), GIB), GIB);
    assert!(
        proxy.peak_memory() < MAX_PEAK_MEMORY,
        "peak memory was {} MiB",
        proxy.peak_memory() / MIB
    );
}

#[test]
fn large_protected_response_is_streamed() {
    const SIZE: u64 = 256 * MIB;
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {SIZE}\r\n\r\n").as_bytes());
        let (_, socket) = exchange.raw_socket();
        write_filler(socket, SIZE);
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = Req::pay("k1").begin(proxy.address());
    let (head, _) = client.final_head().unwrap();
    assert_eq!(head.value("idempotency-status"), Some("executed"));
    let (buffered, socket) = client.raw_socket();
    assert_eq!(read_and_discard(socket, buffered.len(), SIZE), SIZE);

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions("k1"), 1);
    assert!(
        proxy.peak_memory() < MAX_PEAK_MEMORY,
        "peak memory was {} MiB",
        proxy.peak_memory() / MIB
    );
}

#[test]
fn slow_reader_does_not_block_other_clients() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target == "/large" {
            exchange.send(
                format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", 64 * MIB).as_bytes(),
            );
            let (_, socket) = exchange.raw_socket();
            write_filler(socket, 64 * MIB);
        } else {
            exchange.pay();
        }
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut slow = Req::get("/large").begin(proxy.address());
    slow.final_head().unwrap();
    for index in 0..20 {
        proxy
            .send(&Req::pay(&format!("k{index}")))
            .assert_executed(201);
    }

    let (buffered, socket) = slow.raw_socket();
    assert_eq!(read_and_discard(socket, buffered.len(), 64 * MIB), 64 * MIB);
}

/// Writes until the socket blocks, and returns the number of bytes written.
fn write_until_blocked(socket: &mut crate::support::http1::Socket) -> u64 {
    socket.set_write_timeout(Some(Duration::from_millis(300)));
    let block = vec![b'x'; 64 * 1024];
    let mut written = 0;
    while let Ok(n) = socket.write(&block) {
        written += n as u64;
    }
    socket.set_write_timeout(Some(DEADLINE));
    written
}
