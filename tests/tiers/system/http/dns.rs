//! A host name in `upstream.url` whose addresses change while the old ones stay up and their
//! connections stay busy.

mod diagnosis;
mod network;
mod restarts;

use self::network::Network;
use crate::support::{client::Req, h2_upstream::FrameUpstream, upstream::Upstream};

fn follows_dns(
    http: &str,
    urls: [String; 3],
    executions: impl Fn() -> [usize; 3],
    is_pooled: impl Fn() -> bool,
) {
    let network = Network::new("127.0.0.2 127.0.0.3");
    let _hosts = [
        network.host("127.0.0.2", &urls[0]),
        network.host("127.0.0.3", &urls[1]),
        network.host("127.0.0.4", &urls[2]),
    ];
    let proxy = network
        .proxy(&network.url("http"))
        .set("upstream", &format!("http = {http:?}"))
        .set(
            "upstream",
            if http == "2" {
                "idle_reuse = \"60s\""
            } else {
                "idle_reuse = \"2s\""
            },
        )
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

    network.list("127.0.0.4");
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
