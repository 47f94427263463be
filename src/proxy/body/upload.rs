//! A client's request body, which never appears complete if it was truncated, so that half a
//! request is neither claimed nor executed.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{Version, request::Parts};
use http_body::{Body, Frame, SizeHint};

use super::header_bytes;
use crate::{BoxError, upstream};

/// A client's request body. A truncated body must end with an error.
pub(crate) trait Upload:
    Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static
{
    fn is_fully_read(&self) -> bool;

    /// Returns the approximate memory in bytes of the request's head, which counts against the
    /// memory budget while the body is being buffered.
    fn head_bytes(&self) -> usize {
        0
    }
}

/// A request body that reports an HTTP/2 stream reset as an error instead of a normal end.
#[derive(Debug)]
pub(crate) struct CheckedBody<B> {
    body: B,
    is_http2: bool,
    has_ended: bool,
    head_bytes: usize,
    /// The chunk that completes `Content-Length`. It is withheld until the stream ends properly,
    /// because the upstream would treat the request as complete on receiving it.
    final_chunk: Option<Bytes>,
}

impl<B> CheckedBody<B> {
    /// Wraps a body whose [`Upload::head_bytes`] is zero.
    pub(crate) fn new(body: B, version: Version) -> Self {
        Self {
            body,
            is_http2: version == Version::HTTP_2,
            has_ended: false,
            head_bytes: 0,
            final_chunk: None,
        }
    }

    pub(crate) fn for_request(body: B, head: &Parts) -> Self {
        let target = head.uri.path_and_query();
        let target_bytes = target.map_or(0, |target| target.as_str().len());
        Self {
            head_bytes: header_bytes(&head.headers) + target_bytes,
            ..Self::new(body, head.version)
        }
    }
}

impl<B: Body> CheckedBody<B> {
    /// Returns whether all of `Content-Length` has arrived on an HTTP/2 stream that is still open.
    fn awaits_end_of_stream(&self) -> bool {
        // The size hint is what remains of `Content-Length`.
        self.is_http2 && self.body.size_hint().exact() == Some(0) && !self.body.is_end_stream()
    }

    /// Ends the body, and returns its last frame. Trailers complete the stream, even if a reset
    /// follows.
    fn end_with_trailers(&mut self, trailers: Frame<Bytes>) -> Frame<Bytes> {
        self.has_ended = true;

        match self.final_chunk.take() {
            // The body has a `Content-Length`, and that framing cannot carry trailers.
            Some(data) => Frame::data(data),
            None => trailers,
        }
    }

    /// Ends the body and returns the withheld chunk, if any. Returns an error instead if the stream
    /// was reset. After a reset, the inner body has no more frames but `is_end_stream` is false,
    /// which is what `check_http2_end` tests.
    fn end_without_trailers(&mut self) -> Option<Result<Frame<Bytes>, BoxError>> {
        if self.is_http2
            && let Err(error) = upstream::check_http2_end(&self.body)
        {
            return Some(Err(error));
        }

        self.has_ended = true;
        let data = self.final_chunk.take()?;
        Some(Ok(Frame::data(data)))
    }
}

impl<B> Upload for CheckedBody<B>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError>,
{
    fn is_fully_read(&self) -> bool {
        self.has_ended
    }

    fn head_bytes(&self) -> usize {
        self.head_bytes
    }
}

impl<B> Body for CheckedBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        loop {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => return Poll::Ready(self.end_without_trailers()),
            };

            match frame.into_data() {
                Ok(data) if self.awaits_end_of_stream() => self.final_chunk = Some(data),
                Ok(data) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Err(trailers) => {
                    let last_frame = self.end_with_trailers(trailers);
                    return Poll::Ready(Some(Ok(last_frame)));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || (self.final_chunk.is_none() && self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.final_chunk {
            Some(data) => SizeHint::with_exact(data.len() as u64),
            None => self.body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::proxy::body::samples::ScriptedBody;

    #[tokio::test]
    async fn final_chunk_waits_for_h2_end_of_stream() {
        let three_bytes = || ScriptedBody::new(&["ab", "c"]).with_length(3);

        let mut truncated = CheckedBody::new(three_bytes().then_reset(), Version::HTTP_2);
        let first = truncated.frame().await.unwrap();
        assert_eq!(first.unwrap().into_data().unwrap(), "ab");
        let second = truncated.frame().await.unwrap();
        assert!(second.is_err(), "the upstream must not see the third byte");

        let complete = CheckedBody::new(three_bytes(), Version::HTTP_2);
        assert_eq!(complete.collect().await.unwrap().to_bytes(), "abc");
    }
}
