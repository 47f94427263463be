//! A claim on an idempotency key, and the store writes that acquire, renew and end it.

use std::{ops::Deref, str::FromStr, sync::Arc, time::Duration};

use super::swap::Write;
use crate::idempotency::{
    identity::{
        caller::{CallerTag, RecordId},
        digest::Digest,
        fingerprint::Fingerprint,
        other_headers::{Difference, HeaderHash, OtherHeaders},
        request::IdentifiedRequest,
    },
    record::{
        ClaimToken, Record, RouteName, State, UnknownReason, WallMillis,
        details::{Predecessors, RequestDetails},
        response::StoredResponse,
    },
};

/// The data needed to claim a key for a request. A request that tries more than once makes a new
/// [`Claim`] from it each time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRequest {
    /// The ID of the record to claim.
    pub id: RecordId,
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The caller tag of the request.
    pub caller: CallerTag,
    /// The hashes of its other headers, or `None` if its route compares none.
    pub other_headers: Option<OtherHeaders>,
    /// Its sender hash, or `None` if its route compares no other headers.
    pub sender: Option<HeaderHash>,
    /// The route that the request matched.
    pub route: RouteName,
    /// When the request arrived.
    pub started_at: WallMillis,
    /// How long the claim stays valid without renewal.
    pub lease: Duration,
    /// How long the record exists after its last write.
    pub retention: Duration,
    /// `key.window`, if the key is computed from the request (`request-hash`). It replaces
    /// `retention` in the completed record, and so limits how long an identical request is a retry.
    /// Other states keep `retention`, so that neither a long execution nor an unknown outcome
    /// expires early.
    pub window: Option<Duration>,
    /// How long the body of a request with a `window` took to arrive.
    pub upload_time: Duration,
    /// What operators and probes use to find the operation, such as its references and stamp.
    pub details: Option<Arc<RequestDetails>>,
}

/// A claim on a key, which the store may not have accepted yet. It builds each of its own writes,
/// from acquisition to the final outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The request that makes this claim.
    pub request: ClaimRequest,
    /// The fencing token of this claim.
    pub token: ClaimToken,
    /// The record that this claim takes over, which is restored if this claim is released. It has
    /// an unknown outcome, or is the completed record whose window this claim ends.
    pub previous: Option<Box<Record>>,
}

impl Deref for Claim {
    type Target = ClaimRequest;

    fn deref(&self) -> &ClaimRequest {
        &self.request
    }
}

impl ClaimRequest {
    /// Computes the hashes that the record of `request` stores. `fingerprint` must not be keyed yet.
    pub fn new(
        request: IdentifiedRequest<'_>,
        fingerprint: Fingerprint,
        route: RouteName,
        started_at: WallMillis,
    ) -> Self {
        let (policy, selection) = (request.policy, request.select());

        Self {
            id: request.id,
            fingerprint: fingerprint.keyed(request.hash_key),
            caller: selection.caller_tag(),
            other_headers: selection.other_headers(),
            sender: selection.sender(),
            route,
            started_at,
            lease: policy.lease,
            retention: policy.retention,
            window: request.key.is_request_hash().then_some(policy.key.window),
            upload_time: Duration::ZERO,
            details: None,
        }
    }

    /// Creates a claim. `token` must never have been used before. `previous` is the record
    /// that the claim takes over, if any.
    #[must_use]
    pub fn to_claim(&self, token: ClaimToken, previous: Option<Box<Record>>) -> Claim {
        let mut request = self.clone();

        // A takeover overwrites the previous record, so its details are carried over. The retry
        // inherits those that it lacks, such as a request ID from a header that it omitted. It also
        // keeps the arrival time of the first attempt, because a probe looks for that attempt.
        // Another operation inherits nothing, or a probe would take the earlier one for it.
        if let Some(previous) = &previous
            && self.difference_from(previous).is_none()
            && let Some(own_details) = &self.details
        {
            let earlier_details = previous.details.clone().unwrap_or_default();
            let first_started_at = previous.first_attempt().started_at;
            let details = own_details.inheriting(&earlier_details, first_started_at.0);
            request.details = Some(Arc::new(details));
        }

        Claim {
            request,
            token,
            previous,
        }
    }

    /// Returns how this request's other headers differ from those of the request in `record`.
    pub fn difference_from(&self, record: &Record) -> Option<Difference> {
        let of_other_headers = || self.other_headers?.difference_from(record.other_headers()?);
        let of_sender = || {
            self.sender?
                .differs_from(record.sender()?)
                .then_some(Difference::User)
        };

        // The sender hash comes last, so that it refuses only what would have been a retry.
        of_other_headers().or_else(of_sender)
    }

    /// Returns whether the request has a `window`, as every request without a key does.
    pub fn has_window(&self) -> bool {
        self.window.is_some()
    }

