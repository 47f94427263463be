//! Decides how far the other end of a connection is trusted.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use oncegate_core::idempotency::{PeerKind, ReceivedRequest, identity::received::needs_trust};

use crate::{
    proxy::{ConfigSnapshot, Settings},
    upstream::headers::Placeholder,
};

impl Settings {
    /// Returns whether the peer is in `server.trusted_proxies`. Unix socket peers, which have no
    /// address, are always trusted.
    pub(crate) fn trusts(&self, peer: Option<IpAddr>) -> bool {
        let mut networks = self.trusted_proxies.iter();
        peer.is_none_or(|address| networks.any(|network| network.contains(&address)))
    }

    /// Returns the line of the configuration file that trusts `peers` as well.
    pub(crate) fn trusted_proxies_with(&self, peers: impl IntoIterator<Item = IpAddr>) -> String {
        let listed = self.trusted_proxies.iter().copied();
        let networks = listed.chain(peers.into_iter().map(Into::into));

        // The quotes are single, so that the line can be copied from a JSON log.
        let quoted = Vec::from_iter(networks.map(|network| format!("'{network}'")));
        format!("trusted_proxies = [{}]", quoted.join(", "))
    }
}

pub(super) fn kind_of(settings: &Settings, peer: Option<IpAddr>) -> PeerKind {
    if settings.trusts(peer) {
        return PeerKind::Trusted;
    }

    // The rest of 127.0.0.0/8 is not local in this sense. An upstream that ignores the headers of
    // Istio's 127.0.0.6 would believe them once they come from oncegate's 127.0.0.1.
    match peer.map(|address| address.to_canonical()) {
        Some(IpAddr::V4(Ipv4Addr::LOCALHOST) | IpAddr::V6(Ipv6Addr::LOCALHOST)) => PeerKind::Local,
        Some(_) | None => PeerKind::Untrusted,
    }
}

/// Returns the placeholder for the clients of a proxy whose forwarding headers are dropped. Warns
/// about that once, because the upstream then cannot tell those clients apart.
pub(super) fn placeholder_for(
    config: &ConfigSnapshot,
    peer: IpAddr,
    received: &ReceivedRequest,
) -> Option<Placeholder> {
    let sent = received.sent_by_unlisted_proxy()?;
    match received.peer {
        PeerKind::Untrusted => {}
        PeerKind::Trusted | PeerKind::Local => return None,
    }

    config.untrusted_peer_warning.call_once(|| {
        let header = sent.keys().find(|name| needs_trust(name));
        let line = config.settings.trusted_proxies_with([peer]);
        tracing::warn!(
            %peer, header = header.map(tracing::field::display),
            "dropped a forwarding header from an untrusted peer; only if this peer is your load \
             balancer, set `{line}` in [server] (or --trusted-proxies, or \
             ONCEGATE_TRUSTED_PROXIES)"
        );
    });
    Placeholder::for_untrusted(peer, sent)
}
