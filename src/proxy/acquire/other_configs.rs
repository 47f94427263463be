//! Derives a request's record IDs under the configurations in the store that differ from this instance's.

use crate::{
    idempotency::{
        Caller, ClaimRequest, Policy, RecordId, Rejection,
        key_lookup::{KeyLookup, find_key},
        naming,
        scope::{VerifiedIdentity, bearer_token},
    },
    jwt,
    proxy::{
        forward_auth::{self, Lookup},
        operation::{Operation, fingerprint::request_head},
    },
    store::naming::{OtherConfig, Stage},
};

/// Where else an operation may have a record.
#[derive(Default)]
pub(super) struct PreviousIds {
    /// The operation under each superseded configuration that derives another ID, before any encryption key is applied.
    pub(super) requests: Vec<ClaimRequest>,
    /// Whether another instance may still create one of those records.
    pub(super) is_changing: bool,
}

/// Compares the operation's record ID with its IDs under `others`.
///
/// # Errors
/// Fails if the store's current configuration derives another ID, or if an ID cannot be derived at the moment.
pub(super) async fn previous_ids(operation: &Operation<'_>, others: &[OtherConfig]) -> Result<PreviousIds, Rejection> {
    let (config, own) = (&operation.context.config, &operation.claim_request);
    let head = request_head(&operation.context.inbound);
    let authority = if head.authority.is_empty() { config.routes.authority.as_str() } else { head.authority };
    let own_policies = config.routes.naming_policies(head.method, authority, head.target);
    let mut previous = PreviousIds::default();
    for other in others.iter().filter(|other| !matches!(other.stage, Stage::Until(end) if end <= own.started_at)) {
        let policies = other.routes.naming_policies(head.method, authority, head.target);
        let is_same = other.namespace == config.settings.namespace
            && policies.iter().zip(&own_policies).all(|(theirs, ours)| !naming::differs(theirs, ours));
        if is_same {
            continue;
        }
        for policy in policies {
            match derive(operation, &other.namespace, policy.clone()).await? {
                Some(request) if request.id == own.id => {}
                _ if other.stage == Stage::Current => return Err(Rejection::ConfigConflict),
                Some(request) => {
                    previous.is_changing |= other.stage == Stage::GracePeriod;
                    if previous.requests.iter().all(|known| known.id != request.id) {
                        previous.requests.push(request);
                    }
                }
                None => {}
            }
        }
    }
    Ok(previous)
}

/// Returns the operation as `policy` names it, or `None` if that policy finds no key or caller in the request.
async fn derive(
    operation: &Operation<'_>,
    namespace: &str,
    mut policy: Policy,
) -> Result<Option<ClaimRequest>, Rejection> {
    let (context, own_scope) = (operation.context, &operation.route.policy.scope);
    policy.scope.caller_headers = own_scope.caller_headers.clone();
    let head = request_head(&context.inbound);
    let Ok(KeyLookup::Found(key, _)) = find_key(&policy.key, &policy.fingerprint, &head, Some(&operation.body[..]))
    else {
        return Ok(None);
    };
    let upstream = match &policy.scope.forward_auth {
        Some(settings) => match forward_auth::look_up_previous(context, &policy, settings).await? {
            Some(Lookup::Accepted(identity)) => identity,
            Some(Lookup::Denied(_)) | None => return Ok(None),
        },
        None => None,
    };
    // `[jwt]` may have been removed. `proves_same_caller` prevents a replay unless the route still verifies the token.
    let token = bearer_token(head.headers).ok().flatten().and_then(|token| jwt::unverified_claims(token).ok());
    let identity = VerifiedIdentity { token, certificate: context.client.certificate().cloned(), upstream };
    let Ok(caller) = Caller::identify(&policy.scope, head.headers, &identity) else { return Ok(None) };
    let mut request =
        ClaimRequest { id: RecordId::derive(namespace, &caller, &key), ..operation.claim_request.clone() };
    // With the tag of the current rules, a record from the previous rules results in `caller-changed`.
    if naming::proves_same_caller(&policy.scope, own_scope, head.headers) {
        request.caller = caller.tag();
    }
    Ok(Some(request))
}
