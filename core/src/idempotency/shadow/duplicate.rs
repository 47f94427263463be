//! Duplicates: the stored notes about repeats that shadow mode has forwarded.
//!
//! A duplicate is a record of the route [`RouteName::SHADOW`], which every release leaves out of
//! its listings and counts. The record has the repeat's time, references and request ID. The rest
//! is in an added field of its request details, so that a listing needs to read no response:
//!
//! ```text
//! 0..1    the type D
//! 1..2    the length of the rest
//! 2..10   the time of the original, in ms since the Unix epoch
//! 10..12  the outcome of the original: 0 for unknown, 1 for running, or its status
//! 12..14  the status of the repeat, or 0 for none
//! 14..15  flags: 1 if the requests had no key, 2 if the route's outcome depends on the body
//! 15..    the name of the route
//! ```

use std::{sync::Arc, time::Duration};

use bytes::{Buf as _, BufMut as _};
use http::StatusCode;

use super::FirstOutcome;
use crate::idempotency::{
    CallerTag, ClaimToken, Fingerprint, NotStored, Record, RecordId, RecordSummary, RequestDetails,
    RouteName, State, StoredBody, StoredResponse, WallMillis, Write, identity::digest::Digest,
};

/// How many duplicates of one operation are stored.
const MAX_PER_OPERATION: usize = 10;

/// The retries of a long outage must leave room for two successes, which show a double payment.
const MAX_FAILURES_PER_OPERATION: usize = MAX_PER_OPERATION - 2;

const RETENTION: Duration = Duration::from_hours(7 * 24);

/// A duplicate is completed right after its claim. If it is not, it is listed all the same.
const LEASE: Duration = Duration::from_secs(30);

const FIELD_TYPE: u8 = b'D';
const OUTCOME_UNKNOWN: u16 = 0;
const OUTCOME_RUNNING: u16 = 1;
const FLAG_KEYLESS: u8 = 1;
const FLAG_OUTCOME_READS_BODY: u8 = 2;

/// A repeat that has reached the API, and the request that it has repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// The route of the repeat.
    pub route: RouteName,
    /// When the original arrived.
    pub original_at: WallMillis,
    /// What had become of the original when the repeat arrived.
    pub original: FirstOutcome,
    /// When the repeat arrived.
    pub at: WallMillis,
    /// The status that the repeat got, if it got a response.
    pub status: Option<StatusCode>,
    /// These are stored, because the route may have changed by the time of a listing.
    pub doubts: Doubts,
}

/// What makes an [`Assessment`] less certain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Doubts {
    /// Without a key, an identical request may be a second operation.
    pub is_keyless: bool,
    /// Shadow mode ignores the conditions on a response's body, which could have released the key.
    pub outcome_reads_body: bool,
}

/// What the statuses of an original and its repeat suggest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assessment {
    /// The repeat has succeeded, and the original has or may have.
    ExecutedTwice,
    /// The original has failed, and the repeat has succeeded.
    SucceededAfterError,
    /// The repeat has not succeeded, but may still have had an effect.
    Unclear,
}

impl Assessment {
    /// Assesses a repeat that got `status`.
    pub fn of(original: FirstOutcome, status: Option<StatusCode>) -> Self {
        let Some(status) = status else {
            return Self::Unclear;
        };

        match original {
            // An original keeps a 307 or 308 only if its route stores that status.
            FirstOutcome::Completed(first) if first == status && is_kept_redirect(first) => {
                Self::ExecutedTwice
            }
            _ if !confirms(status) => Self::Unclear,
            FirstOutcome::Running | FirstOutcome::Unknown => Self::ExecutedTwice,
            FirstOutcome::Completed(first) if confirms(first) => Self::ExecutedTwice,
            FirstOutcome::Completed(first) if first >= StatusCode::BAD_REQUEST => {
                Self::SucceededAfterError
            }
            FirstOutcome::Completed(_) => Self::Unclear,
        }
    }

    /// Returns the words of the report and of the list of duplicates.
    pub fn text(self, doubts: Doubts) -> &'static str {
        match self {
            Self::ExecutedTwice if doubts.is_keyless => {
                "probably executed twice, or two intended orders"
            }
            Self::ExecutedTwice => "probably executed twice",
            Self::SucceededAfterError if doubts.outcome_reads_body => {
                "enforcing may have replayed the error"
            }
            Self::SucceededAfterError => "enforcing would have replayed the error",
            Self::Unclear => "may have executed twice",
        }
    }
}

