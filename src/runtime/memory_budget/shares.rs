//! Calculates how much of a memory budget each kind of body may use.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The largest body of a *small* request.
const SMALL_REQUEST_BYTES: u64 = 16 * KIB;
/// Request bodies over this size have a share of their own.
pub(crate) const LARGE_REQUEST_BYTES: u64 = MIB;
/// The largest body of a *small* response, which is buffered and replayed even in a full budget.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 64 * KIB;

/// What memory is needed for, with sizes in bytes. The body's length decides whether it is small.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MemoryNeed {
    Request {
        body_length: usize,
        /// The memory for the body and the request's overhead.
        total_bytes: usize,
    },
    Replay {
        body_length: u64,
        /// All memory that the replay takes, including any for decompression.
        total_bytes: usize,
    },
    UpstreamResponse {
        body_length: usize,
    },
}

impl MemoryNeed {
    pub(super) fn total_bytes(self) -> usize {
        match self {
            Self::Request { total_bytes, .. } | Self::Replay { total_bytes, .. } => total_bytes,
            Self::UpstreamResponse { body_length } => body_length,
        }
    }
}

/// The parts of a budget of `limit` bytes that each use may take, so that it leaves room for
/// others. Each method returns bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shares {
    pub(super) limit: u64,
}

impl Shares {
    /// Returns the limit that applies to `need` if shedding does not make room for it. Returns
    /// `None` unless its body is small.
    pub(super) fn raised_limit(self, need: MemoryNeed) -> Option<u64> {
        let excess = match need {
            // Larger bodies that have filled the budget must not block small requests.
            MemoryNeed::Request { body_length, .. } if is_small_request(body_length) => {
                self.limit / 16
            }
            // This is more than small requests get, so that an admitted request has room for its
            // replay. The minimum lets a very small budget still replay its responses.
            MemoryNeed::Replay { body_length, .. } if is_small_response(body_length) => {
                (self.limit / 8).max(MIB)
            }
            // This always fits. The request has executed, so discarding its response would leave
            // the client's retries with nothing to replay.
            MemoryNeed::UpstreamResponse { body_length }
                if is_small_response(body_length as u64) =>
            {
                u64::MAX
            }
            MemoryNeed::Request { .. }
            | MemoryNeed::Replay { .. }
            | MemoryNeed::UpstreamResponse { .. } => {
                return None;
            }
        };
        Some(self.limit.saturating_add(excess))
    }

    /// Returns what request bodies over [`LARGE_REQUEST_BYTES`] may hold together, so that a few of
    /// them cannot block all others. Beyond this, one is shed or the new body is rejected.
    pub(super) fn large_requests(self) -> u64 {
        self.limit / 2
    }

    /// Returns what uploads may keep together when the budget is full. Beyond this, even uploads
    /// that are making progress are shed. Within it, only stalled ones are, because most of the
    /// memory is then held by other bodies.
    pub(super) fn waiting_uploads(self) -> u64 {
        self.limit / 16
    }

    /// Returns how much overhead uploads may still hold together after they were shed.
    ///
    /// Beyond this, another upload that has received `body_length` bytes is rejected instead of
    /// waiting for more data. A small one gets a higher threshold, so that it is rejected last.
    pub(super) fn closing_uploads(self, body_length: usize) -> u64 {
        // To fit into a small budget, one upload may have to shed several others. The minimum keeps
        // their overhead from getting that upload rejected.
        let share = (self.limit / 16).max(4 * MIB);
        if is_small_request(body_length) {
            3 * share
        } else {
            share
        }
    }

    /// Returns what waiting responses may hold together while `used` bytes of the budget are in
    /// use. Beyond this, they are shed.
    pub(super) fn waiting_responses(self, used: u64) -> u64 {
        let quarter = self.limit / 4;
        if used > self.limit {
            // The budget is over its limit. Running requests cannot be shed, so the responses must
            // make room for them.
            quarter
        } else {
            self.limit - quarter
        }
    }

    /// Returns the most that one response counts towards [`Self::waiting_responses`]. Without this
    /// cap, a response larger than that whole share would always be shed, and never be delivered.
    pub(super) fn one_waiting_response(self) -> u64 {
        self.limit / 2
    }

    /// Returns the most overhead to reserve for one transfer, so that overhead alone does not
    /// exhaust a very small budget.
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
