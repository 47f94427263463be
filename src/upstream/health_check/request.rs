//! One health check: a GET to one address, and its answer.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, Request, StatusCode, header, response};
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;

use crate::upstream::{
    ConnectError, Connection, ConnectionPurpose, Endpoint, HealthUri, RequestBody, Settings,
    endpoint::connect::{self, Transport},
};

/// A check that has connected, and has no answer this long after its start, is *slow*.
pub(super) const SLOW_AFTER: Duration = Duration::from_secs(2);

/// The limits for reading a response body. Only the status matters, but closing a socket with
/// unread data resets it, which many servers log as an error.
const MAX_BODY_BYTES: usize = 64 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// What a health check got. The text completes "the health check …".
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum CheckAnswer {
    #[display("got status {}", _0.as_u16())]
    Status(StatusCode),
    #[display("got status 508, because it went through oncegate in a loop")]
    Loop,
    /// No connection could be opened, for this reason.
    #[display("failed: {_0}")]
    Unreachable(String),
    #[display("connected, but got no HTTP response")]
    ConnectionLost,
    #[display("takes over {SLOW_AFTER:?}")]
    Slow,
}

impl CheckAnswer {
    /// Some servers answer 508 when they are overloaded, but not with a problem document.
    /// `ProblemFormat::for_loop` gives oncegate's own 508 that media type.
    pub(crate) fn of_response(head: &response::Parts) -> Self {
        let content_type = head.headers.get(header::CONTENT_TYPE);
        let is_problem = content_type.is_some_and(|value| value == "application/problem+json");

        match head.status {
            StatusCode::LOOP_DETECTED if is_problem => Self::Loop,
            status => Self::Status(status),
        }
    }

    pub(crate) fn is_success(&self) -> bool {
        self.status().is_some_and(|status| status.is_success())
    }

    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Status(status) => Some(*status),
            Self::Loop => Some(StatusCode::LOOP_DETECTED),
            Self::Unreachable(_) | Self::ConnectionLost | Self::Slow => None,
        }
    }

    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable(_))
    }

    /// Returns what an operator should do about an answer other than a 2xx.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::Slow => {
                "check that the API responds at all; if it does, choose a cheaper path for \
                 `upstream.health_uri`"
            }
            Self::Status(status) if !status.is_server_error() => {
                "only a 2xx shows that the check would notice an outage: correct \
                 `upstream.health_uri`, and make it a URL if the API requires its public host or \
                 HTTPS"
            }
            Self::Loop => "make `upstream.url` lead to the API, and not back to oncegate",
            Self::ConnectionLost => {
                "if the API is running, either this port speaks FastCGI, uwsgi or TLS (correct \
                 `upstream.url`), or the server drops unknown hosts (make `upstream.health_uri` a \
                 URL with the public host)"
            }
            Self::Status(_) | Self::Unreachable(_) => {
                "check that the API is running, and that `upstream.health_uri` works"
            }
        }
    }
}

impl From<ConnectError> for CheckAnswer {
    fn from(error: ConnectError) -> Self {
        Self::Unreachable(error.to_string())
    }
}

/// The answer of one address.
#[derive(Clone, Debug, derive_more::Display)]
#[display("the health check of {endpoint} {answer}")]
pub(crate) struct CheckResult {
    pub(super) endpoint: Arc<Endpoint>,
    pub(crate) answer: CheckAnswer,
}

impl CheckResult {
    /// Returns whether an operator should hear of this result, given those of `all` addresses.
    ///
    /// A name such as `localhost` has an IPv4 and an IPv6 address, and it is normal that the API
    /// listens on only one kind.
    pub(crate) fn needs_attention(&self, all: &[Self]) -> bool {
        let is_ipv6 = |result: &Self| result.endpoint.address.map(|address| address.is_ipv6());
        let mut reachable = all
            .iter()
            .filter(|other| other.endpoint.target == self.endpoint.target)
            .filter(|other| !other.answer.is_unreachable())
            .peekable();
        let is_unused_kind =
            reachable.peek().is_some() && reachable.all(|other| is_ipv6(other) != is_ipv6(self));

        !self.answer.is_success() && !is_unused_kind
    }
}

