//! A claim on an idempotency key, and the store writes that acquire, renew and end it.

use std::{ops::Deref, str::FromStr, sync::Arc, time::Duration};

use super::swap::Write;
use crate::idempotency::{
    identity::{
        caller::{CallerTag, RecordId},
        digest::Digest,
        fingerprint::Fingerprint,
        keyring::HashKey,
    },
    record::{
        ClaimToken, Record, RouteName, State, UnknownReason, WallMillis, details::RequestDetails,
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
    /// The record that this claim takes over. It is either marked unknown or a claim whose lease
    /// has expired, and is restored if this claim is released.
    pub previous: Option<Box<Record>>,
}

impl Deref for Claim {
    type Target = ClaimRequest;

    fn deref(&self) -> &ClaimRequest {
        &self.request
    }
}

impl ClaimRequest {
    /// Creates a claim. `token` must never have been used before. `previous` is the record
    /// that the claim takes over, if any.
    #[must_use]
    pub fn to_claim(&self, token: ClaimToken, previous: Option<Box<Record>>) -> Claim {
        let mut request = self.clone();

        // A takeover overwrites the previous record, so its details are carried over. The retry
        // inherits those that it lacks, such as a request ID from a header that it omitted. It also
        // keeps the arrival time of the first attempt, because a probe looks for that attempt.
        if let Some(previous) = &previous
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

    /// Replaces the record ID, fingerprint and caller tag with their HMACs, if `store.hash_key` is
    /// set. Apply this only once, because a second call would hash them again and address another
    /// record.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self {
            id: self.id.keyed(hmac_key),
            fingerprint: self.fingerprint.keyed(hmac_key),
            caller: self.caller.keyed(hmac_key),
            ..self
        }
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

        Record {
            token: self.token,
            fingerprint: self.fingerprint,
            caller: self.caller,
            lease: self.lease,
            retention: self.retention,
            started_at: self.started_at,
            route: self.route.clone(),
            details,
            state,
        }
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
                if let Some(window) = self.window {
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
