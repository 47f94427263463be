//! Servers in protected mode say why they refuse a client, so no request bypasses them.

use std::fs;

use super::{tls::tls_lines, *};
use crate::support::{
    doctor::doctor,
    isolation::{REMOTE_ADDRESS, with_remote_address},
    upstream::refused_port,
};

/// A server closes the connection right after its rejection, so reading that is a race.
const REPETITIONS: usize = 10;

#[derive(Clone, Copy)]
enum Topology {
    Standalone,
    Sentinel,
    Cluster,
}

impl Topology {
    /// Starts a server in protected mode, with `extra_lines` in its configuration.
    fn start(self, extra_lines: &str, authority: &TestCa) -> RedisServer {
        let lines = format!("bind 127.0.0.1 {REMOTE_ADDRESS}\nprotected-mode yes\n{extra_lines}");
        let start_server = |lines: String| {
            let file = authority.path("redis.conf");
            fs::write(&file, lines).unwrap();
            RedisServer::start_with(&["--include", file.to_str().unwrap()])
        };

        match self {
            Self::Standalone => start_server(lines),
            Self::Sentinel => RedisServer::start_sentinel(&[&lines]),
            Self::Cluster => start_server(format!(
                "{lines}cluster-enabled yes\ncluster-port {}\n",
                refused_port()
            )),
        }
    }

    /// A list also has a server that is down, whose error must not hide the rejection.
    fn url(self, scheme: &str, port: u16) -> String {
        let server = format!("{REMOTE_ADDRESS}:{port}");
        let list = format!("{server},{REMOTE_ADDRESS}:{}", refused_port());

        match self {
            Self::Standalone => format!("{scheme}://{server}/0"),
            Self::Sentinel => format!("{scheme}+sentinel://{list}/mymaster/0"),
            Self::Cluster => format!("{scheme}+cluster://{list}"),
        }
    }

    fn expect_rejection_with_and_without_tls(self) {
        let (authority, tls_port) = (TestCa::new(), refused_port());
        authority.issue("server", REMOTE_ADDRESS);
        let mut server = self.start(&tls_lines(&authority, tls_port), &authority);

        for url in [
            self.url("redis", server.port()),
            self.url("rediss", tls_port),
        ] {
            let upstream = Upstream::payments();
            let mut builder = long_lease_proxy_on(&url, &upstream)
                .defaults("store_down = 'bypass'")
                .skip_ready_wait();
            if url.starts_with("rediss") {
                builder = trusting(builder, &authority);
            }

            expect_doctor_and_startup_to_fail(&builder);

            // Only an instance that starts during an outage keeps running.
            server.kill();
            let proxy = builder.start();
            proxy.wait_log_text("refused");
            server.restart();

            proxy.wait_log_text("in protected mode");
            expect_20_refusals(&proxy, &upstream);
        }
    }
}

fn expect_doctor_and_startup_to_fail(builder: &ProxyBuilder) {
    for _ in 0..REPETITIONS {
        let (code, log) = builder.start_expecting_exit();
        assert_eq!(code, 69, "{log}");
        assert!(log.contains("in protected mode"), "{log}");

        let (_, rows) = doctor(&builder.file());
        let has_cause = |row: &serde_json::Value| row.to_string().contains("in protected mode");
        assert!(rows.iter().any(has_cause), "{rows:?}");
    }
}

#[test]
fn protected_redis_is_not_bypassed() {
    with_remote_address(|| Topology::Standalone.expect_rejection_with_and_without_tls());
}

#[test]
fn protected_sentinel_is_not_bypassed() {
    with_remote_address(|| Topology::Sentinel.expect_rejection_with_and_without_tls());
}

#[test]
fn protected_cluster_is_not_bypassed() {
    with_remote_address(|| Topology::Cluster.expect_rejection_with_and_without_tls());
}
