//! Asks the upstream who the caller is (`scope = ["forward-auth"]`), and caches the answer briefly.

pub(crate) mod stranger;

use std::{borrow::Cow, collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header, request::Parts, response};
use oncegate_core::{
    idempotency::{
        CancelHeader, FieldSource, IdentityFailure, Message, Rejection,
        identity::{
            caller::{self, UpstreamIdentity},
            digest::Digest,
        },
        policy::{
            ForwardAuth, Mode, Policy,
            response_conditions::{LookupError, ResponseFields},
        },
    },
    routes::canonical,
};
use parking_lot::Mutex;

use super::auth_request::{self, AuthError, AuthResponse};
use crate::{
    fault::{Cause, Fault, LookupKind},
    proxy::{
        error::LoggedOut,
        matching::Queue,
        reply::{self, content_coding},
        request::RequestContext,
    },
    runtime::boot_time::BootTime,
    telemetry::{LogLimiter, timestamp},
    upstream::{CheckAnswer, Destination},
};

/// The largest response body that is searched for an ID or passed on as a denial.
const MAX_BODY_BYTES: u64 = 1024 * 1024;

const MAX_ENTRIES: usize = 10_000;

/// The media type with which GraphQL over HTTP marks a 4xx or 5xx as a GraphQL response. Apollo
/// Client reads the errors of such a status only if they have this type.
const GRAPHQL_RESPONSE: &str = "application/graphql-response+json";

#[must_use]
pub(super) enum Lookup {
    /// A hash of the caller's ID, or `None` for a request without credentials.
    Accepted(Option<UpstreamIdentity>),
    /// A response that the client gets, with the cause for the log. See [`is_denial`] and
    /// [`shares_errors`].
    Denied(Box<AuthResponse>, Cause),
    LoggedOut(LoggedOut),
}

/// # Errors
/// `UpstreamUnreachable` means that the lookup can be repeated after a wait for the upstream.
pub(super) async fn look_up(
    context: &RequestContext,
    headers: &HeaderMap,
    destination: &Destination,
    settings: &ForwardAuth,
) -> Result<Lookup, Rejection> {
    let route = context.route();
    let unavailable = |failure: IdentityFailure, error: AuthError| {
        tracing::warn!(
            route = %route.name, upstream = context.last_address.get().as_deref(),
            endpoint = %settings.request, %error,
            "forward_auth.request did not identify the caller"
        );
        Rejection::IdentityUnavailable(failure)
    };
    let no_response = |error| match error {
        AuthError::UpstreamDown => Rejection::UpstreamUnreachable,
        AuthError::NotSent(_) => unavailable(IdentityFailure::Unreachable, error),
        AuthError::Overloaded | AuthError::TimedOut | AuthError::Draining => {
            unavailable(IdentityFailure::TimedOut, error)
        }
        AuthError::Status(_) | AuthError::Failed(_) => {
            unavailable(IdentityFailure::NoResponse, error)
        }
    };

    let mut head =
        auth_request::build(context, headers, settings.request.expanded()).map_err(no_response)?;
    let shares_errors = shares_errors(context, settings);
    let prefers_graphql = shares_errors && reply::names_media_type(headers, GRAPHQL_RESPONSE);
    negotiate_body(&mut head, settings, prefers_graphql).map_err(no_response)?;

    // An ID that was obtained without credentials, such as "guest", does not distinguish callers.
    // It is therefore neither used nor cached.
    let has_credentials = !caller::credential_headers(&route.policy, headers).is_empty();
    let Some(body) = settings.body_for(&head.headers) else {
        // The upstream may know the caller by another credential, which nothing would compare.
        if has_credentials {
            return Err(Rejection::CallerUnknown);
        }
        return Ok(Lookup::Accepted(None));
    };

    let cache = &context.config.identities;
    let cache_key = (!settings.cache_ttl.is_zero()).then(|| cache_key(&head, &body, settings));
    if let Some(key) = &cache_key
        && let Some(identity) = cache.get(key, settings.cache_ttl)
    {
        return Ok(Lookup::Accepted(Some(identity)));
    }

    if context.config.upstream.is_down_for(destination) {
        return Err(Rejection::UpstreamUnreachable);
    }
    let _permit = context.route_permit().map_err(Rejection::Overloaded)?;

    let needs_body = |status: StatusCode| {
        is_denial(status)
            || (status.is_success() && reads_body(settings))
            || (shares_errors && !status.is_redirection())
    };
    let sent_at = BootTime::now();
    let result = auth_request::send(
        context,
        LookupKind::ForwardAuth,
        destination,
        Request::from_parts(head, body.into()),
        MAX_BODY_BYTES,
        needs_body,
    )
    .await;

    // A refused connection says nothing about how long the upstream takes.
    if matches!(result, Ok(_) | Err(AuthError::TimedOut)) {
        let (config, elapsed) = (&context.config, sent_at.elapsed());
        config.route_metrics(route).lookup.observe(elapsed);
        config
            .observations(route)
            .lookups
            .add(elapsed, timestamp::now());
    }

    if let Destination::Trial { check_status, .. } = destination
        && confirms_outage(&result, *check_status)
    {
        return Err(Rejection::UpstreamUnreachable);
    }
    let response = result.map_err(no_response)?;

    if is_denial(response.head.status) {
        let cause = Cause::no_fault("was denied").about(LookupKind::ForwardAuth);
        return Ok(Lookup::Denied(Box::new(response), cause));
    }
    if CheckAnswer::of_response(&response.head) == CheckAnswer::Loop {
        let error = AuthError::Status(response.head.status);
        return Err(unavailable(IdentityFailure::Loop, error));
    }

    let identity = match read_identity(&response.head, &response.body, settings) {
        Ok(identity) => identity,
        Err(error) => {
            let status = response.head.status;
            let lookup = Box::pin(without_identity(context, settings, response)).await?;
            return lookup.ok_or_else(|| unavailable(IdentityFailure::NoId(status), error));
        }
    };

    context.inbound.record_accepted_lookup();

    if !has_credentials {
        return Ok(Lookup::Accepted(None));
    }

    if let Some(key) = cache_key {
        cache.insert(key, identity, sent_at);
    }
    Ok(Lookup::Accepted(Some(identity)))
}

