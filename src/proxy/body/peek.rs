//! Reads the start of an unprotected upload, to choose its route, and then forwards all of it.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use oncegate_core::idempotency::{InvalidRequest, Rejection};
use tokio::time::{Instant, sleep_until};

use super::{MemoryBudget, Upload};
use crate::BoxError;

/// For this long after it starts, [`peek`] keeps waiting for data even under *pressure*, which
/// means that more than half of its [`MemoryBudget`] is in use.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

pub(in crate::proxy) struct Peeked {
    pub(in crate::proxy) bytes: Bytes,
    pub(in crate::proxy) end: PeekEnd,
}

/// Why [`peek`] stopped reading.
pub(in crate::proxy) enum PeekEnd {
    Whole,
    TooLarge,
    /// Time or memory ran out, which shows nothing about the body.
    Interrupted,
}

/// Reads `upload` until it ends, exceeds `limit` bytes, has taken `timeout`, or `memory` runs
/// short. In each case it returns all data that it has read, so the request can still be forwarded.
/// Only trailers are discarded.
///
/// # Errors
/// Fails if the body is truncated.
pub(in crate::proxy) async fn peek(
    upload: &mut impl Upload,
    limit: u64,
    timeout: Duration,
    memory: &MemoryBudget,
) -> Result<Peeked, Rejection> {
    let started = Instant::now();
    let mut bytes = Vec::new();
    let mut reservation = memory.reserve();

    let end = loop {
        // A declared `Content-Length` can show that the body is too large before it is read.
        let min_remaining = upload.size_hint().lower();
        if min_remaining.saturating_add(bytes.len() as u64) > limit {
            break PeekEnd::TooLarge;
        }

        // Under pressure, reading a slow upload stops early. Forwarding it then frees `bytes`, so
        // that other requests can still be routed. That would not help while `bytes` is empty.
        let memory_is_needed = async {
            sleep_until(started + GRACE_PERIOD).await;
            memory.pressure().await;
        };
        let next = tokio::select! {
            biased;
            next = upload.frame() => next,
            () = sleep_until(started + timeout) => break PeekEnd::Interrupted,
            () = memory_is_needed, if !bytes.is_empty() => break PeekEnd::Interrupted,
        };
        let Some(frame) = next else {
            break PeekEnd::Whole;
        };

        let frame = frame.map_err(|_| Rejection::RequestInvalid(InvalidRequest::BodyBroken))?;

        let data = frame.into_data().unwrap_or_default();
        bytes.extend_from_slice(&data);

        // Reading stops if the budget has no room, even after shedding. The last frame is exempt:
        // the whole body is in memory by then, so stopping would save nothing.
        let fits = reservation.grow_or_shed(data.len());
        if !fits && !upload.is_end_stream() {
            break PeekEnd::Interrupted;
        }
    };

    Ok(Peeked {
        bytes: reservation.attach_to(bytes.into()),
        end,
    })
}

/// An upload that yields `start`, the bytes that have already been read, and then the `rest`.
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
        let start_bytes = start.len() as u64;
        // A body of undeclared length may have no exact size hint even after it has ended.
        if self.rest.is_fully_read() {
            return SizeHint::with_exact(start_bytes);
        }

        match self.rest.size_hint().exact() {
            Some(rest_bytes) => SizeHint::with_exact(rest_bytes.saturating_add(start_bytes)),
            None => SizeHint::new(),
        }
    }
}
