//! Reads the whole body of a protected request, within limits on its size, time and memory.
//!
//! A request's [`Reservation`] covers its body and its *overhead*, an estimate of the other memory
//! that it and its connection use. Another thread must be able to shed a waiting upload at once, so
//! the upload hands its data to the budget during each wait.

use std::{mem, time::Duration};

use bytes::Bytes;
use futures_util::future::poll_immediate;
use http_body::Frame;
use http_body_util::BodyExt;
use oncegate_core::idempotency::{InvalidRequest, Overload, Rejection};
use tokio::time::{Instant, timeout_at};

use super::Upload;
use crate::{
    BoxError,
    runtime::{
        blocking,
        memory_budget::{MemoryBudget, MemoryNeed, PartialUpload, Reservation},
    },
};

const NO_MEMORY: Rejection = Rejection::Overloaded(Overload::BodyMemory);

/// How much each received byte extends the deadline. An upload that delivers 1 KiB per second does
/// not time out.
const TIME_PER_BYTE: Duration = Duration::from_nanos(1_000_000_000 / 1024);

/// A body is kept in blocks of this size, because a growing buffer wastes up to half of its
/// capacity.
const BLOCK_BYTES: usize = 16 << 10;

/// The fixed overhead while the body is arriving: the state of the connection and request (measured
/// at 21 KiB), the unused part of the body's last 16 KiB block, and a margin for the allocator.
const UPLOAD_OVERHEAD: usize = 48 << 10;

/// The fixed overhead once the body is complete: the request's tasks, buffers and store commands.
/// It must be counted although connections are limited, because one HTTP/2 connection can start 200
/// requests.
const RUNNING_OVERHEAD: usize = 32 << 10;

/// hyper's read buffer grows with the input, up to twice the default `server.max_header_bytes`.
const MAX_READ_BUFFER: usize = 128 << 10;

/// A request head keeps alive the buffer that it was read or decompressed into. That buffer is up
/// to this many times as large as the head.
const HEAD_BUFFER_FACTOR: usize = 3;

/// The framing of one chunk, which also passes through the read buffer.
const FRAMING_BYTES: usize = 16;

/// Reads the whole body of a protected request and discards its trailers. The result counts against
/// `memory` until its last clone is dropped.
///
/// # Errors
/// Fails if the body exceeds `limit` bytes or the memory budget, is truncated, or is shed. Also
/// fails if it stalls for `timeout`, or falls that far behind a rate of 1 KiB per second.
pub(in crate::proxy) async fn buffer_request(
    body: &mut impl Upload,
    limit: u64,
    timeout: Duration,
    memory: &MemoryBudget,
) -> Result<Bytes, Rejection> {
    if body.size_hint().lower() > limit {
        return Err(Rejection::RequestTooLarge { limit });
    }

    let started = Instant::now();
    let mut buffer = RequestBuffer::new(memory, body.head_bytes(), started);
    let mut deadline = UploadDeadline::new(started, timeout);

    loop {
        let next = if let Some(ready) = poll_immediate(body.frame()).await {
            ready
        } else {
            deadline.extend(buffer.length());
            // Most bodies arrive with their head and never wait. Boxing the wait keeps this
            // function's future small for them.
            Box::pin(wait_for_frame(body, &mut buffer, deadline.at)).await?
        };
        let frame = match next {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return Err(Rejection::RequestInvalid(InvalidRequest::BodyBroken)),
            None => break,
        };

        let Ok(data) = frame.into_data() else {
            continue;
        };

        if buffer.length() + data.len() as u64 > limit {
            return Err(Rejection::RequestTooLarge { limit });
        }
        buffer.push(data, body.is_end_stream())?;
    }

    buffer.finish().await
}

/// Waits for the next frame of `body`. Fails at `deadline`, or if the budget sheds the upload or
/// has no room for it.
async fn wait_for_frame(
    body: &mut impl Upload,
    buffer: &mut RequestBuffer<'_>,
    deadline: Instant,
) -> Result<Option<Result<Frame<Bytes>, BoxError>>, Rejection> {
    // An upload whose data has all arrived must not be shed.
    let may_shed = !body.is_end_stream();

    let waiting = timeout_at(deadline, body.frame());
    let next = if may_shed {
        buffer.wait_sheddable(waiting).await?
    } else {
        waiting.await
    };
    next.map_err(|_elapsed| Rejection::RequestTimeout)
}