/// Returns whether the client understands the lookup's errors. A lookup by POST to the operation's
/// own URL reports them as the operation would.
///
/// A client of another URL could take an error inside a 200 for a success. A client that cancels
/// could take it for the result of an execution.
fn shares_errors(context: &RequestContext, settings: &ForwardAuth) -> bool {
    settings.body.is_some()
        && context.cancel == CancelHeader::Absent
        && canonical(context.inbound.parts.uri.path())
            == canonical(settings.request.expanded().target.path())
}

/// Interprets a `response` that has no ID. Returns `None` if it does not refuse the caller, and has
/// no error that the client can get.
async fn without_identity(
    context: &RequestContext,
    settings: &ForwardAuth,
    response: AuthResponse,
) -> Result<Option<Lookup>, Rejection> {
    static WARNINGS: LogLimiter<60> = LogLimiter::new();
    let (route, status) = (context.route(), response.head.status);

    let find_error = {
        let route = Arc::clone(route);
        let (head, body) = (response.head.clone(), response.body.clone());
        move || reported_error(&route.policy, &head, &body)
    };
    let queue = match route.policy.mode {
        Mode::Enforce => Queue::WhileConnected(&*context.client),
        Mode::Shadow | Mode::Off => Queue::Worker,
    };
    let error = queue.run(find_error).await?;

    let refusal = refusal_cause(&response, error, settings);
    let cause = match refusal {
        Some(phrase) => Fault::CallerUnknown.because(phrase),
        None => Fault::of_reported_error(status).because("reported an error"),
    };
    let cause = cause.about(LookupKind::ForwardAuth);

    if error.is_none() || !shares_errors(context, settings) {
        if refusal.is_none() {
            return Ok(None);
        }

        let logged_out = response.into_logged_out(&route.name, &settings.request, cause);
        return Ok(Some(Lookup::LoggedOut(logged_out)));
    }

    // A mistake in the template may get the same error as an expired session.
    if WARNINGS.allow() {
        tracing::warn!(
            route = %route.name, endpoint = %settings.request, status = status.as_u16(),
            cause = &*cause.text(),
            "passing on a lookup's error; if users who are logged in get it, see the API's log, \
             and check forward_auth.body (logged once per minute)"
        );
    }
    Ok(Some(Lookup::Denied(Box::new(response), cause)))
}

