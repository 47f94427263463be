//! Connections that are not reused must not use up the local ports. `benches/run ports` measures
//! that under load.

use std::{
    io::Write,
    net::{SocketAddr, TcpListener},
    thread,
};

use crate::support::{
    client::Req,
    http1::{MessageReader, Socket},
    proxy::ProxyBuilder,
    sync::Latch,
    upstream::{Script, Upstream},
};

/// The number of ports that oncegate uses in turn.
const PORTS: usize = 4096;

/// Returns a configuration without reuse. Linux connects 0.0.0.0 to this machine, but oncegate
/// takes it for a remote address.
fn remote_without_reuse(upstream: SocketAddr) -> ProxyBuilder {
    let url = format!("http://0.0.0.0:{}", upstream.port());
    ProxyBuilder::new(&url)
}

/// Answers one request on each of `count` connections, and lets the proxy close first, which leaves
/// its side in `TIME_WAIT`. Returns the proxy's ports.
fn serve(listener: &TcpListener, count: usize) -> Vec<u16> {
    let mut ports = Vec::new();
    for _ in 0..count {
        let (stream, peer) = listener.accept().unwrap();
        ports.push(peer.port());

        let mut reader = MessageReader::new(Socket::Tcp(stream));
        reader.head().unwrap();
        let response = b"HTTP/1.1 204 No Content\r\n\r\n";
        reader.socket_mut().write_all(response).unwrap();
        while reader.fill() {}
    }
    ports
}

#[test]
fn ports_of_closed_connections_are_used_again_in_turn() {
    const REPEATS: usize = 1000;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let builder = remote_without_reuse(listener.local_addr().unwrap());
    let proxy = builder.start();
    let server = thread::spawn(move || serve(&listener, PORTS + REPEATS));

    let mut client = proxy.connect();
    for _ in 0..PORTS + REPEATS {
        client.send(&Req::get("/").bytes());
        assert_eq!(client.response().status, 204);
    }

    // The other tests can hold most of these ports, and the kernel then chooses instead. Its own
    // choice repeats the port of that very turn about once in 14,000 connections.
    let ports = server.join().unwrap();
    let is_repeated = |&index: &usize| ports[index] == ports[PORTS + index];
    let repeated = (0..REPEATS).filter(is_repeated).count();
    assert!(repeated >= 10, "only {repeated} ports were used again");
}

/// A reset would also free the port, but would discard the bytes that are still in transit.
#[test]
fn upstream_that_responds_first_can_read_the_body_after_the_close() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        exchange.respond(202, &[], b"");
        script_latch.wait();
        exchange.read_body();
        if exchange.request.body.complete {
            exchange.execute();
        }
    }));
    let proxy = remote_without_reuse(upstream.address()).start();

    let request = Req::pay("early").body(vec![b'x'; 150_000]);
    proxy.send(&request).assert_executed(202);
    proxy.send(&request).assert_replayed(202);

    latch.open();
    upstream.wait_executions(1);
    assert_eq!(upstream.requests().len(), 1);
}