/// A check whose connection has been accepted.
pub(super) struct Check {
    /// A second `Endpoint` for the address. It has its own pools, which end with this check.
    endpoint: Endpoint,
    transport: Transport,
}

impl Check {
    /// Connects to `endpoint` within `connect_timeout`. That does not include the TLS handshake,
    /// which can be slow on an API that is merely busy.
    pub(super) async fn connect(
        endpoint: &Endpoint,
        settings: &Settings,
    ) -> Result<Self, ConnectError> {
        let transport = timeout(settings.connect_timeout, connect::dial(endpoint))
            .await
            .unwrap_or(Err(ConnectError::ConnectTimeout))?;

        let linger = endpoint.linger.clone();
        let mut endpoint = Endpoint::new(&endpoint.target, endpoint.address, settings);
        endpoint.host_override = None;
        endpoint.linger = linger;
        Ok(Self {
            endpoint,
            transport,
        })
    }

    /// Requests `uri`. The caller applies a timeout.
    pub(super) async fn send(self, uri: &HealthUri) -> CheckAnswer {
        let Self {
            endpoint,
            transport,
        } = self;

        let request = match uri.request(&endpoint) {
            Ok(request) => request,
            Err(error) => return CheckAnswer::Unreachable(error.to_string()),
        };

        let uploads = Arc::default();
        let handshake = endpoint.handshake(transport, &uploads, ConnectionPurpose::Unprotected);
        let connection = match handshake.await {
            Ok(inner) => Connection::opened(inner, &Arc::new(endpoint)),
            Err(error) => return error.into(),
        };
        let Ok(response) = connection.send(request).await else {
            return CheckAnswer::ConnectionLost;
        };

        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES);
        let _ = timeout(BODY_TIMEOUT, body.collect()).await;

        CheckAnswer::of_response(&head)
    }
}

impl HealthUri {
    fn request(&self, endpoint: &Endpoint) -> http::Result<Request<RequestBody>> {
        let request = match &self.origin {
            Some(origin) => Request::builder()
                .header(header::HOST, origin.authority.as_str())
                .header("x-forwarded-proto", origin.scheme.as_str()),
            None => Request::builder().header(header::HOST, endpoint.target.authority()),
        };

        let user_agent = HeaderValue::from_static("oncegate-health-check");
        request
            .uri(self.target.clone())
            .header(header::USER_AGENT, user_agent)
            .header(header::CONNECTION, "close")
            .body(RequestBody::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::{Target, tests::settings};

    /// Returns which addresses of one name need attention. `None` stands for a refused connection.
    fn need_attention<const N: usize>(answers: [(&str, Option<u16>); N]) -> [bool; N] {
        let target = Target::Tcp {
            host: "api".to_owned(),
            port: 80,
        };
        let settings = settings(target.clone());

        let all = answers.map(|(address, status)| CheckResult {
            endpoint: Endpoint::new(&target, address.parse().ok(), &settings).into(),
            answer: status.map_or(CheckAnswer::Unreachable(String::new()), |status| {
                CheckAnswer::Status(status.try_into().unwrap())
            }),
        });
        all.each_ref().map(|result| result.needs_attention(&all))
    }

    #[test]
    fn only_an_unused_kind_of_address_may_be_unreachable() {
        let (first, second, ipv6) = ("10.0.0.1:80", "10.0.0.2:80", "[::1]:80");

        assert_eq!(
            need_attention([(first, Some(200)), (second, None), (ipv6, None)]),
            [false, true, false]
        );
        assert_eq!(need_attention([(first, None), (ipv6, None)]), [true; 2]);
        assert_eq!(
            need_attention([(first, Some(200)), (ipv6, Some(404))]),
            [false, true]
        );
    }
}
