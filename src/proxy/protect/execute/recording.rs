//! Streams a slow response to its client while it is recorded for replay.
//!
//! The execution's task reads the body into a buffer, the *recording*, as fast as the upstream
//! sends it. The client gets copied chunks of the recording at its own pace. The *tail*, which is
//! whatever has not been copied and the end of the message, is withheld until `execute` has stored
//! the outcome.
//!
//! A response is *abandoned* once its client has disconnected. It is still recorded, so that a
//! retry can get a replay.

use std::time::Duration;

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
    Executed, Execution,
    recipient::Recipient,
    streaming::stream_memory,
    upstream_result::{ReadEnd, UpstreamResult},
};
use crate::{
    BoxError,
    answer::IdempotencyStatus,
    proxy::{
        body::{Body, BodyState, ResponseBuffer},
        limits::RoutePermit,
        reply::Reply,
    },
    runtime::shutdown::Phase,
    upstream::UpstreamBody,
};

/// The size limit of a copied chunk. It is small because the memory budget does not count copies.
const MAX_CHUNK_BYTES: usize = 16 * 1024;

/// Sends `head` to the client, and records the body until it ends, exceeds a limit or is incomplete
/// at `deadline`. `upstream_time` is how long the call has taken so far.
///
/// The result depends on why the reading has stopped, which [`ReadEnd`] describes. In each case,
/// `recipient` is left awaiting the tail.
pub(super) async fn record(
    execution: &Execution,
    head: Parts,
    mut buffer: ResponseBuffer<UpstreamBody>,
    deadline: Instant,
    recipient: &mut Recipient,
    upstream_time: Duration,
) -> UpstreamResult {
    // Many recordings can grow at once, so some of their memory is counted in advance.
    buffer.reserve_for_slow_body();
    let max_bytes = estimate_max_bytes(&buffer, execution.route.policy.max_response_body);

    let has_failed = matches!(recipient, Recipient::Answered) || head.status.is_server_error();

    // If the client is gone or already got a 504, the reply is dropped, which closes both channels.
    let (chunk_sender, chunk_receiver) = mpsc::channel(1);
    let (tail_sender, tail_receiver) = oneshot::channel();
    let reply = streaming_reply(head.clone(), chunk_receiver, tail_receiver, max_bytes);
    let executed = Executed::Reply(Box::new(reply));
    recipient.answer_early(execution, Ok(executed), upstream_time);

    let mut sent_bytes = 0;
    let mut is_truncated = false;
    let end = tokio::select! {
        read = relay(execution, &mut buffer, chunk_sender, &mut sent_bytes) => {
            is_truncated = read == Err(NotStored::Broken);
            ReadEnd::of(read)
        }
        // The body may be endless, so the recording stops here. If the client is still connected,
        // it gets the rest unrecorded (`Unfinished`). Otherwise the response is dropped (`Broken`).
        () = tokio::time::sleep_until(deadline) => {
            let is_abandoned = tail_sender.is_closed();
            if is_abandoned {
                ReadEnd::Broken
            } else {
                ReadEnd::Unfinished(NotStored::Streamed)
            }
        }
        () = execution.proxy.shutdown.reached(Phase::GraceExpired) => ReadEnd::Broken,
    };

    *recipient = Recipient::AwaitingTail {
        tail_sender,
        sent_bytes,
        has_uncounted_failure: is_truncated && !has_failed,
    };
    UpstreamResult::new(head, buffer, end)
}

/// Estimates how large the recording can grow: the body's length if it is known, or else `limit`.
/// The estimate is used only for shedding.
fn estimate_max_bytes(buffer: &ResponseBuffer<UpstreamBody>, limit: u64) -> usize {
    let max_bytes = match buffer.body.size_hint().exact() {
        Some(unread_bytes) => unread_bytes + buffer.before_end().len() as u64,
        None => limit,
    };
    usize::try_from(max_bytes).unwrap_or_default()
}

/// Fills `buffer` until the body ends, and copies from it to `chunks` whenever the client is ready.
/// Counts the copied bytes in `sent_bytes`.
///
/// # Errors
/// Fails with `TooLarge` if the body cannot be buffered. Fails with `Broken` if it is truncated, or
/// if the response is abandoned while its route already records too many abandoned ones.
async fn relay(
    execution: &Execution,
    buffer: &mut ResponseBuffer<UpstreamBody>,
    chunks: mpsc::Sender<Bytes>,
    sent_bytes: &mut usize,
) -> Result<(), NotStored> {
    let mut abandoned_permit = None;

    loop {
        let has_unsent_bytes = *sent_bytes < buffer.before_end().len();

        tokio::select! {
            biased;

            () = chunks.closed(), if abandoned_permit.is_none() => {
                abandoned_permit = acquire_abandoned_permit(execution);
                if abandoned_permit.is_none() {
                    let error = "its client has disconnected, and too many are being recorded";
                    return Err(buffer.fail(error));
                }
            }

            Ok(slot) = chunks.reserve(), if has_unsent_bytes => {
                let unsent = &buffer.before_end()[*sent_bytes..];
                let length = unsent.len().min(MAX_CHUNK_BYTES);
                let chunk = Bytes::copy_from_slice(&unsent[..length]);

                *sent_bytes += length;
                slot.send(chunk);
            }

            read = buffer.read_frame() => {
                if read? == BodyState::Ended {
                    return Ok(());
                }
            }
        }
    }
}

/// Returns a permit to keep recording an abandoned response. Its body may be endless, so each route
/// records at most `upstream.max_connections` of them at a time.
fn acquire_abandoned_permit(execution: &Execution) -> Option<RoutePermit> {
    let route = &execution.route.name;
    let limit = execution.config.upstream.settings().max_connections;
    let limiter = &execution.proxy.abandoned;

    // The limiter counts slow and large responses separately. `Streamed` selects the slow ones.
    limiter.try_acquire(route, NotStored::Streamed, limit)
}

/// Returns a reply whose body consists of `chunks` and then `tail`. Its recording can grow to
/// `max_bytes`. If the sender of `tail` is dropped, the body fails, so it does not look complete.
fn streaming_reply(
    mut head: Parts,
    mut chunks: mpsc::Receiver<Bytes>,
    tail: oneshot::Receiver<Body>,
    max_bytes: usize,
) -> Reply {
    let chunk_frames =
        stream::poll_fn(move |cx| chunks.poll_recv(cx)).map(|chunk| Ok(Frame::data(chunk)));
    let tail_frames = tail
        .map_ok(BodyStream::new)
        .map_err(|_| BoxError::from("the response was truncated or not stored"))
        .try_flatten_stream();
    let body = StreamBody::new(chunk_frames.chain(tail_frames)).boxed_unsync();

    head.extensions.insert(stream_memory(max_bytes));

    Reply {
        response: Response::from_parts(head, body),
        status: Some(IdempotencyStatus::Executed),
    }
}