/// Returns how a `response` without an ID refuses the caller, or `None` if the lookup has failed.
fn refusal_cause(
    response: &AuthResponse,
    error: Option<LookupError>,
    settings: &ForwardAuth,
) -> Option<&'static str> {
    let logout = logged_out_cause(&response.head, &response.body, settings);

    match error {
        // GraphQL sets a field to `null` whether its resolver has refused the caller or failed, so
        // a named failure overrides the signs of a logout.
        Some(LookupError::Failure) => None,
        Some(LookupError::Refusal) if response.status().is_success() => {
            logout.or(Some("matched outcome.release_if"))
        }
        Some(LookupError::Refusal | LookupError::Unspecified) | None => logout,
    }
}

/// Applies the route's conditions to the response to a lookup by POST. A redirect reports no error,
/// because it must never be passed on.
fn reported_error(policy: &Policy, head: &response::Parts, body: &Bytes) -> Option<LookupError> {
    let is_post = policy.scope.forward_auth.as_ref()?.body.is_some();
    if !is_post || head.status.is_redirection() {
        return None;
    }

    let content = content_coding::decode_small(&head.headers, body);
    policy.error_of_lookup(ResponseFields {
        headers: &head.headers,
        content: content.as_deref(),
    })
}

/// Returns whether the body of a lookup's 2xx may hold the ID or a refusal.
fn reads_body(settings: &ForwardAuth) -> bool {
    settings.identity.reads_body() || settings.body.is_some()
}

/// Returns whether the lookup of a trial agrees with the health check.
fn confirms_outage(
    result: &Result<AuthResponse, AuthError>,
    check_status: Option<StatusCode>,
) -> bool {
    match result {
        Ok(AuthResponse { head, .. }) => {
            head.status.is_server_error() || Some(head.status) == check_status
        }
        Err(
            AuthError::TimedOut
            | AuthError::UpstreamDown
            | AuthError::Status(_)
            | AuthError::NotSent(_)
            | AuthError::Failed(_),
        ) => true,
        Err(AuthError::Overloaded | AuthError::Draining) => false,
    }
}

/// Labels the body of a POST. If the response's body is read, asks for an uncompressed one in the
/// format that `forward_auth.identity` reads, and first for [`GRAPHQL_RESPONSE`] if the client
/// `prefers_graphql`.
fn negotiate_body(
    head: &mut Parts,
    settings: &ForwardAuth,
    prefers_graphql: bool,
) -> Result<(), AuthError> {
    if settings.body.is_some() {
        auth_request::label_as_json(head).map_err(AuthError::failed)?;
    }
    if !reads_body(settings) {
        return Ok(());
    }

    // Rails takes a list with `*/*` for a browser's, and answers with HTML or a redirect.
    let accept = if let FieldSource::Xml(_) = settings.identity {
        "application/xml, text/xml, application/*;q=0.1"
    } else if prefers_graphql {
        "application/graphql-response+json, application/json;q=0.9, application/*;q=0.1"
    } else {
        "application/json, application/*;q=0.1"
    };
    let negotiation = [
        (header::ACCEPT, accept),
        (header::ACCEPT_ENCODING, "identity"),
    ];
    for (name, value) in negotiation {
        head.headers
            .try_insert(name, HeaderValue::from_static(value))
            .map_err(AuthError::failed)?;
    }

    Ok(())
}

/// Returns whether `status` refuses the caller, as the operation itself would have. Some APIs
/// answer a malformed or expired token with 400 or 422, and any client can get a 431 for its
/// cookies.
fn is_denial(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403 | 422 | 429 | 431)
}

/// Returns how a response without an ID shows that nobody is logged in, or `None` if it does not.
/// A member that is merely absent shows nothing, because the API may have renamed it.
fn logged_out_cause(
    head: &response::Parts,
    body: &[u8],
    settings: &ForwardAuth,
) -> Option<&'static str> {
    if auth_request::is_login_redirect(head, settings.request.expanded()) {
        return Some("was redirected");
    }

    let FieldSource::Json(pointer) = &settings.identity else {
        return None;
    };
    let text = String::from_utf8_lossy(body);
    let message = Message {
        headers: &head.headers,
        query: "",
        body: text.as_bytes(),
    };
    let has_no_user = head.status.is_success() && pointer.is_blank_in(&message);
    has_no_user.then_some("got an empty or null response")
}

