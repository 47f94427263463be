//! Computes the hashes of a request's headers.

use std::array;

use http::{HeaderName, header};

use super::{
    caller::{CallerTag, Sharing},
    coverage::Hash,
    digest::Digest,
    header_names::{Kind, Name, digest_of_lists, is_common},
    header_values::{certificate_identity, compared_values, session_cookies},
    other_headers::{DOMAIN, HeaderHash, OtherHeaders},
    request::IdentifiedRequest,
};
use crate::idempotency::message::request::{split_target, trim_ows};

/// Frozen: see `docs/upgrading.md`.
const TEST_MODE_DOMAIN: &str = "oncegate/test-mode/v1";

/// The headers of a request that enter a hash, sorted, with an entry for each of their hashes.
pub struct Selection<'a> {
    request: IdentifiedRequest<'a>,
    entries: Vec<(&'a HeaderName, Hash)>,
}

impl<'a> IdentifiedRequest<'a> {
    /// Selects the headers of each hash. The record ID and the fingerprint read their own headers,
    /// so some of those, such as `Host` and the headers in `scope`, may be missing.
    pub fn select(self) -> Selection<'a> {
        // This runs for every request, and most headers have a name that needs no closer look.
        let scope = &self.policy.scope;
        let is_plain = !self.may_be_shared()
            && !self.key.is_request_hash()
            && self.policy.fingerprint.headers.is_empty()
            && scope.caller_headers.include.is_empty()
            && scope.caller_headers.from_body.is_empty();
        let is_obvious = |name: &HeaderName| is_common(name.as_str()) || scope.lists_header(name);

        let mut entries = Vec::new();
        for name in self.headers.keys() {
            if is_plain && is_obvious(name) {
                continue;
            }

            let hashes = self.coverage(name).unwrap_or_default();
            entries.extend(hashes.into_iter().map(|hash| (name, hash)));
        }
        entries.extend(self.compared_local_hosts().map(|name| (name, Hash::Sender)));
        entries.sort_unstable_by_key(|(name, _)| name.as_str());
        Selection {
            request: self,
            entries,
        }
    }

    /// Returns the HMAC of a header's name, and of what `hash` compares of its values.
    pub(super) fn hash_header(&self, name: &HeaderName, hash: Hash) -> [u8; 32] {
        let lines = self.headers.get_all(name).iter();
        let lines = lines.map(|line| trim_ows(line.as_bytes()));

        let values: Vec<&[u8]> = match name.as_str() {
            "cookie" if hash == Hash::Sender => self.sender_cookies().concat(),
            "cookie" => session_cookies(self.headers).concat(),
            _ if Name::new(name).is(Kind::Host)
                && let Some(sent) = self.received.sent_by_unlisted_proxy() =>
            {
                compared_values(&self.policy.scope, sent, name)
            }
            "x-forwarded-client-cert" => lines.flat_map(certificate_identity).collect(),
            // The fingerprint decides whether a retry may change the query or a trailing slash.
            _ if Name::new(name).is(Kind::OriginalPath) => {
                lines.map(|line| split_target(line).0).collect()
            }
            _ => lines.collect(),
        };

        let mut digest = Digest::new(DOMAIN);
        digest.part(name.as_str().as_bytes());
        digest.list(values.into_iter());
        self.hash_key.apply(DOMAIN, digest.finish())
    }
}

