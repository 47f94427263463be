//! Reads the start of an unprotected upload, to choose its route, and then forwards all of it.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout_at};

use super::{MemoryBudget, Upload};
use crate::{
    BoxError,
    idempotency::{InvalidRequest, Rejection},
};

/// Reads `upload` until it ends, exceeds `limit` or the budget, or `timeout` has passed. Discards
/// its trailers. Unlike [`buffer_request`](super::buffer_request), this never loses data, so the
/// request can be forwarded in any case.
///
/// # Errors
/// Fails if the body is truncated.
pub(in crate::proxy) async fn peek(
    upload: &mut impl Upload,
    limit: u64,
    timeout: Duration,
    memory: &MemoryBudget,
) -> Result<Bytes, Rejection> {
    let (mut bytes, mut reservation, deadline) =
        (Vec::new(), memory.reserve(), Instant::now() + timeout);
    while upload
        .size_hint()
        .lower()
        .saturating_add(bytes.len() as u64)
        <= limit
        && let Ok(Some(frame)) = timeout_at(deadline, upload.frame()).await
    {
        let frame = frame.map_err(|_| Rejection::RequestInvalid(InvalidRequest::BodyBroken))?;
        let data = frame.into_data().unwrap_or_default();
        bytes.extend_from_slice(&data);
        if !reservation.grow(data.len()) {
            break;
        }
    }
    Ok(reservation.attach_to(bytes.into()))
}

/// An upload from which `start` has already been read.
pub(in crate::proxy) struct Resumed<U> {
    start: Option<Bytes>,
    rest: U,
}

impl<U> Resumed<U> {
    pub(in crate::proxy) fn new(start: Option<Bytes>, rest: U) -> Self {
        Self {
            start: start.filter(|bytes| !bytes.is_empty()),
            rest,
        }
    }
}

impl<U: Upload> Upload for Resumed<U> {
    fn is_fully_read(&self) -> bool {
        self.start.is_none() && self.rest.is_fully_read()
    }
}

impl<U: Upload> http_body::Body for Resumed<U> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.start.take() {
            Some(start) => Poll::Ready(Some(Ok(Frame::data(start)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.start.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let Some(start) = &self.start else {
            return self.rest.size_hint();
        };
        let rest = if self.rest.is_fully_read() {
            Some(0)
        } else {
            self.rest.size_hint().exact()
        };
        rest.map_or_else(SizeHint::new, |rest| {
            SizeHint::with_exact(rest.saturating_add(start.len() as u64))
        })
    }
}
