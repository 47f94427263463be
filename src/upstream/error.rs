//! The failures of an upstream request, and what each proves about its execution.

use std::io;

use http::Request;

use super::RequestBody;
use crate::BoxError;

/// How much of a failed request the upstream may have received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendState {
    /// No bytes were written to the socket. The request is safe to retry on a new connection.
    NeverWritten,
    /// Part of the head was written. The outcome is unknown, because some servers (such as Python's
    /// `http.server`) treat EOF as the end of the head.
    HeadIncomplete,
    /// The upstream reported that it did not process the HTTP/2 stream, with `REFUSED_STREAM` or
    /// `GOAWAY` (RFC 9113 §8.7). The request is safe to retry on a new connection.
    Refused,
    /// The upstream may have received the whole head or more. The outcome is unknown.
    ResponseLost,
}

/// An error from [`Connection::send`](super::Connection::send).
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", .state.description())]
pub struct SendError {
    /// How much of the request the upstream may have received.
    pub state: SendState,
    /// The unsent request, if it could be recovered. `None` does not imply that it was written:
    /// check `state`.
    pub request: Option<Box<Request<RequestBody>>>,
    /// The underlying error.
    pub source: BoxError,
}

/// A failure to connect to the upstream. No part of the request was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The DNS lookup failed.
    #[error("cannot resolve the upstream (upstream.url): {0}")]
    Resolve(String),
    /// The connection was refused, the host was unreachable, or no socket could be created.
    #[error("cannot connect to the upstream (upstream.url): {0}")]
    Connect(#[source] io::Error),
    /// `connect_timeout` expired.
    #[error("timed out connecting to the upstream (upstream.connect_timeout)")]
    ConnectTimeout,
    /// No address that the request may use is up.
    #[error("the upstream is down according to its health check (upstream.health_uri)")]
    Down,
    /// The HTTP handshake failed.
    #[error("HTTP handshake with the upstream failed: {0}")]
    Handshake(#[source] hyper::Error),
    /// The TLS handshake failed. The message includes a suggested fix when one is known.
    #[error("TLS handshake with the upstream failed: {0}")]
    Tls(String),
    /// HTTP/2 was required, but the upstream does not support it.
    #[error("the upstream does not support HTTP/2; set upstream.http = \"auto\" to allow HTTP/1.1")]
    NotHttp2,
}

impl SendState {
    /// Returns a short description for error messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::NeverWritten => "request never written",
            Self::HeadIncomplete => "request head not completely written",
            Self::Refused => "request refused before processing",
            Self::ResponseLost => "no answer",
        }
    }
}
