//! Short checksums for the compared parts of a request, so that two log lines show what differed.
//!
//! A checksum is an HMAC, so a reader of the log cannot test guesses of a value. It covers the
//! record ID, so requests with another key or caller do not reveal which value has which checksum.

use http::{HeaderName, header};

use super::{
    caller::{CallerTag, all_cookies},
    coverage::Hash,
    digest::Digest,
    fingerprint::{ContentType, Fingerprint, hash_values},
    header_values::compared_values,
    keyring::{HashKey, StoreKey},
    request::IdentifiedRequest,
    selection::Selection,
};
use crate::idempotency::{RequestHead, message::request::normalize_authority, policy::Policy};

const DOMAIN: &str = "oncegate/logged-part/v1";

const CHECKSUM_BYTES: usize = 2;

/// The limit on headers that are compared only because of a name that the client has chosen.
const MAX_CHOSEN_NAMES: usize = 8;

const MAX_NAME_BYTES: usize = 64;

/// The HMAC key of the checksums. Unlike a [`HashKey`], it is never absent.
pub struct PartsKey(HashKey);

impl PartsKey {
    /// Uses `hash_key` if it is set, so that instances agree, and otherwise the `random` bytes.
    pub fn new(hash_key: &HashKey, random: [u8; 32]) -> Self {
        match hash_key.id() {
            Some(_) => Self(hash_key.clone()),
            None => Self(StoreKey::new(random).hash_key()),
        }
    }
}

/// What is compared when a request finds an existing record.
pub struct ComparedParts<'a> {
    /// The request.
    pub request: IdentifiedRequest<'a>,
    /// Its head, as it was sent.
    pub head: RequestHead<'a>,
    /// Its fingerprint.
    pub fingerprint: Fingerprint,
    /// Its caller tag.
    pub caller: CallerTag,
}

