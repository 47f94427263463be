//! How much of a memory budget each use may take. This file only calculates sizes.
//!
//! A body that does not fit within the limit is refused, except for these:
//!
//! | Body | May exceed the limit by | Because |
//! |---|---|---|
//! | Request up to 16 KiB | 1/16 of it | Larger bodies must not block it. |
//! | Replay up to 64 KiB | 1/8 of it, at least 1 MiB | An admitted request needs its response. |
//! | Upstream response up to 64 KiB | Any amount | Its request has executed. |
//! | Response in a background write | Any amount | Its request has executed. |
//!
//! Some uses also have a share of their own:
//!
//! | Use | Share of the limit | Above the share |
//! |---|---|---|
//! | Request bodies over 1 MiB | 1/2 | Their uploads are shed, or the new one is refused. |
//! | Uploads | 1/16 | A full budget sheds even those that are not stalled. |
//! | Closing uploads | 1/16, at least 4 MiB | Uploads over 16 KiB are refused. |
//! | Closing uploads | Three times that | All uploads are refused. |
//! | Waiting responses | 3/4, or 1/4 if the limit is exceeded | They are shed. |
//! | One waiting response | 1/2 | The rest does not count towards the share above. |
//! | One request's overhead | 1/32 | The rest is not reserved. |
//! | Everything | 1/2 | Duplicate requests stop waiting. |
//!
//! While waiting responses hold at most 12 MiB, [`responses`](super::responses) sheds only those
//! that are stalled. [`uploads`](super::uploads) explains *closing* uploads.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The largest body of a *small* request.
const SMALL_REQUEST_BYTES: u64 = 16 * KIB;
/// A request body over this size is *large*.
pub(crate) const LARGE_REQUEST_BYTES: u64 = MIB;
/// Responses up to this size are buffered and replayed even when the budget is exhausted.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 64 * KIB;

/// What memory is needed for, with sizes in bytes. The body's length decides which share applies.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need {
    /// A request body.
    Request {
        body_length: usize,
        /// The memory for the body and the request's overhead.
        total_bytes: usize,
    },
    /// The replay of a stored response.
    Replay {
        body_length: u64,
        /// The memory that the replay takes, such as for decompression.
        total_bytes: usize,
    },
    /// A response from the upstream. A small one always fits, because discarding it would leave the
    /// client's retries with nothing to replay.
    UpstreamResponse { body_length: usize },
}

impl Need {
    /// Returns the size that the reservation must have.
    pub(super) fn total_bytes(self) -> usize {
        match self {
            Self::Request { total_bytes, .. } | Self::Replay { total_bytes, .. } => total_bytes,
            Self::UpstreamResponse { body_length } => body_length,
        }
    }
}

/// The shares of a budget of `limit` bytes. Each method returns bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shares {
    pub(super) limit: u64,
}

impl Shares {
    /// Returns how far `need` may raise the budget's usage if shedding does not make room, or
    /// `None` if it must stay within the limit.
    pub(super) fn raised_limit(self, need: Need) -> Option<u64> {
        let excess = match need {
            Need::Request { body_length, .. } if is_small_request(body_length) => self.limit / 16,
            // This is more than small requests get, so that an admitted request has room for its
            // replay. The minimum lets a very small budget still replay its responses.
            Need::Replay { body_length, .. } if is_small_response(body_length) => {
                (self.limit / 8).max(MIB)
            }
            Need::UpstreamResponse { body_length } if is_small_response(body_length as u64) => {
                u64::MAX
            }
            Need::Request { .. } | Need::Replay { .. } | Need::UpstreamResponse { .. } => {
                return None;
            }
        };
        Some(self.limit.saturating_add(excess))
    }

    /// Returns what large request bodies may hold together, so that a few of them cannot block all
    /// others.
    pub(super) fn large_requests(self) -> u64 {
        self.limit / 2
    }

    /// Returns what uploads may hold together before those that are not stalled are shed. Below
    /// this, other bodies are the cause of a shortage.
    pub(super) fn active_uploads(self) -> u64 {
        self.limit / 16
    }

    /// Returns what closing uploads may hold before an upload with `body_length` bytes so far is
    /// refused. Small uploads are refused last.
    pub(super) fn closing_uploads(self, body_length: usize) -> u64 {
        // The minimum lets one upload displace several from a small budget.
        let share = (self.limit / 16).max(4 * MIB);
        if is_small_request(body_length) {
            3 * share
        } else {
            share
        }
    }

    /// Returns what waiting responses may hold together while `used` bytes of the budget are in
    /// use.
    pub(super) fn waiting_responses(self, used: u64) -> u64 {
        let quarter = self.limit / 4;
        if used > self.limit {
            // Running requests need more than was left for them, and they cannot be shed.
            quarter
        } else {
            self.limit - quarter
        }
    }

    /// Returns the most that one response counts towards [`Self::waiting_responses`]. Otherwise one
    /// that exceeds that share by itself would always be shed, and could never be delivered.
    pub(super) fn one_waiting_response(self) -> u64 {
        self.limit / 2
    }

    /// Returns the most overhead to reserve for one request, so that a very small budget remains
    /// usable.
    pub(super) fn one_overhead(self) -> u64 {
        self.limit / 32
    }

    /// Returns the usage above which the budget is under [pressure](super::MemoryBudget::pressure).
    pub(super) fn pressure_threshold(self) -> u64 {
        self.limit / 2
    }
}

fn is_small_request(body_length: usize) -> bool {
    body_length as u64 <= SMALL_REQUEST_BYTES
}

fn is_small_response(body_length: u64) -> bool {
    body_length <= SMALL_RESPONSE_BYTES
}