fn read_identity(
    head: &response::Parts,
    body: &[u8],
    settings: &ForwardAuth,
) -> Result<UpstreamIdentity, AuthError> {
    let status = head.status;
    if !status.is_success() {
        return Err(AuthError::Status(status));
    }

    let source = &settings.identity;
    let id = if let FieldSource::Json(_) = source
        && let Cow::Owned(lossy) = String::from_utf8_lossy(body)
    {
        extract_ascii_id(source, head, &lossy)
    } else {
        extract_id(source, head, body)
    };
    Ok(UpstreamIdentity::new(&id.map_err(AuthError::failed)?))
}

/// Stands for the field in the log, because `${…}` may have put a secret in its name.
const ID_FIELD: &str = "the field in `forward_auth.identity`";

fn extract_id(source: &FieldSource, head: &response::Parts, body: &[u8]) -> Result<String, String> {
    let message = Message {
        headers: &head.headers,
        query: "",
        body,
    };
    match source.extract(&message) {
        Ok(Some(id)) if !id.trim().is_empty() => Ok(id),
        Ok(_) => Err(format!(
            "{ID_FIELD} is missing, null or empty in the response"
        )),
        Err(error) => Err(format!("cannot read {ID_FIELD} from the response: {error}")),
    }
}

/// Reads the ID from JSON in another encoding than UTF-8, such as Tomcat's default, Latin-1.
///
/// In `lossy_body`, U+FFFD has replaced the invalid bytes. `José` and `Josè` are then the same, so
/// only an ASCII ID still identifies one caller.
fn extract_ascii_id(
    source: &FieldSource,
    head: &response::Parts,
    lossy_body: &str,
) -> Result<String, String> {
    let cause = match extract_id(source, head, lossy_body.as_bytes()) {
        Ok(id) if id.is_ascii() => return Ok(id),
        Ok(_) => format!("{ID_FIELD} is not ASCII"),
        Err(cause) => cause,
    };
    Err(format!(
        "{cause}. The response is not valid UTF-8: make the endpoint send JSON in UTF-8"
    ))
}

type CacheKey = [u8; 32];

/// Hashes everything that is sent to the upstream, since any part of it may affect the answer.
fn cache_key(head: &Parts, body: &str, settings: &ForwardAuth) -> CacheKey {
    let mut digest = Digest::new("oncegate/forward-auth-cache/v1");
    digest.part(settings.identity.to_string().as_bytes());
    digest.part(head.method.as_str().as_bytes());
    digest.part(head.uri.to_string().as_bytes());
    digest.part(body.as_bytes());

    for (name, value) in &head.headers {
        digest.part(name.as_str().as_bytes());
        digest.part(value.as_bytes());
    }

    digest.finish()
}

/// The results of recent lookups. Keys and IDs are both hashes, so the cache holds no credentials.
#[derive(Debug, Default)]
pub(crate) struct IdentityCache {
    entries: Mutex<HashMap<CacheKey, CachedIdentity>>,
}

#[derive(Debug)]
struct CachedIdentity {
    identity: UpstreamIdentity,
    sent_at: BootTime,
}

impl IdentityCache {
    fn get(&self, key: &CacheKey, ttl: Duration) -> Option<UpstreamIdentity> {
        let entries = self.entries.lock();
        let entry = entries.get(key)?;

        if entry.sent_at.elapsed() >= ttl {
            return None;
        }
        Some(entry.identity)
    }

    fn insert(&self, key: CacheKey, identity: UpstreamIdentity, sent_at: BootTime) {
        let mut entries = self.entries.lock();

        // Entries are valid for seconds, so clearing costs at most one early lookup per active
        // caller.
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(key, CachedIdentity { identity, sent_at });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_bounded() {
        let cache = IdentityCache::default();
        let identity = UpstreamIdentity::new("alice");

        for number in 0..=2 * MAX_ENTRIES as u64 {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&number.to_be_bytes());

            cache.insert(key, identity, BootTime::now());

            assert_eq!(cache.get(&key, Duration::MAX), Some(identity));
            assert!(cache.entries.lock().len() <= MAX_ENTRIES);
        }
    }
}