/// The time by which more of an upload must arrive.
///
/// It starts `timeout` in the future, and each byte moves it by [`TIME_PER_BYTE`], but never to
/// more than `timeout` from now.
struct UploadDeadline {
    at: Instant,
    timeout: Duration,
    /// How many bytes of the upload have already extended the deadline.
    credited_bytes: u64,
}

impl UploadDeadline {
    fn new(started: Instant, timeout: Duration) -> Self {
        Self {
            at: started + timeout,
            timeout,
            credited_bytes: 0,
        }
    }

    fn extend(&mut self, length: u64) {
        let new_bytes = u32::try_from(length - self.credited_bytes).unwrap_or(u32::MAX);
        let extended = self.at + TIME_PER_BYTE * new_bytes;

        // Without this bound, a fast start would allow a long stall.
        let latest = Instant::now() + self.timeout;
        self.at = extended.min(latest);
        self.credited_bytes = length;
    }
}

/// A request body that is being read.
///
/// The reservation grows with the body. In the end it is attached to the returned bytes, and so
/// lasts as long as they do.
struct RequestBuffer<'a> {
    memory: &'a MemoryBudget,
    reservation: Reservation,
    /// The body, if it arrived as one chunk. It is then not copied into `blocks`.
    whole: Option<Bytes>,
    /// The body in every other case.
    blocks: Vec<Vec<u8>>,
    length: usize,
    chunk_count: usize,
    head_bytes: usize,
    /// When the last block was started. The budget first sheds the upload for which this is oldest.
    /// Only a new block counts, so that a client cannot avoid shedding by sending single bytes.
    last_progress: Instant,
}

impl<'a> RequestBuffer<'a> {
    fn new(memory: &'a MemoryBudget, head_bytes: usize, now: Instant) -> Self {
        Self {
            memory,
            reservation: memory.reserve(),
            whole: None,
            blocks: Vec::new(),
            length: 0,
            chunk_count: 0,
            head_bytes,
            last_progress: now,
        }
    }

    fn length(&self) -> u64 {
        self.length as u64
    }

    /// Appends a chunk of the body. Fails if the budget has no room for it. If the chunk is the
    /// whole body, its memory is reserved later, by [`Self::finish`].
    fn push(&mut self, chunk: Bytes, is_last: bool) -> Result<(), Rejection> {
        self.length += chunk.len();
        self.chunk_count += 1;

        if self.chunk_count == 1 && is_last {
            self.whole = Some(chunk);
            return Ok(());
        }

        self.reserve_for_upload()?;
        self.copy_to_blocks(&chunk);
        Ok(())
    }

