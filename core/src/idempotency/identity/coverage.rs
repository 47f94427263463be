//! Decides which hashes each header of a request enters, or why it enters none.
//!
//! `tests/fixtures/header-matrix.md` shows the result for each kind of scope, key and header.

mod sender;

use http::{HeaderName, header};

use super::{
    caller::{Role, Sharing},
    header_names::{Kind, Name, is_credential_header, selects_operation},
    header_values::session_cookies,
    request::IdentifiedRequest,
};
use crate::idempotency::policy::ScopeSource;

/// A hash that a header can enter. A retry is compared with its record in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    /// With another value, a request has another record.
    RecordId,
    /// With another value, it is refused as another caller's.
    CallerTag,
    /// The caller tag covers all cookies. Two users who send the same request without a key have the
    /// same record, and their cookies may be all that tells them apart.
    CookiesInTag,
    /// With another value, it is another request.
    Fingerprint,
    /// See [`OtherHeaders`](super::other_headers::OtherHeaders) for this and the next three.
    User,
    /// Of `Cookie`, this covers only the session cookies.
    Session,
    /// A guest's ID cannot replace their credentials.
    Credentials,
    /// With a key, this covers only dry runs.
    Operation,
    /// With another value, a request that would be a retry is refused as another caller's.
    Sender,
    /// The sender hash covers only that this is a credential for testing, so it may be renewed.
    TestMode,
}

impl Hash {
    /// The hashes in which a difference may mean another user, besides the caller tag.
    pub const OF_USER: [Self; 4] = [Self::User, Self::Session, Self::Credentials, Self::Sender];
}

/// Why a header enters no hash, so that a retry may change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[allow(missing_docs, reason = "each variant has its description")]
pub enum Exemption {
    #[display("listed in caller_headers.exclude")]
    Excluded,
    #[display("listed in Connection, so not forwarded")]
    HopByHop,
    #[display("not needed to identify the caller with this scope")]
    NotNeededForCaller,
    #[display("a webhook's sender may change any other header")]
    Webhook,
    #[display("describes the client, a hop or one attempt")]
    Ignored,
    #[display("the key identifies the operation")]
    HasKey,
}

impl IdentifiedRequest<'_> {
    /// Returns the hashes that the request's header `name` enters, of which there is at least one.
    ///
    /// # Errors
    /// Gives the reason if it enters none.
    pub fn coverage(&self, name: &HeaderName) -> Result<Vec<Hash>, Exemption> {
        let role = Role::of(&self.policy.scope, name);
        let is_in_id = role == Some(Role::InScope) || self.has_part_of_id(name);
        let is_in_tag = role.is_some_and(|role| role.is_compared(self.policy, self.headers, name));
        let is_cookie = name == header::COOKIE;

        let mut hashes = those_that_apply([
            (Hash::RecordId, is_in_id),
            (Hash::CallerTag, is_in_tag),
            (Hash::CookiesInTag, is_cookie && self.compares_all_cookies()),
            (Hash::Fingerprint, self.is_in_fingerprint(name)),
        ]);
        if let Some(exemption) = self.exemption_by_setting(name) {
            return if hashes.is_empty() {
                Err(exemption)
            } else {
                Ok(hashes)
            };
        }

        let kinds = Name::in_request(name, self.headers);
        let without_other_headers = hashes.len();
        hashes.extend(self.other_hashes(name, role, &kinds));
        hashes.extend(self.sender_hash(name, role, &kinds, &hashes));

        if hashes.len() > without_other_headers && self.received.nominated.contains(name) {
            hashes.truncate(without_other_headers);

            // Older instances omit every listed header. In a hash of the operation, it would make
            // an identical retry without a key execute again across an upgrade.
            if self.received.reaches_upstream(name) {
                hashes.push(Hash::Sender);
            } else if hashes.is_empty() {
                return Err(Exemption::HopByHop);
            }
        }

        match role {
            _ if !hashes.is_empty() => Ok(hashes),
            Some(_) => Err(Exemption::NotNeededForCaller),
            None if self.key.is_request_hash() => Err(Exemption::Ignored),
            None => Err(Exemption::HasKey),
        }
    }

    fn exemption_by_setting(&self, name: &HeaderName) -> Option<Exemption> {
        if self.policy.scope.caller_headers.exclude.contains(name) {
            return Some(Exemption::Excluded);
        }
        self.policy
            .outcome
            .is_webhook()
            .then_some(Exemption::Webhook)
    }

    /// Returns the hashes of [`OtherHeaders`](super::other_headers::OtherHeaders) that a header
    /// enters. Older instances compute them too, so see `docs/upgrading.md` before any change.
    fn other_hashes(&self, name: &HeaderName, role: Option<Role>, kinds: &Name<'_>) -> Vec<Hash> {
        if name == header::COOKIE && session_cookies(self.headers).is_empty() {
            return Vec::new();
        }

        let has_key = !self.key.is_request_hash();
        let is_shared = self.sharing != Sharing::OneUser;
        let is_user = role.is_none() && has_key && is_shared && kinds.is(Kind::User);
        let is_guest_credential = self.sharing == Sharing::Guests
            && (is_credential_header(name) || self.policy.scope.lookup_headers().contains(name));
        let is_operation = role.is_none() && self.is_of_operation(kinds);

        those_that_apply([
            (Hash::User, is_user),
            (Hash::Session, is_shared && name == header::COOKIE),
            (Hash::Credentials, is_guest_credential),
            (Hash::Operation, is_operation),
        ])
    }

    pub(super) fn compares_all_cookies(&self) -> bool {
        self.policy.scope.caller_headers.compares_cookies && self.key.is_request_hash()
    }

    fn has_part_of_id(&self, name: &HeaderName) -> bool {
        let is_cookie = |source: &ScopeSource| matches!(source, ScopeSource::Cookie(_));

        self.policy.key.headers().any(|header| header == name)
            || (name == header::COOKIE && self.policy.scope.sources.iter().any(is_cookie))
    }

    pub(super) fn is_in_fingerprint(&self, name: &HeaderName) -> bool {
        [header::HOST, header::CONTENT_TYPE, header::CONTENT_ENCODING].contains(name)
            || selects_operation(name.as_str())
            || self.policy.fingerprint.headers.contains(name)
    }

    fn is_of_operation(&self, kinds: &Name<'_>) -> bool {
        if self.key.is_request_hash() {
            !kinds.is_ignored()
        } else {
            kinds.is(Kind::DryRun)
        }
    }
}

fn those_that_apply(rows: [(Hash, bool); 4]) -> Vec<Hash> {
    let applying = rows.into_iter().filter(|&(_, applies)| applies);
    applying.map(|(hash, _)| hash).collect()
}
