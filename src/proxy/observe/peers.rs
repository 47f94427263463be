//! Remembers which of the latest requests came through a proxy that `server.trusted_proxies` lacks.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use oncegate_core::idempotency::WallMillis;
use parking_lot::Mutex;

use super::tally::Tally;
use crate::telemetry::timestamp;

/// How many requests count as the latest.
const LATEST_REQUESTS: usize = 1000;

#[derive(Default)]
pub(crate) struct Peers {
    requests: AtomicU64,
    with_placeholder: Mutex<VecDeque<ProxiedRequest>>,
}

/// A request whose client the upstream saw as the placeholder address.
struct ProxiedRequest {
    /// How many requests came before it.
    position: u64,
    peer: IpAddr,
    seen_at: WallMillis,
}

/// The untrusted proxies that have sent a request recently.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UntrustedProxies {
    /// How many of the latest requests each has sent, which may be none.
    pub(crate) requests: BTreeMap<IpAddr, u64>,
    /// The number of latest requests from all peers.
    pub(crate) total: u64,
}

impl Peers {
    /// Counts a request. `untrusted_proxy` is its peer, if that gets the placeholder.
    pub(in crate::proxy) fn record(&self, untrusted_proxy: Option<IpAddr>) {
        let position = self.requests.fetch_add(1, Relaxed);
        let Some(peer) = untrusted_proxy else {
            return;
        };

        let mut proxied = self.with_placeholder.lock();
        if proxied.len() == LATEST_REQUESTS {
            proxied.pop_front();
        }
        proxied.push_back(ProxiedRequest {
            position,
            peer: peer.to_canonical(),
            seen_at: timestamp::now(),
        });
    }

    pub(crate) fn untrusted_proxies(&self, now: WallMillis) -> UntrustedProxies {
        let proxied = self.with_placeholder.lock();
        let all = self.requests.load(Relaxed);
        let total = all.min(LATEST_REQUESTS as u64);

        let recent = proxied.iter().filter(|one| Tally::covers(one.seen_at, now));
        let mut requests = BTreeMap::from_iter(recent.map(|one| (one.peer, 0)));

        // Older requests count too. `total` has no age limit, so on a quiet instance the recent ones
        // alone could never be a majority.
        for one in proxied.iter().filter(|one| one.position >= all - total) {
            requests.entry(one.peer).and_modify(|count| *count += 1);
        }
        UntrustedProxies { requests, total }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROXY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 7));

    fn after(runs: &[(usize, Option<IpAddr>)]) -> Peers {
        let peers = Peers::default();
        for &(count, peer) in runs {
            for _ in 0..count {
                peers.record(peer);
            }
        }
        peers
    }

    #[test]
    fn only_the_latest_requests_count() {
        for (runs, from_proxy, total) in [
            ([(3, None), (7, Some(PROXY))], 7, 10),
            ([(5000, None), (600, Some(PROXY))], 600, 1000),
            ([(5000, Some(PROXY)), (600, None)], 400, 1000),
            ([(1, Some(PROXY)), (5000, None)], 0, 1000),
        ] {
            let requests = BTreeMap::from([(PROXY, from_proxy)]);
            assert_eq!(
                after(&runs).untrusted_proxies(timestamp::now()),
                UntrustedProxies { requests, total }
            );
        }
    }

    #[test]
    fn silent_proxy_is_forgotten() {
        let peers = after(&[(10, Some(PROXY))]);

        let later = WallMillis(timestamp::now().0 + 16 * 60_000);
        assert_eq!(peers.untrusted_proxies(later).requests, BTreeMap::new());
    }
}
