//! Hashes the *other headers* of a request: those that neither its caller tag nor its fingerprint
//! covers. They can still make it another operation, or the request of another user.
//!
//! | Hash | With a key | With `request-hash` |
//! |---|---|---|
//! | `operation` | The headers that ask for a dry run | All but the ignored headers |
//! | `user` | The headers that name a user | None, because `operation` has them |
//! | `session` | The session cookies | The same |
//! | `credentials` | Those of a guest, whose ID cannot replace them | The same |
//!
//! The last three are empty unless two users could have the same record: the credential
//! [may be shared](Sharing), and the key is not random. Honest retries often have a rewritten
//! session cookie, so comparing it in other cases would only refuse them.

mod names;

use std::array;

use http::{HeaderMap, HeaderName, header};

use super::{
    caller::{Caller, Sharing, cookies, is_caller_header, is_credential_header},
    digest::Digest,
    key::IdempotencyKey,
    keyring::HashKey,
};
use crate::idempotency::{
    message::request::{connection_lists, split_unquoted, trim_ows},
    policy::Policy,
};

/// Frozen: see `docs/upgrading.md`.
const DOMAIN: &str = "oncegate/other-headers/v1";

/// What a record remembers of the other headers of its request.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("OtherHeaders(…)")]
pub struct OtherHeaders {
    /// A difference makes a request another operation.
    pub operation: HeaderHash,
    /// A difference makes it the request of another user, if the first request named one.
    pub user: HeaderHash,
    /// The same applies as to `user`.
    pub session: HeaderHash,
    /// A difference makes it the request of another guest.
    pub credentials: HeaderHash,
    /// The headers of `operation` one by one, so that the report can name one that differs.
    pub filter: HeaderFilter,
}

/// How a request differs from one that has the same caller tag and fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// It may come from another user.
    User,
    /// It is another operation.
    Operation,
}

impl OtherHeaders {
    /// Returns how `self` differs from the `first` request, or `None` if it is a retry.
    pub fn difference_from(&self, first: &Self) -> Option<Difference> {
        // If the first request named nobody, its sender may have logged in since.
        let first_named_user = !first.user.is_empty() || !first.session.is_empty();
        let names_other_user =
            self.user.differs_from(&first.user) || self.session.differs_from(&first.session);
        let is_other_guest = self.credentials.differs_from(&first.credentials);

        if (first_named_user && names_other_user) || is_other_guest {
            Some(Difference::User)
        } else if self.operation.differs_from(&first.operation) {
            Some(Difference::Operation)
        } else {
            None
        }
    }

    /// Returns a short ID that tells this operation without a key from the others on its record.
    /// It is never zero.
    pub fn operation_id(&self) -> u32 {
        let [a, b, c, d, ..] = self.operation.values;
        u32::from_be_bytes([a, b, c, d]).max(1)
    }

    /// Returns whether the request has none of the compared headers.
    pub fn is_empty(&self) -> bool {
        [self.operation, self.user, self.session, self.credentials]
            .iter()
            .all(HeaderHash::is_empty)
    }
}

/// The hash of one group of headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeaderHash {
    /// Identifies the rules that have selected the headers. Hashes with other rules are not
    /// compared.
    pub rules: [u8; 4],
    /// An HMAC of their names and values, or zeros if the request has none of them.
    pub values: [u8; 12],
}

impl HeaderHash {
    /// A reload or a later release can change which headers are selected. Identical requests then
    /// have different `values`, which must not make a retry execute again.
    fn differs_from(&self, first: &Self) -> bool {
        self.rules == first.rules && self.values != first.values
    }

    fn is_empty(&self) -> bool {
        self.values == Self::default().values
    }
}

/// A Bloom filter of 128 bits. Its items are the HMACs of single headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeaderFilter(pub [u8; 16]);

impl HeaderFilter {
    /// Each of this many bytes of an item selects a bit.
    const BITS_PER_ITEM: usize = 4;

    fn insert(&mut self, item: &[u8; 32]) {
        for &byte in &item[..Self::BITS_PER_ITEM] {
            let bit = byte % 128;
            self.0[usize::from(bit / 8)] |= 1 << (bit % 8);
        }
    }

    fn may_contain(&self, item: &[u8; 32]) -> bool {
        let mut extended = *self;
        extended.insert(item);
        extended == *self
    }
}

