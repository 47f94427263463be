//! A body for unit tests, which yields given chunks and then ends in a given way.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};

use crate::BoxError;

pub(super) struct ScriptedBody {
    frames: VecDeque<Result<Frame<Bytes>, BoxError>>,
    ending: Ending,
    /// What remains of `Content-Length`, if the body has one.
    remaining_length: Option<u64>,
}

/// What a [`ScriptedBody`] does after its last frame.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Clean,
    /// The body ends, but `is_end_stream` stays false. hyper reports some HTTP/2 resets this way.
    Reset,
    Stall,
}

impl ScriptedBody {
    pub(super) fn new(chunks: &[&str]) -> Self {
        let frames = chunks
            .iter()
            .map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk.as_bytes()))))
            .collect();
        Self {
            frames,
            ending: Ending::Clean,
            remaining_length: None,
        }
    }

    pub(super) fn with_length(mut self, length: u64) -> Self {
        self.remaining_length = Some(length);
        self
    }

    pub(super) fn then_trailers(mut self, trailers: HeaderMap) -> Self {
        self.frames.push_back(Ok(Frame::trailers(trailers)));
        self
    }

    pub(super) fn then_error(mut self) -> Self {
        self.frames.push_back(Err("reset".into()));
        self
    }

    pub(super) fn then_reset(mut self) -> Self {
        self.ending = Ending::Reset;
        self
    }

    pub(super) fn then_stall(mut self) -> Self {
        self.ending = Ending::Stall;
        self
    }
}

impl http_body::Body for ScriptedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(next) = self.frames.pop_front() else {
            return match self.ending {
                Ending::Clean | Ending::Reset => Poll::Ready(None),
                Ending::Stall => Poll::Pending,
            };
        };

        if let Ok(frame) = &next
            && let Some(data) = frame.data_ref()
            && let Some(remaining) = &mut self.remaining_length
        {
            *remaining -= data.len() as u64;
        }
        Poll::Ready(Some(next))
    }

    fn is_end_stream(&self) -> bool {
        self.ending == Ending::Clean && self.frames.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        match self.remaining_length {
            Some(length) => SizeHint::with_exact(length),
            None => SizeHint::new(),
        }
    }
}