    fn copy_to_blocks(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if let Some(block) = self.blocks.last_mut()
                && block.len() < BLOCK_BYTES
            {
                let room = BLOCK_BYTES - block.len();
                let (fitting, rest) = data.split_at(room.min(data.len()));
                block.extend_from_slice(fitting);
                data = rest;
            } else {
                self.blocks.push(Vec::with_capacity(BLOCK_BYTES));
                self.last_progress = Instant::now();
            }
        }
    }

    /// Waits for `input`. Meanwhile the budget owns the blocks and the reservation, so that it can
    /// shed the upload by dropping them.
    ///
    /// Fails if the budget has no room for the upload, or sheds it. The buffer is then unusable.
    async fn wait_sheddable<F: Future>(&mut self, input: F) -> Result<F::Output, Rejection> {
        self.reserve_for_upload()?;

        // An empty list and an empty reservation stay here until the budget returns the real ones.
        let blocks = mem::take(&mut self.blocks);
        let reservation = mem::replace(&mut self.reservation, self.memory.reserve());
        let upload = PartialUpload {
            blocks,
            reservation,
        };
        let (returned, output) = self
            .memory
            .wait_for_upload(upload, self.length, self.last_progress, input)
            .await
            .ok_or(NO_MEMORY)?;

        self.blocks = returned.blocks;
        self.reservation = returned.reservation;
        Ok(output)
    }

    /// Returns the body. Fails if the budget has no room to run the request.
    ///
    /// The reservation does not shrink. If the body needed more overhead while it was arriving,
    /// that stays reserved, because the connection keeps its buffers.
    async fn finish(mut self) -> Result<Bytes, Rejection> {
        self.reserve_with_overhead(RUNNING_OVERHEAD + HEAD_BUFFER_FACTOR * self.head_bytes)?;

        if let Some(whole) = self.whole {
            return Ok(self.reservation.attach_to(whole));
        }

        // Joining the blocks is slow for a long body, and briefly doubles its memory.
        // `run_for_body` moves such work to another thread, and limits how much runs at once.
        let join = move || self.reservation.attach_to(self.blocks.concat().into());
        let joined = Box::pin(blocking::run_for_body(self.length, join)).await;

        // Joining on another thread fails only if that task panics or the runtime shuts down.
        joined.map_err(|_| NO_MEMORY)
    }

    fn reserve_for_upload(&mut self) -> Result<(), Rejection> {
        let received_bytes = self.length + self.chunk_count * FRAMING_BYTES;
        let read_buffer = (2 * received_bytes).min(MAX_READ_BUFFER);
        self.reserve_with_overhead(
            UPLOAD_OVERHEAD + HEAD_BUFFER_FACTOR * self.head_bytes + read_buffer,
        )
    }

    fn reserve_with_overhead(&mut self, overhead: usize) -> Result<(), Rejection> {
        // `cap_overhead` limits the overhead to 1/32 of the budget, so that a very small budget
        // remains usable.
        let total_bytes = self.length + self.memory.cap_overhead(overhead);

        let fits = self.reservation.cover(MemoryNeed::Request {
            body_length: self.length,
            total_bytes,
        });
        if fits { Ok(()) } else { Err(NO_MEMORY) }
    }
}

#[cfg(test)]
mod tests {
    //! The tests rely on these rules of `runtime::memory_budget`:
    //!
    //! - *Small* bodies, of up to 16 KiB, may exceed the budget by 1/16.
    //! - *Large* bodies, of over 1 MiB, may together use half of it. The others are *medium*.
    //! - A request's overhead counts for at most 1/32 of it, so it is zero in a budget of 10 bytes.

    use futures_util::{StreamExt, future::BoxFuture, stream};
    use http::Version;
    use http_body_util::StreamBody;

    use super::*;
    use crate::proxy::body::{CheckedBody, samples::ScriptedBody};

    const SECOND: Duration = Duration::from_secs(1);
    const MIB: u64 = 1 << 20;
    /// A size limit that no body in these tests reaches.
    const NO_LIMIT: u64 = 32 * MIB;
    const BROKEN: Rejection = Rejection::RequestInvalid(InvalidRequest::BodyBroken);

    async fn read_body(
        body: ScriptedBody,
        limit: u64,
        memory: &MemoryBudget,
    ) -> Result<Bytes, Rejection> {
        let mut upload = CheckedBody::new(body, Version::HTTP_11);
        buffer_request(&mut upload, limit, SECOND, memory).await
    }

    async fn read(chunks: &[&str], memory: &MemoryBudget) -> Result<Bytes, Rejection> {
        read_body(ScriptedBody::new(chunks), NO_LIMIT, memory).await
    }

