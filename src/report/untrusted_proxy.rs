//! Decides which peers the report asks to list in `server.trusted_proxies`, and how urgently.

use std::net::IpAddr;

use super::traffic::MIN_ANSWERS;
use crate::proxy::{Settings, observe::peers::UntrustedProxies};

pub(super) struct UntrustedProxy {
    /// The untrusted proxy with the most requests.
    pub(super) peer: IpAddr,
    /// Whether most of the latest requests came through untrusted proxies.
    pub(super) has_most_requests: bool,
    pub(super) remedy: String,
}

impl UntrustedProxy {
    pub(super) fn find(seen: UntrustedProxies, settings: &Settings) -> Option<Self> {
        let UntrustedProxies {
            mut requests,
            total,
        } = seen;
        // A reload may have listed a peer since.
        requests.retain(|&peer, _| !settings.trusts(Some(peer)));

        let (&peer, &most) = requests.iter().max_by_key(|&(_, count)| count)?;
        let proxied: u64 = requests.values().sum();

        // The nodes of a load balancer share its requests. A stranger beside them has far fewer,
        // and must not end up in a line that the operator copies.
        requests.retain(|&other, count| other == peer || *count * 2 > most);
        let condition = match requests.len() {
            1 => "that peer is your proxy",
            _ => "these peers are your proxies",
        };
        let line = settings.trusted_proxies_with(requests.into_keys());

        Some(Self {
            peer,
            has_most_requests: proxied >= MIN_ANSWERS && proxied * 2 > total,
            remedy: format!(
                "only if {condition}, set `{line}` in [server] \
                 (docs/troubleshooting.md#every-client-has-the-same-address)"
            ),
        })
    }
}
