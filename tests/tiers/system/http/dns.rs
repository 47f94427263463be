//! A host name in `upstream.url` whose addresses change while the old ones stay up and their
//! connections stay busy.

use std::{
    fs, io,
    net::{TcpListener, TcpStream},
    process::Command,
    thread,
};

use crate::support::{
    client::Req, h2_upstream::FrameUpstream, port::ReservedPort, proxy::ProxyBuilder,
    repo::repo_root, upstream::Upstream,
};

/// Makes the server at `url` available at another address, because all addresses of a name share
/// one port.
fn relay(listener: TcpListener, url: &str) {
    let target = url.trim_start_matches("http://").to_owned();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, server) = (client.unwrap(), TcpStream::connect(&target).unwrap());
            for (mut from, mut to) in [
                (client.try_clone().unwrap(), server.try_clone().unwrap()),
                (server, client),
            ] {
                to.set_nodelay(true).unwrap();
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
}

fn follows_dns(
    http: &str,
    urls: [String; 3],
    executions: impl Fn() -> [usize; 3],
    is_pooled: impl Fn() -> bool,
) {
    let reserved = ReservedPort::new();
    let port = reserved.address.port();
    for (host, url) in ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
        .into_iter()
        .zip(&urls)
    {
        relay(TcpListener::bind((host, port)).unwrap(), url);
    }
    let builder = ProxyBuilder::new(&format!("http://api.test:{port}"));
    let (library, dns) = (builder.dir().join("fake_dns.so"), builder.dir().join("dns"));
    let source = repo_root().join("tests/fixtures/fake_dns.c");
    assert!(
        Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source])
            .status()
            .unwrap()
            .success()
    );
    fs::write(&dns, "127.0.0.2 127.0.0.3").unwrap();
    let proxy = builder
        .set("upstream", &format!("http = {http:?}"))
        .set(
            "upstream",
            if http == "2" {
                "idle_reuse = \"60s\""
            } else {
                "idle_reuse = \"2s\""
            },
        )
        .env("LD_PRELOAD", library.to_str().unwrap())
        .env("FAKE_DNS", dns.to_str().unwrap())
        .start();
    let mut sent = 0;
    let mut pay = || {
        sent += 1;
        proxy
            .send(&Req::pay(&format!("k{sent}")))
            .assert_executed(201);
    };

    // The first request takes no turn if it arrives before the first DNS lookup has finished.
    pay();
    let [first, second, _] = executions();
    (0..26).for_each(|_| pay());
    assert_eq!(executions(), [first + 13, second + 13, 0]);

    proxy.wait_until("connections are reused", || {
        pay();
        is_pooled()
    });

    fs::write(&dns, "127.0.0.4").unwrap();
    proxy.wait_until("the new address is used", || {
        pay();
        executions()[2] == 1
    });
    let [first, second, _] = executions();
    (0..50).for_each(|_| pay());
    assert_eq!(executions(), [first, second, 51]);
    assert_eq!(first + second + 51, sent);
}

#[test]
fn http1_requests_follow_dns() {
    let upstreams = [(); 3].map(|()| Upstream::payments());
    let executions = || upstreams.each_ref().map(Upstream::executions_total);
    let is_pooled = || {
        upstreams[..2]
            .iter()
            .all(|upstream| upstream.last_request().is_reused)
    };

    follows_dns(
        "1.1",
        upstreams.each_ref().map(Upstream::url),
        executions,
        is_pooled,
    );
}

#[test]
fn http2_requests_follow_dns() {
    let upstreams = [(); 3].map(|()| FrameUpstream::start(|writer, stream| writer.pay(stream)));
    let executions = || upstreams.each_ref().map(FrameUpstream::executions);
    follows_dns(
        "2",
        upstreams.each_ref().map(FrameUpstream::url),
        executions,
        || true,
    );
    assert_eq!(upstreams.each_ref().map(FrameUpstream::connections), [1; 3]);
}