/// The names of the headers in each hash of [`OtherHeaders`], sorted.
#[derive(Debug, Default)]
pub struct ComparedNames<'a> {
    /// A difference in one of these makes a request another operation.
    pub operation: Vec<&'a HeaderName>,
    /// A difference in one of these makes it another user's. `cookie` stands for session cookies.
    pub user: Vec<&'a HeaderName>,
}

/// A request whose other headers are to be hashed.
#[derive(Clone, Copy)]
pub struct HeaderSelection<'a> {
    /// The settings of its route.
    pub policy: &'a Policy,
    /// All of its headers.
    pub headers: &'a HeaderMap,
    /// Its idempotency key.
    pub key: &'a IdempotencyKey,
    /// Its caller.
    pub caller: &'a Caller,
    /// `store.hash_key`.
    pub hash_key: &'a HashKey,
}

/// The headers that one [`HeaderHash`] covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Group {
    DryRun,
    AllButIgnored,
    User,
    Session,
    GuestCredentials,
}

impl<'a> HeaderSelection<'a> {
    /// Returns the hashes, or `None` on a webhook route, whose senders add headers that change
    /// with each delivery.
    pub fn hash(&self) -> Option<OtherHeaders> {
        if self.policy.outcome.is_webhook() {
            return None;
        }

        let mut hashes = OtherHeaders::default();
        for &group in self.groups() {
            let mut filter = HeaderFilter::default();
            let hash = HeaderHash {
                rules: self.hash_rules(group),
                values: self.hash_values(group, &mut filter),
            };

            match group {
                Group::DryRun => hashes.operation = hash,
                Group::AllButIgnored => (hashes.operation, hashes.filter) = (hash, filter),
                Group::User => hashes.user = hash,
                Group::Session => hashes.session = hash,
                Group::GuestCredentials => hashes.credentials = hash,
            }
        }
        Some(hashes)
    }

    /// Returns the request's headers that [`Self::hash`] covers.
    pub fn names(&self) -> ComparedNames<'a> {
        let mut names = ComparedNames::default();
        if self.policy.outcome.is_webhook() {
            return names;
        }

