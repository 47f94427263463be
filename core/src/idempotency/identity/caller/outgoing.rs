//! Copies a caller's credentials into the requests that oncegate sends on their behalf.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{credential::single_cookie, role::Role};
use crate::idempotency::{
    identity::header_names::{Kind, Name},
    message::request::filter_headers,
    policy::{Policy, ScopeRules, ScopeSource},
};

/// Returns the request's credential and tenant headers, for sending another request on the caller's
/// behalf. Cookies are limited to those listed in `scope`, unless the route uses `forward-auth` or
/// lists the whole `Cookie` header.
pub fn credential_headers(policy: &Policy, headers: &HeaderMap) -> HeaderMap {
    // The name of the key's header may look like that of a credential, as `X-Key` does.
    let carries_key = |name: &HeaderName| policy.key.headers().any(|listed| listed == name);

    // A proxy adds the host to every request, and a browser describes itself in every request, so
    // neither is a sign that the client has credentials, unless `scope` says so.
    let mut selected = filter_headers(headers, |name| {
        let is = |kind| Name::new(name).is(kind);

        Role::of(&policy.scope, name).is_some_and(|role| {
            !carries_key(name) && !is(Kind::Host) && (!is(Kind::Client) || role == Role::InScope)
        })
    });

    // `Cookie` is selected, with all of its cookies, if the route uses `forward-auth` or lists the
    // whole header.
    if !selected.contains_key(header::COOKIE)
        && let Some(cookies) = listed_cookies(&policy.scope, headers)
    {
        selected.append(header::COOKIE, cookies);
    }
    selected
}

fn listed_cookies(rules: &ScopeRules, headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies = Vec::new();
    for source in &rules.sources {
        // The error for a repeated cookie can be ignored, because identifying the caller rejects
        // such a request.
        if let ScopeSource::Cookie(name) = source
            && let Ok(Some(value)) = single_cookie(headers, name)
        {
            cookies.push([name.as_bytes(), b"=", value].concat());
        }
    }
    if cookies.is_empty() {
        return None;
    }

    let joined = cookies.join(&b"; "[..]);
    HeaderValue::from_bytes(&joined).ok()
}

/// Appends to `target` the parameters of the caller's `query` that `scope` lists. `target` is the
/// path and query of a request that oncegate sends on the caller's behalf.
pub fn with_query_credentials(rules: &ScopeRules, target: &str, query: &str) -> String {
    let mut extended = target.to_owned();

    for parameter in query.split('&') {
        // The name is compared after decoding, but the parameter is copied as it was sent.
        let mut decoded = form_urlencoded::parse(parameter.as_bytes());
        let Some((name, _)) = decoded.next() else {
            continue;
        };

        if rules.query_names().any(|listed| listed == name) {
            let separator = if extended.contains('?') { '&' } else { '?' };
            extended.push(separator);
            extended.push_str(parameter);
        }
    }
    extended
}
