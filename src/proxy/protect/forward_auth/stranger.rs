//! Asks a `forward-auth` endpoint who holds an invented credential, for `oncegate doctor`.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, StatusCode, header, response};
use http_body_util::{BodyExt, Limited};
use oncegate_core::idempotency::{
    FieldSource, PeerKind, ReceivedRequest,
    policy::{ForwardAuth, Policy, probe_plan::Placeholder, response_conditions::LookupError},
};
use tokio::time::timeout;

use super::{
    MAX_BODY_BYTES, logged_out_cause, negotiate_body, read_identity, reads_body, reported_error,
};
use crate::{
    BoxError,
    proxy::{
        body, passthrough,
        protect::auth_request::{self, AuthError},
        random::{random_pseudonym, random_token},
    },
    upstream::{
        self, CheckAnswer, Destination, LastAddress, Upstream,
        headers::{ClientHop, RequestKind, rewrite_request},
    },
};

/// The response of an endpoint to a credential that belongs to nobody.
pub(crate) enum StrangerLookup {
    Identified,
    Refused(StatusCode),
    /// This may come from a wrong path or host, a gateway or a rate limit.
    Inconclusive(StatusCode),
    /// The lookup did not reach the endpoint, for a reason that a health check can have too.
    Failed(CheckAnswer),
}

/// Sends one lookup with an invented credential. `policies` are those of all routes that share
/// the request and body of `lookup`, and an empty `authority` stands for the upstream's. The credential is also sent in
/// `more_headers`.
///
/// Only `oncegate doctor` may call this, because an API may ban the address that it comes from.
///
/// # Errors
/// Fails if the lookup cannot be sent, its body cannot be read, or `response_timeout` passes.
pub(crate) async fn look_up_stranger(
    api: &upstream::Settings,
    authority: &str,
    lookup: &ForwardAuth,
    policies: &[&Policy],
    more_headers: &[&HeaderName],
) -> Result<StrangerLookup, BoxError> {
    let endpoint = lookup.request.expanded();
    let routes = Vec::from_iter(
        policies
            .iter()
            .flat_map(|policy| &policy.scope.forward_auth),
    );

    let token = hex::encode(random_token().0);
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = endpoint.method.clone();
    head.uri = endpoint.target.clone().into();
    let prefers_graphql = false;
    for settings in &routes {
        for name in &settings.headers {
            head.headers.try_insert(name, token.parse()?)?;
        }
        negotiate_body(&mut head, settings, prefers_graphql)?;
    }
    for &name in more_headers {
        head.headers.try_insert(name, token.parse()?)?;
    }
    let bearer = format!("Bearer {token}").parse()?;
    head.headers.try_insert(header::AUTHORIZATION, bearer)?;

    let hop = ClientHop {
        peer: None,
        received: &ReceivedRequest::new(head.clone(), PeerKind::Untrusted, &[]),
        // A redirect to HTTPS would hide the answer.
        scheme: "https",
        authority,
        pseudonym: &random_pseudonym(),
    };
    let head = rewrite_request(head, &hop, RequestKind::Protected, api)?;
    let body = invented_body(lookup, head.headers.clone(), &token)?;
    let request = Box::new(Request::from_parts(head, body::full(body.into())));

    let upstream = Upstream::new(api.clone());
    let address = LastAddress::default();
    let exchange = async {
        let sent = passthrough::send(&upstream, None, &Destination::Any, &address, request).await;
        let (head, body) = match sent {
            Ok(received) => received.response.into_parts(),
            Err(error) if error.is_unprocessed() => return Err(BoxError::from(error)),
            Err(_) => return Ok(StrangerLookup::Failed(CheckAnswer::ConnectionLost)),
        };
        if CheckAnswer::of_response(&head) == CheckAnswer::Loop {
            return Ok(StrangerLookup::Failed(CheckAnswer::Loop));
        }

        let needs_body = routes.iter().any(|settings| reads_body(settings));
        let body = if head.status.is_success() && needs_body {
            let limited = Limited::new(body, MAX_BODY_BYTES as usize);
            limited.collect().await?.to_bytes()
        } else {
            Bytes::new()
        };

        let matches_release_if =
            |policy: &&Policy| reported_error(policy, &head, &body) == Some(LookupError::Refusal);
        let is_refusal = match head.status.as_u16() {
            401 | 422 => true,
            // Rails refuses an unknown `Host` with such a page, as Django does with 400.
            403 if authority.is_empty() && is_html(&head) => false,
            403 => true,
            // Any path may get an empty page, or a redirect that corrects its host or its slash.
            200..=299 if body.is_empty() && is_html(&head) => false,
            300..=399 if !auth_request::leads_to_another_path(&head, endpoint) => false,
            200..=299 if policies.iter().any(matches_release_if) => true,
            _ => routes
                .iter()
                .any(|settings| logged_out_cause(&head, &body, settings).is_some()),
        };

        let has_identity = routes
            .iter()
            .any(|settings| read_identity(&head, &body, settings).is_ok());

        Ok(if has_identity {
            StrangerLookup::Identified
        } else if is_refusal {
            StrangerLookup::Refused(head.status)
        } else {
            StrangerLookup::Inconclusive(head.status)
        })
    };
    timeout(api.response_timeout, exchange)
        .await
        .map_err(|_| AuthError::TimedOut)?
}

/// Returns the body of `lookup`, with `token` for each header that `headers` lacks.
fn invented_body(
    lookup: &ForwardAuth,
    mut headers: HeaderMap,
    token: &str,
) -> Result<String, BoxError> {
    for slot in lookup.body.iter().flat_map(|body| body.slots()) {
        if let Placeholder::Field(FieldSource::Header(name)) = &slot.placeholder {
            headers.try_entry(name)?.or_try_insert(token.parse()?)?;
        }
    }
    Ok(lookup
        .body_for(&headers)
        .ok_or("forward_auth.body cannot be filled")?)
}

fn is_html(head: &response::Parts) -> bool {
    let content_type = head.headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
}
