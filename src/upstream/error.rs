//! The failures of an upstream request, and what each proves about its execution.

use std::{error::Error, io, iter};

use http::Request;

use super::RequestBody;
use crate::{
    BoxError,
    fault::{Cause, Fault},
    runtime::descriptors,
};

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
    /// The host name could not be resolved.
    #[error("cannot resolve the upstream (upstream.url): {0}")]
    Resolve(String),
    /// The address has accepted a connection after a failed one, but is no longer the upstream's.
    #[error("DNS no longer lists the address")]
    Unlisted,
    /// The connection was refused, or the host was unreachable.
    #[error("cannot connect to the upstream (upstream.url): {0}")]
    Connect(#[source] io::Error),
    /// No socket could be created, which says nothing about the upstream.
    #[error("{}: {}", descriptors::EXHAUSTED, .0)]
    NoDescriptor(#[source] io::Error),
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
    #[error("the upstream does not support HTTP/2; set upstream.http = \"1.1\"")]
    NotHttp2,
}

impl SendError {
    pub(crate) fn logged_cause(&self) -> Cause {
        let outermost: &(dyn Error + 'static) = &*self.source;
        let phrase = iter::successors(Some(outermost), |&error| error.source())
            .find_map(known_cause)
            .unwrap_or(self.state.description());

        match self.state {
            SendState::NeverWritten | SendState::Refused => Fault::ApiUnreachable.because(phrase),
            SendState::HeadIncomplete | SendState::ResponseLost => {
                Fault::ResponseLost.because(phrase)
            }
        }
    }
}

fn known_cause(error: &(dyn Error + 'static)) -> Option<&'static str> {
    let hyper_error = error.downcast_ref::<hyper::Error>();
    let io_kind = error.downcast_ref().map(io::Error::kind);

    if let Some(io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) = io_kind {
        Some("the upstream reset the connection")
    } else if error.downcast_ref().is_some_and(h2::Error::is_reset) {
        Some("the HTTP/2 stream was reset")
    } else if hyper_error.is_some_and(hyper::Error::is_incomplete_message) {
        Some("the upstream closed the connection")
    } else if hyper_error.is_some_and(hyper::Error::is_parse) {
        Some("the response is malformed")
    } else {
        None
    }
}

impl ConnectError {
    /// Converts the `error` of opening a socket.
    pub(super) fn from_io(error: io::Error) -> Self {
        descriptors::observe(&error);
        if descriptors::is_exhaustion(&error) {
            return Self::NoDescriptor(error);
        }
        Self::Connect(error)
    }

    /// Returns whether the failure is oncegate's own, because it has no file descriptor left.
    pub(super) fn is_local(&self) -> bool {
        match self {
            Self::NoDescriptor(_) => true,
            // DNS resolutions and health checks need descriptors too.
            Self::Resolve(_) | Self::Down => descriptors::are_exhausted(),
            Self::Connect(_)
            | Self::Unlisted
            | Self::ConnectTimeout
            | Self::Handshake(_)
            | Self::Tls(_)
            | Self::NotHttp2 => false,
        }
    }

    pub(crate) fn logged_cause(&self) -> Cause {
        if self.is_local() {
            return Cause::OUT_OF_DESCRIPTORS;
        }

        Fault::ApiUnreachable.because(match self {
            Self::Resolve(_) => "the DNS lookup failed",
            Self::Unlisted => "DNS no longer lists the address",
            Self::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                "the connection was refused"
            }
            Self::Connect(_) | Self::NoDescriptor(_) => "connecting failed",
            Self::ConnectTimeout => "no connection within `connect_timeout`",
            Self::Down => "no address is up",
            Self::Handshake(_) => "the HTTP handshake failed",
            Self::Tls(_) => "the TLS handshake failed",
            Self::NotHttp2 => "the upstream does not support HTTP/2",
        })
    }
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
