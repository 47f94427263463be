//! A Redis without TLS, behind a proxy that ends TLS for it.

use std::fs;

use super::{
    maxclients::{expect_refusals_until, fill, raise_limit},
    program::Program,
    *,
};
use crate::support::{
    client::{Client, parallel},
    example_api::KillOnDrop,
    port::ReservedPort,
};

const PROGRAMS: [Program; 2] = [Program::Stunnel, Program::HaProxy];

struct TlsProxy {
    _process: KillOnDrop,
    port: ReservedPort,
    authority: TestCa,
}

impl TlsProxy {
    fn start(program: Program, redis: &RedisServer) -> Self {
        let (authority, port) = (TestCa::new(), ReservedPort::new());
        authority.issue("server", "127.0.0.1");
        let pem = ["server.crt", "server.key"].map(|file| fs::read(authority.path(file)).unwrap());
        fs::write(authority.path("server.pem"), pem.concat()).unwrap();

        let (listen, target) = (port.address, redis.address().tcp());
        let config = match program {
            Program::Stunnel => format!(
                "foreground = quiet\nsyslog = no\n\
                 [redis]\naccept = {listen}\nconnect = {target}\ncert = server.pem\n"
            ),
            Program::HaProxy => format!(
                "global\nmaxconn 100\n\
                 listen redis\nretries 0\nbind {listen} ssl crt server.pem\n\
                 server redis {target}\n"
            ),
        };

        Self {
            _process: program.start(authority.path("").as_ref(), &config, listen),
            port,
            authority,
        }
    }

    fn oncegate(&self, upstream: &Upstream) -> ProxyBuilder {
        let url = format!("rediss://{}/0", self.port.address);
        trusting(long_lease_proxy_on(&url, upstream), &self.authority)
    }
}

#[test]
fn full_redis_is_not_bypassed() {
    for program in PROGRAMS {
        // Redis closes the connection right after its rejection, so reading that is a race.
        parallel(5, |_| {
            let (redis, upstream) = (RedisServer::start(), Upstream::payments());
            let mut only_client = fill(&redis);
            let tls_proxy = TlsProxy::start(program, &redis);

            let log = expect_refusals_until(tls_proxy.oncegate(&upstream), &upstream, || {
                raise_limit(&mut only_client);
            });

            assert!(log.contains("raise maxclients in Redis"), "{log}");
        });
    }
}

#[test]
fn dead_redis_is_bypassed() {
    for program in PROGRAMS {
        let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
        let tls_proxy = TlsProxy::start(program, &redis);
        redis.kill();

        let proxy = tls_proxy
            .oncegate(&upstream)
            .defaults("store_down = 'bypass'")
            .skip_ready_wait()
            .start();

        proxy
            .send_until_not(&Req::pay("k1"), "store-unavailable")
            .assert_marked(201, "unprotected");
        assert_eq!(upstream.executions_total(), 1);
    }
}

/// This Redis answers the first `PING` with an error that is no rejection of the connection.
#[test]
fn redis_with_a_password_works() {
    for program in PROGRAMS {
        let redis = RedisServer::start_with(&["--requirepass", "secret"]);
        let (tls_proxy, upstream) = (TlsProxy::start(program, &redis), Upstream::payments());

        let proxy = tls_proxy
            .oncegate(&upstream)
            .set("store", "password = 'secret'")
            .start();

        proxy.send(&Req::pay("k1")).assert_executed(201);
        proxy.send(&Req::pay("k1")).assert_replayed(201);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn first_reply_may_take_longer_than_the_store_timeout() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let tls_proxy = TlsProxy::start(Program::Stunnel, &redis);

    // The pause stands for a proxy that is slow to connect to Redis.
    let mut admin = Client::connect(&redis.address());
    admin.send(b"CLIENT PAUSE 2500\r\n");
    admin.read_until(b"+OK\r\n");
    let proxy = tls_proxy.oncegate(&upstream).start();

    assert_eq!(proxy.log_count("cannot be reached"), 0);
}
