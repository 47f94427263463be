//! Streams a slow response to its client while it is recorded for replay.
//!
//! The execution's task reads the body into a buffer, the *recording*, as fast as the upstream
//! sends it. The client gets copied chunks of the recording at its own pace. The *tail*, which is
//! whatever has not been copied and the end of the message, is withheld until `execute` has stored
//! the outcome.

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, stream};
use http::{Response, response::Parts};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use oncegate_core::idempotency::NotStored;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    Executed, Execution, ReplySender, streaming::StreamingBody, upstream_call::UpstreamResult,
};
use crate::{
    BoxError,
    proxy::{
        access_log::Timings,
        body::{Body, ResponseBuffer},
        reply::{IdempotencyStatus, Reply},
    },
    runtime::shutdown::Phase,
    telemetry::metrics,
    upstream::UpstreamBody,
};

/// The size limit of a copied chunk, which is outside the memory budget.
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// The client of an execution, and how much of the response it has received.
pub(super) struct Recipient {
    /// `None` once a response head or a 504 has been sent.
    pub(super) reply: Option<ReplySender>,
    /// Sends the tail. Set when recording stops. Dropping it aborts the response, so that it does
    /// not appear complete.
    pub(super) tail: Option<oneshot::Sender<Body>>,
    /// The number of body bytes that precede the tail.
    pub(super) sent: usize,
}

/// Sends `head` to the client, and records the body until it ends, exceeds a limit or is incomplete
/// at `deadline`.
pub(super) async fn record(
    execution: &Execution,
    (head, mut buffer): (Parts, ResponseBuffer<UpstreamBody>),
    deadline: Instant,
    recipient: &mut Recipient,
    timings: Timings,
) -> UpstreamResult {
    buffer.reserve_for_slow_body();
    let limit = execution.route.policy.max_response_body;
    let max_bytes = buffer
        .body
        .size_hint()
        .exact()
        .map_or(limit, |unread| unread + buffer.before_end().len() as u64);

    let (chunks, chunk_receiver) = mpsc::channel(1);
    let (tail, tail_receiver) = oneshot::channel();
    let reply = reply(
        head.clone(),
        chunk_receiver,
        tail_receiver,
        usize::try_from(max_bytes).unwrap_or_default(),
    );
    // If the client is gone or already got a 504, dropping the reply closes both channels.
    match recipient.reply.take() {
        Some(sender) => drop(sender.send((Ok(Executed::Reply(Box::new(reply))), timings))),
        None => drop(reply),
    }
    let end = tokio::select! {
        end = relay(execution, &mut buffer, chunks, &mut recipient.sent) => end,
        // The stream may be endless. It continues without a recording for as long as its client
        // reads.
        () = tokio::time::sleep_until(deadline) => {
            Err(if tail.is_closed() { NotStored::Broken } else { NotStored::Streamed })
        }
        () = execution.proxy.shutdown.reached(Phase::GraceExpired) => Err(NotStored::Broken),
    };
    recipient.tail = Some(tail);
    UpstreamResult::new(head, buffer, end)
}

/// Fills `buffer` until the body ends, and copies from it to `chunks` whenever the client is ready.
/// Counts the copied bytes in `sent`. If the client disconnects, recording continues so that a
/// retry can be replayed.
async fn relay(
    execution: &Execution,
    buffer: &mut ResponseBuffer<UpstreamBody>,
    chunks: mpsc::Sender<Bytes>,
    sent: &mut usize,
) -> Result<(), NotStored> {
    let mut drain_permit = None;
    loop {
        tokio::select! {
            biased;
            () = chunks.closed(), if drain_permit.is_none() => {
                // The client is gone. Reading on needs a permit, from a limit for slow responses,
                // which may be endless.
                let limit = execution.config.upstream.settings().max_connections;
                drain_permit = execution.proxy.abandoned.try_acquire(&execution.route.name, NotStored::Streamed, limit);
                if drain_permit.is_none() {
                    tracing::warn!(
                        record_id = %execution.record_id, route = %execution.route.name,
                        "aborted an upstream response after its client disconnected; too many are \
                         being recorded"
                    );
                    return Err(NotStored::Broken);
                }
            }
            // `before_end` omits a byte that would complete `Content-Length`, which belongs to the
            // tail.
            Ok(slot) = chunks.reserve(), if *sent < buffer.before_end().len() => {
                let unsent = &buffer.before_end()[*sent..];
                let chunk = Bytes::copy_from_slice(&unsent[..unsent.len().min(MAX_CHUNK_BYTES)]);
                *sent += chunk.len();
                slot.send(chunk);
            }
            has_more = buffer.read_frame() => if !has_more? {
                return Ok(());
            },
        }
    }
}

/// Returns a reply whose body consists of `chunks` and then `tail`. Its recording can grow to
/// `max_bytes`.
fn reply(
    mut head: Parts,
    mut chunks: mpsc::Receiver<Bytes>,
    tail: oneshot::Receiver<Body>,
    max_bytes: usize,
) -> Reply {
    let chunks =
        stream::poll_fn(move |cx| chunks.poll_recv(cx)).map(|chunk| Ok(Frame::data(chunk)));
    let tail = tail
        .map_ok(BodyStream::new)
        .map_err(|_| BoxError::from("the response was truncated or not stored"));
    // Tells the server how much memory the response holds if its client stops reading.
    head.extensions.insert(StreamingBody::memory(max_bytes));
    let response = Response::from_parts(
        head,
        StreamBody::new(chunks.chain(tail.try_flatten_stream())).boxed_unsync(),
    );
    Reply {
        response,
        status: IdempotencyStatus::Executed,
        outcome: metrics::RequestOutcome::Executed,
    }
}
