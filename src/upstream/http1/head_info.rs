//! What the heads of a request and its response mean for an HTTP/1.1 connection.

use std::{collections::BTreeSet, time::Duration};

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Version, header, response,
};

use super::IDLE_TIMEOUT;
use crate::upstream::{
    RequestBody,
    headers::{self, framing},
};

static KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

pub(super) struct RequestInfo {
    method: Method,
    /// `None` if the body is sent in chunks.
    body_length: Option<u64>,
    /// The protocols offered in `Upgrade`, in lower case.
    upgrade: BTreeSet<Vec<u8>>,
    pub(super) uses_connection_auth: bool,
}

pub(super) struct ResponseInfo {
    /// Whether the upstream keeps the connection open after the response.
    pub(super) is_persistent: bool,
    pub(super) has_transfer_encoding: bool,
    pub(super) uses_connection_auth: bool,
    pub(super) keep_alive: Option<Duration>,
}

impl RequestInfo {
    pub(super) fn new(request: &Request<RequestBody>) -> Self {
        let upgrade = headers::list(request.headers(), header::UPGRADE);
        let credentials = request.headers().get_all(header::AUTHORIZATION);
        Self {
            method: request.method().clone(),
            body_length: framing::body_length(request.body()),
            upgrade: upgrade.map(<[u8]>::to_ascii_lowercase).collect(),
            uses_connection_auth: credentials.iter().any(uses_connection_auth),
        }
    }

    /// Returns whether an upstream that has answered with `status` may have left the body unread.
    ///
    /// A server must read the whole body or close the connection (RFC 9112 §9.3), but some leave
    /// that to the application. An application often ignores chunks, a body that it does not
    /// expect, and the body of a request that it refuses or redirects.
    pub(super) fn may_have_unread_body(&self, status: StatusCode) -> bool {
        match self.body_length {
            Some(0) => false,
            Some(_) => !framing::expects_body(&self.method) || !status.is_success(),
            None => true,
        }
    }

    pub(super) fn validate_response(
        &self,
        head: &response::Parts,
        response_info: &ResponseInfo,
    ) -> Result<(), &'static str> {
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            if !self.has_offered_upgrade(&head.headers) {
                return Err("the upstream switched to a protocol that the request did not offer");
            }
            return Ok(());
        }

        let is_bodyless = self.method == Method::HEAD
            || head.status == StatusCode::NO_CONTENT
            || head.status == StatusCode::NOT_MODIFIED;
        if !is_bodyless
            && response_info.has_transfer_encoding
            && has_unsupported_coding(&head.headers)
        {
            return Err("the upstream used a transfer coding other than chunked");
        }
        Ok(())
    }

    /// Returns whether a 101 response names at least one protocol, and only offered ones.
    fn has_offered_upgrade(&self, response_headers: &HeaderMap) -> bool {
        let mut chosen = headers::list(response_headers, header::UPGRADE).peekable();
        chosen.peek().is_some()
            && chosen.all(|protocol| self.upgrade.contains(&protocol.to_ascii_lowercase()))
    }
}

impl ResponseInfo {
    pub(super) fn new(head: &response::Parts) -> Self {
        let mut info = Self {
            is_persistent: head.version == Version::HTTP_11,
            has_transfer_encoding: false,
            uses_connection_auth: false,
            keep_alive: None,
        };

        let headers = &head.headers;
        for name in headers.keys() {
            match *name {
                header::CONNECTION if announces_close(headers) => info.is_persistent = false,
                header::TRANSFER_ENCODING => info.has_transfer_encoding = true,
                header::WWW_AUTHENTICATE => {
                    let mut challenges = headers.get_all(name).iter();
                    info.uses_connection_auth = challenges.any(uses_connection_auth);
                }
                _ if *name == KEEP_ALIVE => info.keep_alive = parse_keep_alive(headers),
                _ => {}
            }
        }
        info
    }
}

/// Returns whether `Transfer-Encoding` lists anything but a single `chunked`, which is all that
/// hyper decodes.
fn has_unsupported_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers::list(headers, header::TRANSFER_ENCODING);
    let Some(first) = codings.next() else {
        return false;
    };
    let second = codings.next();
    !first.eq_ignore_ascii_case(b"chunked") || second.is_some()
}

fn announces_close(headers: &HeaderMap) -> bool {
    headers::list(headers, header::CONNECTION).any(|option| option.eq_ignore_ascii_case(b"close"))
}

/// Returns whether credentials or a challenge use NTLM or Negotiate. These schemes authenticate the
/// connection, so it must not be reused for another caller.
fn uses_connection_auth(value: &HeaderValue) -> bool {
    headers::list_members(value).any(|member| {
        let scheme = member
            .split(|byte| *byte == b' ')
            .next()
            .unwrap_or_default();
        scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
    })
}

/// Returns the maximum idle time implied by `Keep-Alive: timeout=N`. Subtracts one second, or half
/// of N if that is less, to avoid reusing the connection just as the upstream closes it. The
/// result is at most [`IDLE_TIMEOUT`], the pool's own limit.
fn parse_keep_alive(headers: &HeaderMap) -> Option<Duration> {
    let parameters = headers.get(&KEEP_ALIVE)?.to_str().ok()?;
    let announced = parameters.split(',').find_map(parse_timeout_parameter)?;

    let margin = (announced / 2).min(Duration::from_secs(1));
    Some((announced - margin).min(IDLE_TIMEOUT))
}

fn parse_timeout_parameter(parameter: &str) -> Option<Duration> {
    let (name, value) = parameter.split_once('=')?;
    if !name.trim().eq_ignore_ascii_case("timeout") {
        return None;
    }

    let seconds: u32 = value.trim().parse().ok()?;
    Some(Duration::from_secs(seconds.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_that_is_not_ascii_is_ignored() {
        let parse = |value: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert("keep-alive", HeaderValue::from_bytes(value).unwrap());
            parse_keep_alive(&headers)
        };

        assert_eq!(parse(b"timeout=5, e"), Some(Duration::from_secs(4)));
        assert_eq!(parse(b"timeout=5, \xe9"), None);
    }
}