/// Returns whether `status` probably means that the operation has succeeded. A form is usually
/// confirmed with a redirect.
fn confirms(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200..300 | 302 | 303)
}

fn is_kept_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 307 | 308)
}

/// Returns the ID of the duplicate `number`, from 1, of the operation that has claimed the shadow
/// record `id` with `token`.
pub fn record_id(id: &RecordId, token: ClaimToken, number: usize) -> RecordId {
    let mut digest = Digest::new("oncegate/duplicate/v1");
    digest.part(&id.0).part(&token.0).number(number);
    RecordId(digest.finish())
}

impl Duplicate {
    /// Returns the duplicate that `record` stores, if it is one.
    pub fn in_record(record: &Record) -> Option<Self> {
        Self::decode(&record.route, record.details.as_deref()?, record.started_at)
    }

    /// Like [`Self::in_record`].
    pub fn in_summary(summary: &RecordSummary) -> Option<Self> {
        let details = summary.details.as_deref()?;
        Self::decode(&summary.route, details, summary.started_at)
    }

    /// Assesses this repeat.
    pub fn assessment(&self) -> Assessment {
        Assessment::of(self.original, self.status)
    }

    /// Returns the highest number that this duplicate may get in its [`record_id`].
    pub fn max_number(&self) -> usize {
        if self.has_succeeded() {
            MAX_PER_OPERATION
        } else {
            MAX_FAILURES_PER_OPERATION
        }
    }

    /// Makes an `earlier` repeat the original of a success, if it is more likely to have executed.
    /// After 500, 201 and 201, the third request has repeated a success.
    pub fn follow(&mut self, earlier: &Self) {
        let is_more_likely = match self.original {
            FirstOutcome::Completed(status) if confirms(status) || is_kept_redirect(status) => {
                false
            }
            FirstOutcome::Completed(_) => earlier.status.is_none_or(confirms),
            FirstOutcome::Unknown => earlier.has_succeeded(),
            FirstOutcome::Running => false,
        };

        if self.has_succeeded() && is_more_likely {
            let outcome = earlier.status.map(FirstOutcome::Completed);
            self.original = outcome.unwrap_or(FirstOutcome::Unknown);
            self.original_at = earlier.at;
        }
    }

    fn has_succeeded(&self) -> bool {
        self.status.is_some_and(confirms)
    }

    /// Returns the two writes that store this duplicate with the `details` of the repeat.
    ///
    /// One write would not do. A store takes the completion of a record that it does not have for a
    /// sign that it has lost data.
    pub fn writes(&self, token: ClaimToken, details: &RequestDetails) -> [Write; 2] {
        let claimed = Record {
            token,
            fingerprint: Fingerprint([0; 32]),
            caller: CallerTag([0; 32]),
            lease: LEASE,
            retention: RETENTION,
            started_at: self.at,
            route: RouteName::from(RouteName::SHADOW),
            details: Some(Arc::new(RequestDetails {
                later_fields: self.encode(),
                ..details.clone()
            })),
            state: State::Claimed,
        };
        let completed = Record {
            state: State::Completed(StoredResponse {
                status: None,
                headers: Vec::new(),
                body: StoredBody::NotStored(NotStored::TooLarge),
            }),
            ..claimed.clone()
        };

        [Write::Claim(claimed), Write::Complete(completed)]
    }

    fn encode(&self) -> Vec<u8> {
        let mut field = vec![FIELD_TYPE, 0];
        field.put_u64(self.original_at.0);
        field.put_u16(match self.original {
            FirstOutcome::Unknown => OUTCOME_UNKNOWN,
            FirstOutcome::Running => OUTCOME_RUNNING,
            FirstOutcome::Completed(status) => status.as_u16(),
        });
        field.put_u16(self.status.map_or(0, u16::from));
        field.put_u8(
            u8::from(self.doubts.is_keyless) * FLAG_KEYLESS
                + u8::from(self.doubts.outcome_reads_body) * FLAG_OUTCOME_READS_BODY,
        );
        field.put_slice(self.route.0.as_bytes());

        // The name of a route has at most 100 bytes.
        field[1] = (field.len() - 2) as u8;
        field
    }

