//! Decides how far the other end of a connection is trusted, and takes from its request the headers
//! that oncegate must not believe.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use http::{HeaderMap, HeaderName};
use oncegate_core::idempotency::{
    identity::caller::{PeerTrust, strip_untrusted_headers},
    message::request::{filter_headers, remove_headers},
};

use crate::{
    proxy::{ConfigSnapshot, Settings},
    upstream::headers::{self, PeerKind, Placeholder},
};

/// The peer of one request.
pub(super) struct Peer {
    /// `None` on a Unix socket.
    pub(super) address: Option<IpAddr>,
    pub(super) kind: PeerKind,
    /// Set if the peer seems to be a proxy that is missing from `server.trusted_proxies`.
    pub(super) placeholder: Option<Placeholder>,
    /// A local peer's `Forwarded` and `X-Forwarded-Host`, which the upstream gets.
    pub(super) local_hosts: Option<HeaderMap>,
}

impl Peer {
    /// Removes from `headers` what only a trusted peer may tell oncegate. If that may include a
    /// forwarding header, `before_removal` sees the headers first.
    pub(super) fn inspect(
        config: &ConfigSnapshot,
        address: Option<IpAddr>,
        headers: &mut HeaderMap,
        before_removal: impl FnOnce(&HeaderMap),
    ) -> Self {
        let mut peer = Self {
            address,
            kind: kind_of(&config.settings, address),
            placeholder: None,
            local_hosts: None,
        };

        if peer.kind != PeerKind::Trusted
            && let Some(address) = address
            && let Some(header) = headers.keys().find(|name| needs_trust(name))
        {
            before_removal(headers);
            if peer.kind == PeerKind::Untrusted {
                warn_about_untrusted_peer(config, address, header);
                peer.placeholder = Placeholder::for_untrusted(address, headers);
            } else if headers.keys().any(names_host) {
                peer.local_hosts = Some(filter_headers(headers, names_host));
            }

            // The caller tag must not cover a host that the upstream is not told. A lookup or a
            // probe would ask one tenant, and its answer would be applied to the record of another.
            // A local peer's hosts are removed too, so that its caller tags match older records.
            remove_headers(headers, names_host);
        }

        // A `trusted-header:NAME` identifies the caller, so only a trusted proxy may set it. This
        // applies on every route, because the upstream may trust it too.
        let trusted_headers = &config.settings.trusted_headers;
        if !trusted_headers.is_empty() {
            let trust = match peer.kind {
                PeerKind::Trusted => PeerTrust::Trusted,
                PeerKind::Local | PeerKind::Untrusted => PeerTrust::Untrusted,
            };
            strip_untrusted_headers(headers, trusted_headers, trust);
        }
        peer
    }

    /// Returns the address of a peer that gets the placeholder.
    pub(super) fn untrusted_proxy(&self) -> Option<IpAddr> {
        self.placeholder.and(self.address)
    }
}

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

fn kind_of(settings: &Settings, peer: Option<IpAddr>) -> PeerKind {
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

/// Returns whether `name` is a forwarding header that some peers may set. A name with underscores,
/// such as `X_Forwarded_For`, is dropped from every peer, so trust would not help.
fn needs_trust(name: &HeaderName) -> bool {
    headers::is_forwarding(name) && !name.as_str().contains('_')
}

fn names_host(name: &HeaderName) -> bool {
    matches!(name.as_str(), "forwarded" | "x-forwarded-host")
}

/// Warns once that an untrusted peer's forwarding header, such as `X-Forwarded-For`, is dropped.
/// If the peer is a load balancer, the upstream then cannot tell its clients apart.
fn warn_about_untrusted_peer(config: &ConfigSnapshot, peer: IpAddr, header: &HeaderName) {
    config.untrusted_peer_warning.call_once(|| {
        let line = config.settings.trusted_proxies_with([peer]);
        tracing::warn!(
            %peer, %header,
            "dropped a forwarding header from an untrusted peer; only if this peer is your load \
             balancer, set `{line}` in [server] (or --trusted-proxies, or \
             ONCEGATE_TRUSTED_PROXIES)"
        );
    });
}