    /// Returns a future that reads an upload which stalls after `chunks`. Its timeout is too long
    /// to pass while a test runs on a busy machine.
    fn read_stalled<'a>(
        chunks: &[&str],
        memory: &'a MemoryBudget,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let body = ScriptedBody::new(chunks).then_stall();
        let mut upload = CheckedBody::new(body, Version::HTTP_11);
        let timeout = 3600 * SECOND;
        Box::pin(async move { buffer_request(&mut upload, NO_LIMIT, timeout, memory).await })
    }

    #[tokio::test]
    async fn request_body_is_buffered_up_to_limit() {
        let memory = MemoryBudget::new(100);

        let empty = read_body(ScriptedBody::new(&[]), 0, &memory).await;
        assert_eq!(empty.unwrap(), "");

        let at_limit = read_body(ScriptedBody::new(&["ab", "", "c"]), 3, &memory).await;
        assert_eq!(at_limit.unwrap(), "abc");

        let over_limit = read_body(ScriptedBody::new(&["ab", "cd"]), 3, &memory).await;
        assert_eq!(over_limit, Err(Rejection::RequestTooLarge { limit: 3 }));
    }

    #[tokio::test]
    async fn truncated_request_body_is_rejected() {
        let memory = MemoryBudget::new(100);
        let truncated = ScriptedBody::new(&["ab"]).then_error();

        assert_eq!(read_body(truncated, NO_LIMIT, &memory).await, Err(BROKEN));
    }

    #[tokio::test]
    async fn h2_reset_mid_body_is_an_error() {
        let memory = MemoryBudget::new(100);
        let reset = || ScriptedBody::new(&["ab"]).then_reset();

        let mut http2 = CheckedBody::new(reset(), Version::HTTP_2);
        let result = buffer_request(&mut http2, NO_LIMIT, SECOND, &memory).await;
        assert_eq!(result, Err(BROKEN));

        // A reset looks like a body that ends without having announced its end. In HTTP/1.1, that
        // is how a complete chunked body ends.
        let mut chunked = CheckedBody::new(reset(), Version::HTTP_11);
        let result = buffer_request(&mut chunked, NO_LIMIT, SECOND, &memory).await;
        assert_eq!(result.unwrap(), "ab");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_body_times_out() {
        let memory = MemoryBudget::new(100);

        let stalled = ScriptedBody::new(&["ab"]).then_stall();
        let result = read_body(stalled, NO_LIMIT, &memory).await;

        assert_eq!(result, Err(Rejection::RequestTimeout));
    }

    /// An upload that sends `first_bytes` at once, and then `bytes_per_second` for `seconds`.
    struct PacedUpload {
        first_bytes: usize,
        bytes_per_second: usize,
        seconds: usize,
    }

    impl PacedUpload {
        /// Reads the upload with a timeout of 60 seconds. Returns its length and the seconds taken.
        async fn read(self) -> (Result<usize, Rejection>, u64) {
            let frame = |length| Ok::<_, BoxError>(Frame::data(Bytes::from(vec![0; length])));
            let first = stream::iter([frame(self.first_bytes)]);
            let rest = stream::iter(0..self.seconds).then(move |_| async move {
                tokio::time::sleep(SECOND).await;
                frame(self.bytes_per_second)
            });
            let body = StreamBody::new(first.chain(rest).boxed());
            let mut upload = CheckedBody::new(body, Version::HTTP_11);
            let memory = MemoryBudget::new(256 * MIB);

            let started = Instant::now();
            let result = buffer_request(&mut upload, NO_LIMIT, 60 * SECOND, &memory).await;
            (result.map(|bytes| bytes.len()), started.elapsed().as_secs())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_only_below_the_minimum_rate() {
        let fast = PacedUpload {
            first_bytes: 0,
            bytes_per_second: 10_000,
            seconds: 80,
        };
        assert_eq!(fast.read().await, (Ok(800_000), 80));

        let at_minimum = PacedUpload {
            first_bytes: 0,
            bytes_per_second: 1024,
            seconds: 1000,
        };
        assert_eq!(at_minimum.read().await, (Ok(1_024_000), 1000));

        let slow = PacedUpload {
            first_bytes: 0,
            bytes_per_second: 500,
            seconds: 1000,
        };
        // 500 bytes extend the deadline by 0.49 s, so the upload falls behind by 0.51 s each
        // second. That uses up the timeout of 60 s in the 117th second.
        assert_eq!(slow.read().await, (Err(Rejection::RequestTimeout), 116));

        let fast_start = PacedUpload {
            first_bytes: 10 << 20,
            bytes_per_second: 1,
            seconds: 1000,
        };
        // A fast start earns no time beyond the timeout.
        assert_eq!(
            fast_start.read().await,
            (Err(Rejection::RequestTimeout), 60)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_share_half_of_the_budget() {
        let memory = MemoryBudget::new(8 * MIB);
        let one_mib = "x".repeat(1 << 20);
        let mebibytes = |count| vec![one_mib.as_str(); count];

        let mut medium = read_stalled(&mebibytes(1), &memory);
        let mut large = read_stalled(&mebibytes(3), &memory);
        assert_eq!(poll_immediate(&mut medium).await, None);
        assert_eq!(poll_immediate(&mut large).await, None);

        // Large bodies may use 4 MiB. To fit, this one sheds `large`, but not `medium`.
        let running = read(&mebibytes(4), &memory).await.unwrap();
        assert_eq!(poll_immediate(&mut medium).await, None);
        assert_eq!(poll_immediate(&mut large).await, Some(Err(NO_MEMORY)));

        // `running` is complete and cannot be shed, so no other large body fits. A medium one does.
        assert_eq!(read(&mebibytes(2), &memory).await, Err(NO_MEMORY));
        assert!(read(&mebibytes(1), &memory).await.is_ok());

        drop(running);
        assert!(read(&mebibytes(4), &memory).await.is_ok());
    }

    #[tokio::test]
    async fn memory_budget_is_enforced_and_released() {
        let memory = MemoryBudget::new(4);

        let buffered = read(&["abc"], &memory).await.unwrap();
        assert_eq!(read(&["de"], &memory).await, Err(NO_MEMORY));

        drop(buffered);
        assert_eq!(read(&["defg"], &memory).await.unwrap(), "defg");

        memory.resize(1);
        assert_eq!(read(&["de"], &memory).await, Err(NO_MEMORY));
    }

    #[tokio::test]
    async fn chunks_are_joined_across_blocks() {
        let almost_a_block = "a".repeat(BLOCK_BYTES - 1);
        let several_blocks = "c".repeat(40_000);
        let chunks = [&almost_a_block, "b", &several_blocks, "ddddddd"];

        let body = read(&chunks, &MemoryBudget::new(MIB)).await;

        assert_eq!(body.unwrap(), chunks.concat());
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_upload_is_shed_and_its_memory_is_free_at_once() {
        let memory = MemoryBudget::new(10);
        let mut older = read_stalled(&["abcd"], &memory);
        let mut newer = read_stalled(&["abcd"], &memory);
        assert_eq!(poll_immediate(&mut older).await, None);
        assert_eq!(poll_immediate(&mut newer).await, None);

        // The uploads hold 8 of the 10 bytes, so 6 more fit only if one of them is shed.
        assert!(memory.reserve().grow_or_shed(6));

        assert_eq!(poll_immediate(&mut older).await, Some(Err(NO_MEMORY)));
        assert_eq!(poll_immediate(&mut newer).await, None);
        assert_eq!(memory.used_bytes(), 4);

        drop(newer);
        assert_eq!(memory.used_bytes(), 0);
    }

    #[tokio::test]
    async fn running_request_counts_the_buffer_of_its_head() {
        let memory = MemoryBudget::new(64 * MIB);
        let head_bytes = 60_000;

        let buffer = RequestBuffer::new(&memory, head_bytes, Instant::now());
        let _body = buffer.finish().await.unwrap();

        assert_eq!(
            memory.used_bytes(),
            (RUNNING_OVERHEAD + HEAD_BUFFER_FACTOR * head_bytes) as u64
        );
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_fit_beside_complete_bodies() {
        let memory = MemoryBudget::new(2 * MIB);
        let mut complete_bodies = memory.reserve();
        assert!(complete_bodies.grow_or_shed(2 << 20));

        let mut waiting = read_stalled(&["ab"], &memory);
        assert_eq!(poll_immediate(&mut waiting).await, None);

        let medium = "x".repeat(20_000);
        assert_eq!(read(&[&medium], &memory).await, Err(NO_MEMORY));
        assert_eq!(read(&["abc"], &memory).await.unwrap(), "abc");
        assert_eq!(
            poll_immediate(&mut waiting).await,
            None,
            "the small upload must not be shed"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_are_refused_until_shed_ones_have_closed() {
        let memory = MemoryBudget::new(4 * MIB);
        let mut uploads: Vec<_> = (0..500).map(|_| read_stalled(&["ab"], &memory)).collect();

        // The budget holds about 85 uploads with 48 KiB of overhead each, so later ones shed
        // earlier ones. A shed upload *closes*, and frees its overhead, only when it is polled
        // again, which does not happen here. Once about 256 of them hold 12 MiB, the budget rejects
        // the remaining 160 or so.
        let mut refused = 0;
        for upload in &mut uploads {
            let result = poll_immediate(upload).await;
            if result.is_some() {
                refused += 1;
            }
        }
        assert!((100..200).contains(&refused), "{refused}");
        assert_eq!(read(&["abc"], &memory).await.unwrap(), "abc");

        drop(uploads);
        assert_eq!(poll_immediate(read_stalled(&["ab"], &memory)).await, None);
    }
}
