//! Derives the record ID of a request, for the proxy, shadow mode, `explain` and `keys`.

use http::HeaderMap;

use super::{
    caller::{BodyCredentials, Caller, RecordId, Sharing},
    key::IdempotencyKey,
    keyring::HashKey,
    received::ReceivedRequest,
};
use crate::idempotency::policy::Policy;

/// A request whose key and caller are known.
#[derive(Clone, Copy)]
pub struct IdentifiedRequest<'a> {
    /// The settings of its route.
    pub policy: &'a Policy,
    /// Its headers, together with those that fields of its body stand for.
    pub headers: &'a HeaderMap,
    /// Its idempotency key.
    pub key: &'a IdempotencyKey,
    /// Its caller.
    pub caller: &'a Caller,
    /// The ID of its record.
    pub id: RecordId,
    pub(crate) hash_key: &'a HashKey,
    pub(super) received: &'a ReceivedRequest,
    /// Who else could have that record.
    pub(super) sharing: Sharing,
    /// Whether another guest could, also where `sharing` does not show that.
    pub(super) is_guest: bool,
}

impl<'a> IdentifiedRequest<'a> {
    /// Derives the record ID. `hash_key` is `store.hash_key`.
    pub fn new(
        policy: &'a Policy,
        received: &'a ReceivedRequest,
        body: &'a BodyCredentials,
        key: &'a IdempotencyKey,
        caller: &'a Caller,
        namespace: &str,
        hash_key: &'a HashKey,
    ) -> Self {
        let mut request = Self {
            policy,
            headers: body.headers(&received.parts.headers),
            key,
            caller,
            id: RecordId::derive(namespace, caller, key).keyed(hash_key),
            hash_key,
            received,
            sharing: caller.sharing,
            is_guest: caller.is_guest,
        };

        // Honest retries often have a rewritten session cookie. Two users do not choose the same
        // random key, so comparing that cookie would then only refuse such retries.
        if request.may_be_shared() && key.looks_random() {
            request.sharing = Sharing::OneUser;
            request.is_guest = false;
        }
        request
    }
}