    /// Returns whether this request has no key, and is another operation than the one in `record`.
    pub fn is_other_operation(&self, record: &Record) -> bool {
        self.has_window() && self.difference_from(record) == Some(Difference::Operation)
    }

    /// Returns how long the completed record of a `request-hash` key is kept.
    ///
    /// A retry is recognized only once its whole body has arrived, which takes about as long as it
    /// took the first time. That time must not count against the window. Under 1% of the window is
    /// not added, so that an ordinary record shows the configured value.
    pub fn extended_window(&self) -> Option<Duration> {
        let window = self.window?;
        if self.upload_time < window / 100 {
            return Some(window);
        }

        Some(window.saturating_add(self.upload_time).min(self.retention))
    }
}

/// The change to make to the record when an execution ends.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Disposition {
    /// The request was executed or cancelled. Store this response.
    Complete(StoredResponse),
    /// The request was not executed. Release the claim.
    Release,
    /// The request may have been executed. Mark the outcome as unknown.
    Unknown {
        /// Why the outcome is unknown.
        reason: UnknownReason,
        /// The upstream's response, if any, stored for the operator to inspect.
        response: Option<StoredResponse>,
    },
}

impl Claim {
    /// Returns this claim's record in `state`.
    pub fn record(&self, state: State) -> Record {
        let details = match state {
            State::Completed(_) => self
                .details
                .as_deref()
                .and_then(RequestDetails::after_completion),
            State::Claimed | State::Unknown { .. } => self.details.clone(),
        };

        let mut record = Record {
            token: self.token,
            fingerprint: self.fingerprint,
            caller: self.caller,
            lease: self.lease,
            retention: self.retention,
            started_at: self.started_at,
            route: self.route.clone(),
            details,
            state,
        };

        // Without a key, even the absence of a header tells this operation from the next one.
        if let Some(hashes) = self.other_headers
            && (self.has_window() || !hashes.is_empty())
        {
            record.set_other_headers(hashes, self.predecessors());
        }
        // A record without this hash matches every retry, so an empty one is stored too.
        if let Some(hash) = self.sender {
            record.set_sender(hash);
        }
        record
    }

    /// Returns the [predecessors](super::turns) for this claim's record.
    fn predecessors(&self) -> Predecessors {
        let Some(previous) = self.previous.as_deref() else {
            return Predecessors::default();
        };
        let Some(stored) = previous.attempt_headers() else {
            return Predecessors::default();
        };

        let mut predecessors = stored.predecessors;
        if self.is_other_operation(previous) {
            predecessors.rotate_right(1);
            predecessors[0] = stored.hashes.operation_id();
        }
        predecessors
    }

    /// Returns the write that acquires the claim.
    pub fn acquire(&self) -> Write {
        Write::Claim(self.record(State::Claimed))
    }

    /// Returns the write that renews the lease.
    pub fn renew(&self) -> Write {
        Write::Renew(self.record(State::Claimed))
    }

    /// Returns the write that ends the claim by storing the response, releasing the key or marking
    /// the outcome unknown.
    pub fn finish(&self, disposition: Disposition) -> Write {
        match disposition {
            Disposition::Complete(response) => {
                let mut record = self.record(State::Completed(response));
                if let Some(window) = self.extended_window() {
                    record.retention = window;
                }
                Write::Complete(record)
            }
            Disposition::Release => self.release(),
            Disposition::Unknown { reason, response } => {
                Write::MarkUnknown(self.record(State::Unknown { reason, response }))
            }
        }
    }

    /// Returns the write that releases a claim whose request was not executed. If the claim
    /// took over a record, the write restores that record.
    pub fn release(&self) -> Write {
        match &self.previous {
            None => Write::Delete,
            Some(previous) => Write::Restore(previous.to_unknown()),
        }
    }
}

/// A public identifier of a claim, which does not reveal its token.
///
/// The record ID cannot identify a claim, because all claims of a key share it. For example, while
/// an operator investigates an unknown outcome, a retry may take over the record and also end
/// unknown. The attempt keeps the operator's decision from being applied to the retry.
///
/// The text form starts with `at_`, so that a spreadsheet does not convert it to a number or date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("at_{:x}_{token_hash:016x}", started_at.0)]
pub struct Attempt {
    started_at: WallMillis,
    token_hash: u64,
}

/// The error returned when parsing a malformed [`Attempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`attempt` is not valid; copy it unchanged from the record")]
pub struct InvalidAttempt;

impl Attempt {
    /// Returns the attempt of the record that has this token and start time.
    pub fn new(token: ClaimToken, started_at: WallMillis) -> Self {
        let mut digest = Digest::new("oncegate/attempt/v1");
        digest.part(&token.0);
        let hash = digest.finish();

        let mut prefix = [0; size_of::<u64>()];
        prefix.copy_from_slice(&hash[..size_of::<u64>()]);
        Self {
            started_at,
            token_hash: u64::from_be_bytes(prefix),
        }
    }

