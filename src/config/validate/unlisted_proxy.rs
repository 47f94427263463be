//! Checks that a file without a trusted proxy does not depend on one.
//!
//! `caller_headers` and `forward_auth.headers` need none, because the sender hash covers a local
//! peer's hosts.

use http::HeaderName;
use oncegate_core::idempotency::{
    FieldSource, PeerKind, Policy,
    identity::received::needs_trust,
    policy::{ReferenceSource, ScopeSource, probe_plan::Placeholder},
};

use super::{fields::header_of, key_sources, warnings::is_loopback};
use crate::{
    config::{
        file::{ConfigFile, Rules},
        sink::Sink,
        value::{Span, later_span},
    },
    proxy::ListenAddress,
};

const HINT: &str = "in `[server]`, list the proxies that set this header: `trusted_proxies = \
    [\"10.0.0.7/32\"]`; that can change record IDs, so a retry may execute again";

/// Checks `policy`, which was built from `rules`. Their fingerprint has the headers of `when`.
pub(super) fn check(rules: &Rules, policy: &Policy, file: &ConfigFile, sink: &mut Sink) {
    let proxies = &file.server.trusted_proxies;
    // Peers on a Unix socket are always trusted.
    let ListenAddress::Tcp(listen) = &file.server.listen.value else {
        return;
    };
    if !proxies.value.is_empty() || sink.is_invalid(proxies) {
        return;
    }

    let is_hidden = |name: &HeaderName| PeerKind::Local.hides(name, &[]);
    for entry in &rules.reference.value {
        if let ReferenceSource::Field(FieldSource::Header(name)) = &entry.value
            && is_hidden(name)
        {
            let message = format!("`{name}` is never stored without `server.trusted_proxies`");
            sink.warning(entry.span.clone(), message).hint(HINT);
        }
    }

    let mut refuse = |source: String, span: &Option<Span>| {
        let span = later_span(span.as_ref(), proxies.span.as_ref());
        let message = format!("`{source}` requires `server.trusted_proxies`");
        sink.error(span, message).hint(HINT);
    };
    for entry in &rules.scope.value {
        let is_trusted_header = matches!(entry.value, ScopeSource::TrustedHeader(_));
        if is_trusted_header || header_of(&entry.value).is_some_and(is_hidden) {
            refuse(entry.value.to_string(), &entry.span);
        }
    }
    for entry in &key_sources::effective(rules, file).value {
        for field in entry.value.fields() {
            if matches!(field, FieldSource::Header(name) if is_hidden(name)) {
                refuse(field.to_string(), &entry.span);
            }
        }
    }
    for entry in &rules.fingerprint.headers.value {
        if is_hidden(&entry.value) {
            refuse(format!("header:{}", entry.value), &entry.span);
        }
    }

    // The upstream gets no forwarding header of a peer on another host. A placeholder would still
    // have its value, and so ask about another request than the one that the upstream has seen.
    let host = listen.rsplit_once(':').map_or_default(|(host, _port)| host);
    let has_other_peers = !is_loopback(host.trim_matches(['[', ']']));
    let is_lost = |name: &HeaderName| is_hidden(name) || (has_other_peers && needs_trust(name));

    let lookup = policy.scope.forward_auth.iter().flat_map(|auth| &auth.body);
    let slots = lookup.flat_map(|body| body.slots());
    let in_lookup = slots.map(|slot| (&slot.placeholder, &rules.forward_auth.body.0.span));
    let in_probe = policy
        .probe()
        .into_iter()
        .flat_map(|plan| plan.all_placeholders());

    for (placeholder, span) in in_lookup.chain(in_probe.map(|one| (one, &rules.unknown.span))) {
        if let Placeholder::Field(field @ FieldSource::Header(name)) = placeholder
            && is_lost(name)
        {
            refuse(format!("{{{field}}}"), span);
        } else if *placeholder == Placeholder::Key && policy.key.headers().any(is_lost) {
            refuse("{key}".to_owned(), span);
        }
    }
}
