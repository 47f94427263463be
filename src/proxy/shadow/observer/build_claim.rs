//! Builds the shadow claim of a request, once its body has ended and its caller is known.

use std::sync::Arc;

use bytes::BytesMut;
use oncegate_core::{
    idempotency::{
        Admission, Caller, Claim, ClaimRequest, Fields, Fingerprint, IdempotencyKey, Rejection,
        RequestHead, shadow,
    },
    routes::Route,
};

use super::Observer;
use crate::{
    proxy::{
        observe::ObservedRequest,
        random::random_token,
        request,
        shadow::{pending::PendingRequest, upload::ObservedBody},
    },
    runtime::blocking,
    telemetry::timestamp,
};

/// A shadow claim that has not been written yet.
pub(super) struct BuiltClaim {
    pub(super) claim: Claim,
    pub(super) observed: ObservedRequest,
}

/// Why no shadow claim is attempted.
pub(super) enum NoClaim {
    /// The body has no key, and the route requires none.
    NoKey,
    /// Enforcement would have rejected the request before its claim.
    Rejected(Rejection),
    /// The request cannot be observed. The text is the reason, for the log.
    NotObserved(&'static str),
}

/// What identifies a request, apart from its caller.
struct KeyAndFingerprint {
    key: IdempotencyKey,
    fingerprint: Fingerprint,
}

impl Observer {
    /// Waits for the end of the request body and for the caller, and builds the shadow claim.
    pub(super) async fn build_claim(&self, request: PendingRequest) -> Result<BuiltClaim, NoClaim> {
        // If the upload failed or the upstream stopped reading it, there is no fingerprint.
        let Ok(body) = request.body.await else {
            let reason = "the request body was not read to its end";
            return Err(NoClaim::NotObserved(reason));
        };
        let KeyAndFingerprint { key, fingerprint } =
            self.key_and_fingerprint(request.identity.key, body).await?;

        // An unidentified caller matters only now that the request is known to have a key.
        let pending_caller = request.identity.caller.map_err(NoClaim::Rejected)?;
        let resolved = pending_caller.resolve(&self.route).await;
        let caller = resolved.map_err(NoClaim::Rejected)?;

        Ok(self.new_claim(&caller, &key, fingerprint))
    }

    /// Computes the request's fingerprint. Without a `known_key`, also looks for the key in `body`.
    async fn key_and_fingerprint(
        &self,
        known_key: Option<IdempotencyKey>,
        body: ObservedBody,
    ) -> Result<KeyAndFingerprint, NoClaim> {
        let policy = &self.route.policy;

        match body {
            ObservedBody::Hashed(hasher) => {
                let head = request::request_head(&self.inbound);
                let fingerprint = hasher.fingerprint(&policy.fingerprint, &head);
                // The bytes were not kept, so only the head can have supplied the key.
                let key = known_key.ok_or(NoClaim::NoKey)?;
                Ok(KeyAndFingerprint { key, fingerprint })
            }
            // The reservation keeps the bytes in the memory budget until they have been parsed.
            ObservedBody::Buffered(bytes, _reservation) => self.parse_body(known_key, bytes).await,
            ObservedBody::TooLarge => {
                let limit = policy.max_request_body;
                Err(NoClaim::Rejected(Rejection::RequestTooLarge { limit }))
            }
            ObservedBody::MemoryLimit => {
                let reason = "the request body exceeds the memory available to shadow mode \
                     (limits.body_memory)";
                Err(NoClaim::NotObserved(reason))
            }
        }
    }

    /// Like [`Self::key_and_fingerprint`], for a buffered body. A large one is parsed on another
    /// thread.
    async fn parse_body(
        &self,
        known_key: Option<IdempotencyKey>,
        body: BytesMut,
    ) -> Result<KeyAndFingerprint, NoClaim> {
        let route = Arc::clone(&self.route);
        let inbound = Arc::clone(&self.inbound);
        let length = body.len();

        let parse = move || {
            let head = request::request_head(&inbound);
            let fields = route.read_fields(&head, &body);
            let key = match known_key {
                Some(key) => Ok(key),
                None => key_in_body(&route, &head, &fields),
            };
            let fingerprint = Fingerprint::from_fields(&route.policy.fingerprint, &head, &fields);
            key.map(|key| KeyAndFingerprint { key, fingerprint })
        };

        let parsed = blocking::run_parser(length, parse).await;
        parsed.unwrap_or(Err(NoClaim::NotObserved("oncegate is shutting down")))
    }

    fn new_claim(
        &self,
        caller: &Caller,
        key: &IdempotencyKey,
        fingerprint: Fingerprint,
    ) -> BuiltClaim {
        let policy = &self.route.policy;

        let request = ClaimRequest {
            id: shadow::record_id(&self.config.settings.namespace, caller, key),
            fingerprint,
            caller: caller.tag_for(key, &policy.scope, &self.inbound.parts.headers),
            route: self.route.name.clone(),
            started_at: timestamp::now(),
            details: None,
            lease: policy.lease,
            retention: policy.retention,
            // A `request-hash` key has its own retention, `key.window`.
            window: key.window(&policy.key),
        };

        // A shadow claim is never renewed, so `claim_request` extends its lease to `max_execution`.
        let max_execution = self.config.upstream.settings().max_execution;
        let shadow_request = shadow::claim_request(request, policy, max_execution);

        // With `store.hash_key`, a record holds HMACs in place of the request's hashes.
        let hmac_request = shadow_request.keyed(&self.proxy.hash_key);
        let taken_over_record = None;
        let claim = hmac_request.to_claim(random_token(), taken_over_record);

        let observed =
            self.proxy
                .observations
                .prepare(&self.route, key, &claim, caller.is_verified());
        BuiltClaim { claim, observed }
    }
}

/// Returns the key of a request on a shadow route, now that its `body` has been read.
fn key_in_body(
    route: &Route,
    head: &RequestHead<'_>,
    body: &Fields<'_>,
) -> Result<IdempotencyKey, NoClaim> {
    if let Admission::Shadow(key) = route.admit(head, Some(body)) {
        key.map_err(NoClaim::Rejected)
    } else {
        Err(NoClaim::NoKey)
    }
}