impl ComparedParts<'_> {
    /// Returns a text such as `request=1a2b host=… path=… query=… content-type=… caller=…`,
    /// followed by the other compared headers that the request has. `label` returns what to print
    /// for the name of such a header.
    pub fn checksums(&self, key: &PartsKey, label: impl Fn(&str) -> String) -> String {
        let host = normalize_authority(self.head.authority);
        let (path, query) = self.head.compared_target();

        let mut content_type = Digest::new(DOMAIN);
        ContentType::from_headers(self.head.headers).hash_into(&mut content_type);

        let mut checksums = vec![
            self.checksum(key, "request", Some(&self.fingerprint.0)),
            self.checksum(key, "host", Some(host.as_bytes())),
            self.checksum(key, "path", Some(path)),
            self.checksum(key, "query", query),
            self.checksum(key, "content-type", Some(&content_type.finish())),
            self.checksum(key, "caller", Some(&self.caller.0)),
        ];
        if self.request.compares_all_cookies() {
            checksums.push(self.checksum(key, "cookie", all_cookies(self.head.headers).as_deref()));
        }

        let selection = self.request.select();
        for name in self.header_names(&selection) {
            checksums.push(self.checksum(
                key,
                &label(name.as_str()),
                Some(&self.hash_header(name)),
            ));
        }

        let hashes = Hash::OF_USER.into_iter().chain([Hash::Operation]);
        let other = hashes.flat_map(|hash| {
            selection
                .names(hash)
                .into_iter()
                .map(move |name| (name, hash))
        });
        for (name, hash) in other.take(MAX_CHOSEN_NAMES) {
            let is_cookie = name == header::COOKIE;
            let label = label(if is_cookie { "session" } else { name.as_str() });
            checksums.push(self.checksum(key, &label, Some(&self.request.hash_header(name, hash))));
        }
        if selection.has(Hash::TestMode) {
            checksums.push(self.checksum(key, "test-credential", None));
        }
        checksums.join(" ")
    }

    fn checksum(&self, key: &PartsKey, name: &str, value: Option<&[u8]>) -> String {
        let mut digest = Digest::new(DOMAIN);
        digest
            .part(&self.request.id.0)
            .part(name.as_bytes())
            .optional(value);

        let mac = key.0.apply(DOMAIN, digest.finish());
        format!(
            "{name:.MAX_NAME_BYTES$}={}",
            hex::encode(&mac[..CHECKSUM_BYTES])
        )
    }

    /// Returns the headers that the configuration names, and then the first of the others.
    fn header_names<'h>(&self, selection: &Selection<'h>) -> impl Iterator<Item = &'h HeaderName> {
        let Policy {
            scope, fingerprint, ..
        } = self.request.policy;

        let mut names = selection.names(Hash::Fingerprint);
        names.retain(|&name| name != header::HOST && name != header::CONTENT_TYPE);
        names.extend(selection.names(Hash::CallerTag));
        names.sort_unstable_by_key(|name| name.as_str());
        names.dedup();

        let (configured, chosen): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| {
            fingerprint.headers.contains(name) || scope.caller_headers.include.contains(name)
        });
        configured
            .into_iter()
            .chain(chosen.into_iter().take(MAX_CHOSEN_NAMES))
    }

    fn hash_header(&self, name: &HeaderName) -> [u8; 32] {
        let (policy, headers) = (self.request.policy, self.request.headers);

        let mut digest = Digest::new(DOMAIN);
        if self.request.is_in_fingerprint(name) {
            hash_values(&mut digest, headers, name);
        } else {
            digest.list(compared_values(&policy.scope, headers, name).into_iter());
        }
        digest.finish()
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use crate::idempotency::identity::caller::BodyCredentials;
    use crate::idempotency::{
        Caller, IdempotencyKey, PeerKind, ReceivedRequest, policy::ScopeRules, samples,
    };

    /// Returns the checksums of a request in which each of the headers `names` has `value`.
    fn checksums(names: &[&str], value: &str) -> Vec<String> {
        let mut policy = samples::policy();
        policy.fingerprint.headers = vec!["x-version".parse().unwrap()];
        policy.scope.caller_headers.include = vec!["x-ledger".parse().unwrap()];
        policy.scope.caller_headers.compares_cookies = true;

        let headers: HeaderMap = names
            .iter()
            .map(|name| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        let claim = samples::claim_request(&policy);
        let caller = Caller::identify(
            &ScopeRules::default(),
            &headers,
            "",
            BodyCredentials::NONE,
            &Default::default(),
        );
        let (caller, key) = (
            caller.unwrap(),
            IdempotencyKey::parse(b"k", &policy.key).unwrap(),
        );
        let received = ReceivedRequest::of_headers(headers.clone(), PeerKind::Trusted, &[]);
        let parts = ComparedParts {
            request: IdentifiedRequest::new(
                &policy,
                &received,
                BodyCredentials::NONE,
                &key,
                &caller,
                "",
                &HashKey::PLAIN,
            ),
            head: RequestHead {
                method: &Method::POST,
                authority: "api.test",
                target: "/pay",
                headers: &headers,
            },
            fingerprint: claim.fingerprint,
            caller: claim.caller,
        };

        let text = parts.checksums(&PartsKey::new(&HashKey::PLAIN, [7; 32]), str::to_owned);
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn only_the_checksum_of_a_compared_header_changes_with_its_value() {
        for (name, is_compared) in [
            ("content-type", true),
            ("content-encoding", true),
            ("soapaction", true),
            ("x-version", true),
            ("x-ledger", true),
            ("x-tenant", true),
            ("accept", false),
            ("cookie", false),
        ] {
            let first = checksums(&[name], "a");
            let mut changed = checksums(&[name], "b");
            changed.retain(|checksum| !first.contains(checksum));

            assert_eq!(changed.len(), usize::from(is_compared), "{name}");
            assert!(
                changed.iter().all(|checksum| checksum.starts_with(name)),
                "{name}"
            );
        }
    }

    #[test]
    fn names_that_a_client_chooses_cannot_displace_configured_ones() {
        let chosen: Vec<_> = (0..20).map(|number| format!("a{number}-token")).collect();
        let mut names = vec!["x-ledger", "x-version"];
        names.extend(chosen.iter().map(String::as_str));

        let text = checksums(&names, "a").join(" ");

        assert_eq!(text.matches("-token=").count(), 8);
        assert!(text.contains("x-ledger=") && text.contains("x-version="));
    }
}