    fn decode(route: &RouteName, details: &RequestDetails, at: WallMillis) -> Option<Self> {
        let [FIELD_TYPE, length, rest @ ..] = details.later_fields.as_slice() else {
            return None;
        };
        if !route.is_shadow() {
            return None;
        }

        let mut field = rest.get(..usize::from(*length))?;
        let original_at = WallMillis(field.try_get_u64().ok()?);
        let original = match field.try_get_u16().ok()? {
            OUTCOME_UNKNOWN => FirstOutcome::Unknown,
            OUTCOME_RUNNING => FirstOutcome::Running,
            status => FirstOutcome::Completed(StatusCode::from_u16(status).ok()?),
        };
        let status = StatusCode::from_u16(field.try_get_u16().ok()?).ok();
        let flags = field.try_get_u8().ok()?;

        Some(Self {
            route: RouteName::from(str::from_utf8(field).ok()?),
            original_at,
            original,
            at,
            status,
            doubts: Doubts {
                is_keyless: flags & FLAG_KEYLESS != 0,
                outcome_reads_body: flags & FLAG_OUTCOME_READS_BODY != 0,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{FirstOutcome::*, *};
    use crate::idempotency::record::codec;

    fn completed(status: u16) -> FirstOutcome {
        Completed(StatusCode::from_u16(status).unwrap())
    }

    fn duplicate(original: FirstOutcome, status: u16) -> Duplicate {
        Duplicate {
            route: RouteName::from("pay"),
            original_at: WallMillis(1),
            original,
            at: WallMillis(2),
            status: StatusCode::from_u16(status).ok(),
            doubts: Doubts::default(),
        }
    }

    fn record_of(duplicate: &Duplicate) -> Record {
        let [_, write] = duplicate.writes(ClaimToken([7; 16]), &RequestDetails::default());
        write.record().unwrap().clone()
    }

    #[test]
    fn field_and_id_never_change() {
        let mut duplicate = duplicate(completed(500), 201);
        duplicate.doubts.outcome_reads_body = true;

        let field = b"D\x10\0\0\0\0\0\0\0\x01\x01\xf4\0\xc9\x02pay";
        assert_eq!(duplicate.encode(), field);
        assert_eq!(
            record_id(&RecordId([1; 32]), ClaimToken([2; 16]), 10).to_string(),
            "6e11e297b4a683382035317c2d465207753407e7c339921d69eab27a675f8bb3"
        );
    }

    #[test]
    fn duplicate_is_read_as_it_is_written() {
        let id = RecordId([1; 32]);

        for (original, status) in [(completed(201), 201), (Running, 999), (Unknown, 0)] {
            let mut written = duplicate(original, status);
            written.route = RouteName::from(&*"r".repeat(100));
            written.doubts.is_keyless = status == 0;

            let bytes = codec::encode(&id, &record_of(&written)).into();
            let summary = codec::decode_summary(&id, &bytes, Duration::ZERO).unwrap();
            assert_eq!(Duplicate::in_summary(&summary), Some(written));
        }
    }

    #[test]
    fn field_may_precede_later_ones_but_must_be_whole() {
        let written = duplicate(Running, 201);
        let read = |later_fields: &[u8]| {
            let mut record = record_of(&written);
            Arc::make_mut(record.details.as_mut().unwrap()).later_fields = later_fields.to_vec();
            Duplicate::in_record(&record)
        };

        let field = written.encode();
        assert_eq!(
            read(&[&field[..], b"X\x01x"].concat()),
            Some(written.clone())
        );
        for length in 0..field.len() {
            assert_eq!(read(&field[..length]), None);
        }
    }

    #[test]
    fn repeat_replaces_only_an_original_that_is_less_likely_to_have_executed() {
        for (original, earlier_status, expected) in [
            (completed(500), 201, completed(201)),
            (completed(422), 303, completed(303)),
            (completed(500), 0, Unknown),
            (completed(500), 503, completed(500)),
            (completed(200), 201, completed(200)),
            (completed(307), 201, completed(307)),
            (Unknown, 201, completed(201)),
            (Unknown, 0, Unknown),
            (Running, 201, Running),
        ] {
            let mut repeat = duplicate(original, 201);
            repeat.follow(&duplicate(original, earlier_status));

            let expected_at = WallMillis(if expected == original { 1 } else { 2 });
            assert_eq!(
                (repeat.original, repeat.original_at),
                (expected, expected_at)
            );
        }
    }
}