impl<'a> Selection<'a> {
    /// Returns the headers that enter `hash`, sorted.
    pub fn names(&self, hash: Hash) -> Vec<&'a HeaderName> {
        let entries = self.entries.iter().filter(|(_, own)| *own == hash);
        entries.map(|&(name, _)| name).collect()
    }

    /// Returns whether any header enters `hash`.
    pub fn has(&self, hash: Hash) -> bool {
        self.entries.iter().any(|(_, own)| *own == hash)
    }

    /// Returns whether the sender hash covers a host or a path, by which the upstream may choose a
    /// tenant.
    pub fn may_select_tenant(&self) -> bool {
        let mut names = self.names(Hash::Sender).into_iter().map(Name::new);
        names.any(|name| name.is(Kind::Host) || name.is(Kind::OriginalPath))
    }

    /// Returns the caller tag, as it is stored.
    pub(crate) fn caller_tag(&self) -> CallerTag {
        let IdentifiedRequest {
            policy,
            headers,
            caller,
            hash_key,
            ..
        } = self.request;
        let mut tag = caller.tag;

        if self.has(Hash::CallerTag) {
            tag = tag.with_headers(&policy.scope, &self.names(Hash::CallerTag), headers);
        }
        if self.request.compares_all_cookies() {
            tag = tag.with_cookies(headers);
        }
        tag.keyed(hash_key)
    }

    /// Returns the hashes of the other headers, or `None` on a webhook route, which compares none.
    pub(crate) fn other_headers(&self) -> Option<OtherHeaders> {
        let IdentifiedRequest {
            policy,
            key,
            sharing,
            ..
        } = self.request;
        if policy.outcome.is_webhook() {
            return None;
        }

        // `rules` covers whatever a reload or a later release can change about a selection. Most
        // hashes have none, because exempting one header must not stop the comparison of the others.
        // If an earlier record covers that header, its retries are refused instead.
        let operation = self.macs(Hash::Operation);
        let mut hashes = OtherHeaders {
            operation: combine(&operation),
            user: combine(&self.macs(Hash::User)),
            session: combine(&self.macs(Hash::Session)),
            credentials: combine(&self.macs(Hash::Credentials)),
            ..OtherHeaders::default()
        };
        let exclude = &policy.scope.caller_headers.exclude;
        if sharing != Sharing::OneUser && exclude.contains(&header::COOKIE) {
            hashes.session.rules = [1; 4];
        }

        if key.is_request_hash() {
            hashes.operation.rules = self.rules_without_key();
            for mac in &operation {
                hashes.filter.insert(mac);
            }
        }
        Some(hashes)
    }

    /// Returns the sender hash, or `None` for a webhook of which it covers nothing.
    pub(crate) fn sender(&self) -> Option<HeaderHash> {
        let IdentifiedRequest {
            policy,
            key,
            hash_key,
            ..
        } = self.request;
        if policy.outcome.is_webhook() && !self.has(Hash::Sender) {
            return None;
        }

        // A renewed credential may come in another header, so its name is not covered.
        let mut macs = self.macs(Hash::Sender);
        if self.has(Hash::TestMode) {
            macs.push(hash_key.apply(DOMAIN, Digest::new(TEST_MODE_DOMAIN).finish()));
        }

        let mut hash = combine(&macs);
        if key.is_request_hash() {
            hash.rules = self.rules_without_key();
        }
        Some(hash)
    }

    /// Hashes the lists and settings that select the headers of a request without a key.
    fn rules_without_key(&self) -> [u8; 4] {
        let scope = &self.request.policy.scope;
        let configured = scope
            .caller_headers
            .exclude
            .iter()
            .chain(scope.lookup_headers());
        let mut names = Vec::from_iter(configured.map(|name| name.as_str().as_bytes()));
        names.sort_unstable();

        let mut digest = digest_of_lists();
        digest.list(names.into_iter());
        prefix(&digest.finish())
    }

    /// Returns the headers of this request without a key that the `first` one lacked, or in which
    /// it had another value. With dozens of headers, the filter can miss one.
    pub fn changed_headers(&self, first: &OtherHeaders) -> Vec<&'a HeaderName> {
        let mut names = self.names(Hash::Operation);
        names.retain(|name| {
            !first
                .filter
                .may_contain(&self.request.hash_header(name, Hash::Operation))
        });
        names
    }

    fn macs(&self, hash: Hash) -> Vec<[u8; 32]> {
        let mut macs = Vec::new();
        for &(name, own) in &self.entries {
            if own == hash {
                macs.push(self.request.hash_header(name, hash));
            }
        }
        macs
    }
}

fn combine(macs: &[[u8; 32]]) -> HeaderHash {
    let mut hash = HeaderHash::default();
    if !macs.is_empty() {
        let mut digest = Digest::new(DOMAIN);
        for mac in macs {
            digest.part(mac);
        }
        hash.values = prefix(&digest.finish());
    }
    hash
}

fn prefix<const N: usize>(hash: &[u8; 32]) -> [u8; N] {
    array::from_fn(|index| hash[index])
}

#[cfg(test)]
mod tests;
