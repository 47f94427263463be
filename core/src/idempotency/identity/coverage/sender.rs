//! Selects what the *sender hash* covers: any sign of another user or operation that no other hash
//! has. It is separate, because an older instance computes the other hashes without these headers,
//! and would then refuse an identical retry.

use http::{HeaderName, header};

use super::Hash;
use crate::idempotency::identity::{
    caller::{Role, Sharing, is_jwt_or_signature, is_replaced_by_verified_id},
    header_names::{CallerKind, Kind, Name},
    header_values::{compared_values, is_test_credential, sender_cookies},
    request::IdentifiedRequest,
};

impl<'a> IdentifiedRequest<'a> {
    /// Returns how the sender hash covers a header, which `others` cover already.
    pub(super) fn sender_hash(
        &self,
        name: &HeaderName,
        role: Option<Role>,
        kinds: &Name<'_>,
        others: &[Hash],
    ) -> Option<Hash> {
        // Unlike any other header, `Cookie` can be covered in part.
        if name == header::COOKIE {
            let is_covered = role == Some(Role::InScope)
                || others.contains(&Hash::CallerTag)
                || others.contains(&Hash::CookiesInTag);
            return (!is_covered && !self.sender_cookies().is_empty()).then_some(Hash::Sender);
        }
        if !others.is_empty() {
            return None;
        }

        let is_credential = match role {
            Some(
                Role::Verified
                | Role::CredentialFromBody
                | Role::Recognized(CallerKind::Credential),
            ) => true,
            Some(Role::InScope | Role::Included | Role::Recognized(_)) | None => false,
        };
        let may_name_user = || kinds.is(Kind::User) || kinds.is(Kind::Certificate);

        let is_compared = kinds.is(Kind::OriginalPath)
            || kinds.is(Kind::Validation)
            || (role != Some(Role::Verified) && kinds.is(Kind::StableUser))
            || (self.may_be_shared() && may_name_user())
            || (self.is_guest && is_credential)
            || self.may_name_object(name, role, kinds);
        if is_compared {
            return Some(Hash::Sender);
        }

        let mut values = self.headers.get_all(name).iter();
        let is_for_testing =
            is_credential && values.any(|value| is_test_credential(value.as_bytes()));
        is_for_testing.then_some(Hash::TestMode)
    }

    /// Returns the local peer's hosts that the sender hash covers. It does wherever the caller tag
    /// covers the host of a trusted peer, so also for a webhook.
    pub(crate) fn compared_local_hosts(&self) -> impl Iterator<Item = &'a HeaderName> {
        let scope = &self.policy.scope;
        self.received.local_hosts().filter_map(|(name, sent)| {
            let is_compared = !scope.caller_headers.exclude.contains(name)
                && !compared_values(scope, sent, name).is_empty();
            is_compared.then_some(name)
        })
    }

    /// Returns the name and value of each cookie that the sender hash covers, sorted.
    pub(crate) fn sender_cookies(&self) -> Vec<[&'a [u8]; 2]> {
        if !self.may_be_shared() {
            return Vec::new();
        }
        sender_cookies(self.headers, self.sharing != Sharing::OneUser)
    }

    pub(crate) fn may_be_shared(&self) -> bool {
        self.sharing != Sharing::OneUser || self.is_guest
    }

    /// Returns whether a header of a request without a key may only look like a credential, as
    /// `X-Object-Key` does. With `trusted-header:` or an empty `scope`, nothing has verified it.
    fn may_name_object(&self, name: &HeaderName, role: Option<Role>, kinds: &Name<'_>) -> bool {
        if role != Some(Role::Recognized(CallerKind::Credential)) || !self.key.is_request_hash() {
            return false;
        }

        let mut values = self.headers.get_all(name).iter();
        let may_be_renewed = name == header::AUTHORIZATION
            || is_replaced_by_verified_id(&self.policy.scope, self.headers, name)
            || kinds.is(Kind::Signature)
            || kinds.is_ignored()
            || values.all(|value| is_jwt_or_signature(value.as_bytes()));
        !may_be_renewed
    }
}