        for &group in self.groups() {
            let list = match group {
                Group::DryRun | Group::AllButIgnored => &mut names.operation,
                Group::User | Group::Session | Group::GuestCredentials => &mut names.user,
            };
            list.extend(self.selected(group));
        }
        names
    }

    /// Returns the headers of this request without a key that the `first` one lacked, or in which
    /// it had another value. With dozens of headers, the filter can miss one.
    pub fn changed_headers(&self, first: &OtherHeaders) -> Vec<&'a HeaderName> {
        let mut names = self.selected(Group::AllButIgnored);
        names.retain(|name| !first.filter.may_contain(&self.hash_header(name)));
        names
    }

    fn groups(&self) -> &'static [Group] {
        use Group::{AllButIgnored, DryRun, GuestCredentials, Session, User};

        let sharing = self.caller.sharing();
        if self.key.is_request_hash() {
            return match sharing {
                Sharing::OneUser => &[AllButIgnored],
                Sharing::Credential => &[AllButIgnored, Session],
                Sharing::Guests => &[AllButIgnored, Session, GuestCredentials],
            };
        }

        match sharing {
            Sharing::OneUser => &[DryRun],
            Sharing::Credential | Sharing::Guests if self.key.is_random() => &[DryRun],
            Sharing::Credential => &[DryRun, User, Session],
            Sharing::Guests => &[DryRun, User, Session, GuestCredentials],
        }
    }

    /// Returns whether a header belongs to `group`, unless `caller_headers.exclude` lists it.
    fn belongs_to(&self, group: Group, name: &HeaderName) -> bool {
        let is_of_caller = || is_caller_header(&self.policy.scope, name);

        match group {
            Group::DryRun => names::asks_for_dry_run(name) && !is_of_caller(),
            Group::AllButIgnored => !names::is_ignored(name, self.headers) && !is_of_caller(),
            Group::User => names::names_user(name) && !is_of_caller(),
            Group::Session => name == header::COOKIE,
            Group::GuestCredentials => {
                is_credential_header(name) || self.lookup_headers().contains(name)
            }
        }
    }

    fn lookup_headers(&self) -> &'a [HeaderName] {
        let lookup = self.policy.scope.forward_auth.as_ref();
        lookup.map_or(&[], |lookup| &lookup.headers)
    }

    /// Returns the request's headers in `group`, sorted.
    fn selected(&self, group: Group) -> Vec<&'a HeaderName> {
        let exempt = &self.policy.scope.caller_headers.exempt;

        let mut selected: Vec<_> = self
            .headers
            .keys()
            .filter(|name| self.belongs_to(group, name) && !exempt.contains(name))
            // The upstream never gets a hop-by-hop header (RFC 9110 §7.6.1).
            .filter(|name| !connection_lists(self.headers, |listed| listed == name.as_str()))
            .filter(|name| *name != header::COOKIE || !session_cookies(self.headers).is_empty())
            .collect();
        selected.sort_unstable_by_key(|name| name.as_str());
        selected
    }

    /// Hashes whatever a reload or a later release can change about the selection of `group`.
    fn hash_rules(&self, group: Group) -> [u8; 4] {
        let exempt = &self.policy.scope.caller_headers.exempt;

        match group {
            Group::AllButIgnored => {
                let configured = exempt.iter().chain(self.lookup_headers());
                let mut names = Vec::from_iter(configured.map(|name| name.as_str().as_bytes()));
                names.sort_unstable();

                let mut digest = names::digest_of_lists();
                digest.list(names.into_iter());
                prefix(&digest.finish())
            }
            Group::Session => [u8::from(exempt.contains(&header::COOKIE)); 4],
            // Exempting one of these headers must not stop the comparison of the others. If an
            // earlier record covers that header, its retries are refused instead.
            Group::DryRun | Group::User | Group::GuestCredentials => HeaderHash::default().rules,
        }
    }

    /// Hashes the request's headers in `group`, and adds each of them to `filter`.
    fn hash_values(&self, group: Group, filter: &mut HeaderFilter) -> [u8; 12] {
        let selected = self.selected(group);
        if selected.is_empty() {
            return HeaderHash::default().values;
        }

        let mut digest = Digest::new(DOMAIN);
        for name in selected {
            let mac = self.hash_header(name);
            filter.insert(&mac);
            digest.part(&mac);
        }
        prefix(&digest.finish())
    }

    /// Returns the HMAC of a header's name, and of what is compared of its values.
    pub(super) fn hash_header(&self, name: &HeaderName) -> [u8; 32] {
        let lines = self.headers.get_all(name).iter();
        let lines = lines.map(|line| trim_ows(line.as_bytes()));

        let values: Vec<&[u8]> = match name.as_str() {
            "cookie" => session_cookies(self.headers).concat(),
            "x-forwarded-client-cert" => lines.flat_map(certificate_identity).collect(),
            _ => lines.collect(),
        };

        let mut digest = Digest::new(DOMAIN);
        digest.part(name.as_str().as_bytes());
        digest.list(values.into_iter());
        self.hash_key.apply(DOMAIN, digest.finish())
    }
}

fn prefix<const N: usize>(hash: &[u8; 32]) -> [u8; N] {
    array::from_fn(|index| hash[index])
}

/// Returns the name and value of each session cookie that has a value, sorted.
fn session_cookies(headers: &HeaderMap) -> Vec<[&[u8]; 2]> {
    let mut found: Vec<_> = cookies(headers)
        .filter(|cookie| !cookie.value.is_empty() && names::is_session_cookie(cookie.name))
        .map(|cookie| [cookie.name, cookie.value])
        .collect();
    found.sort_unstable();
    found
}

/// Returns the parts of Envoy's `X-Forwarded-Client-Cert` that identify the client.
///
/// In a service mesh, each pod has its own certificate, and a retry may pass through another pod.
/// An element that has a `URI` therefore counts without its certificate and the hash of that.
fn certificate_identity(line: &[u8]) -> Vec<&[u8]> {
    const PER_CERTIFICATE: [&[u8]; 3] = [b"Hash=", b"Cert=", b"Chain="];

    let mut identity = Vec::new();
    for element in split_unquoted(line, b',').unwrap_or_else(|| vec![line]) {
        let mut pairs = split_unquoted(element, b';').unwrap_or_else(|| vec![element]);

        let has_uri = |pair: &&[u8]| {
            pair.strip_prefix(b"URI=")
                .is_some_and(|uri| !uri.is_empty())
        };
        if pairs.iter().any(has_uri) {
            pairs.retain(|pair| !PER_CERTIFICATE.iter().any(|key| pair.starts_with(key)));
        }
        identity.extend(pairs);
    }
    identity
}

#[cfg(test)]
mod tests;