    /// Returns whether both attempts seem to belong to one request, because they have the same
    /// start time. Two requests can arrive in the same millisecond, so use this only for reporting.
    ///
    /// An operator or probe that completes a record replaces its token but keeps its start time.
    /// The record's attempts before and after are then unequal, but this method returns `true`.
    pub fn is_same_request(self, other: Self) -> bool {
        self.started_at == other.started_at
    }
}

impl FromStr for Attempt {
    type Err = InvalidAttempt;

    fn from_str(text: &str) -> Result<Self, InvalidAttempt> {
        let parse_hex = |digits: &str| u64::from_str_radix(digits, 16).map_err(|_| InvalidAttempt);

        let fields = text.strip_prefix("at_").ok_or(InvalidAttempt)?;
        let (time, hash) = fields.split_once('_').ok_or(InvalidAttempt)?;
        let attempt = Self {
            started_at: WallMillis(parse_hex(time)?),
            token_hash: parse_hex(hash)?,
        };

        // `from_str_radix` also accepts a sign, capitals and any number of leading zeros.
        if attempt.to_string() != text {
            return Err(InvalidAttempt);
        }
        Ok(attempt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotency::{StoredBody, samples};

    #[test]
    fn window_shortens_only_the_retention_of_a_completed_record() {
        let window = Duration::from_secs(5);
        let mut claim = samples::claim(1, &samples::policy());
        claim.request.window = Some(window);
        let response = StoredResponse {
            status: None,
            headers: Vec::new(),
            body: StoredBody::NotLoaded,
        };
        let unknown = Disposition::Unknown {
            reason: UnknownReason::Shutdown,
            response: None,
        };

        for (write, retention) in [
            (claim.acquire(), claim.retention),
            (claim.renew(), claim.retention),
            (claim.finish(unknown), claim.retention),
            (claim.finish(Disposition::Complete(response)), window),
        ] {
            assert_eq!(write.record().unwrap().retention, retention, "{write:?}");
        }
    }

    #[test]
    fn upload_extends_the_window_up_to_the_retention() {
        let extended = |upload_millis| {
            let request = ClaimRequest {
                window: Some(Duration::from_secs(10)),
                upload_time: Duration::from_millis(upload_millis),
                retention: Duration::from_secs(60),
                ..samples::claim_request(&samples::policy())
            };
            request.extended_window().unwrap().as_millis()
        };

        assert_eq!([99, 100, 51_000].map(extended), [10_000, 10_100, 60_000]);
    }

    #[test]
    fn record_with_a_key_has_other_headers_only_if_its_request_had_some() {
        let is_stored = |window, operation| {
            let mut claim = samples::claim(1, &samples::policy());
            claim.request.window = window;
            claim.request.other_headers = Some(samples::other_headers(operation));

            let record = claim.record(State::Completed(StoredResponse::cancellation()));
            assert_eq!(record.details.is_some(), record.other_headers().is_some());
            record.details.is_some()
        };

        assert!(!is_stored(None, 0));
        assert!(is_stored(None, 1));
        assert!(is_stored(Some(Duration::from_secs(10)), 0));
    }

    #[test]
    fn only_a_retry_inherits_from_the_record_that_it_takes_over() {
        let request = |operation| ClaimRequest {
            other_headers: Some(samples::other_headers(operation)),
            details: Some(Arc::default()),
            ..samples::claim_request(&samples::policy())
        };
        let first = request(1).to_claim(ClaimToken([1; 16]), None);

        for (operation, inherits) in [(1, true), (2, false)] {
            let previous = Some(Box::new(first.record(State::Claimed)));
            let claim = request(operation).to_claim(ClaimToken([2; 16]), previous);

            let record = claim.record(State::Claimed);
            assert_eq!(record.other_headers(), claim.other_headers.as_ref());
            assert_eq!(record.details.unwrap().first_started_at.is_some(), inherits);
        }
    }

    #[test]
    fn attempt_has_one_text_form() {
        let attempt = Attempt {
            started_at: WallMillis(0x1a),
            token_hash: 0xb,
        };
        assert_eq!(attempt.to_string(), "at_1a_000000000000000b");
        assert_eq!("at_1a_000000000000000b".parse(), Ok(attempt));

        for text in [
            "",
            "at_1a",
            "at_1a_b",
            "at_1A_000000000000000b",
            "at_+1a_000000000000000b",
        ] {
            assert_eq!(text.parse::<Attempt>(), Err(InvalidAttempt), "{text}");
        }
    }

    #[test]
    fn same_request_is_recognized_by_its_start_time() {
        let attempt = |token, time| Attempt::new(ClaimToken([token; 16]), WallMillis(time));

        assert_ne!(attempt(1, 7), attempt(2, 7));
        assert!(attempt(1, 7).is_same_request(attempt(2, 7)));
        assert!(!attempt(1, 7).is_same_request(attempt(1, 8)));
    }
}
