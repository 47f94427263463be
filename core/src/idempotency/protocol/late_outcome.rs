//! Judges a *late* request: one that finishes after it has lost its claim.
//!
//! For example, the request's lease expires while the upstream is still working on it. Before the
//! response arrives, a retry claims the key, or a [`Resolver`] completes the record.
//!
//! The store then refuses the late request's final write. Comparing that write with the current
//! record shows whether the operation may have run twice, or whether clients get a wrong result.
//! The proxy only logs the answer.

use super::swap::Write;
use crate::idempotency::{
    identity::other_headers::Difference,
    record::{
        Record, Resolver, State,
        response::{StoredBody, StoredResponse},
    },
};

/// How the outcome of a late request compares with the current record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub enum LateOutcome {
    /// The outcome does not contradict the record.
    Consistent,
    /// The request was not executed, but the record was resolved as executed. Retries receive the
    /// wrong result.
    WronglyMarkedExecuted(Resolver),
    /// The request was executed, but its response differs from the one that an operator or probe
    /// stored for replay.
    ResponseDiffers(Resolver),
    /// Another request claimed the key, and this one was or may have been executed too.
    MayHaveRunTwice,
    /// The request was executed, but a client has been told that the operation is cancelled.
    WronglyCancelled,
}

/// Compares a late request's refused `write` with the `current` record.
///
/// The write shows what became of the late request: `Complete` means executed or cancelled,
/// `MarkUnknown` means perhaps executed, and `Delete` and `Restore` mean not executed.
pub fn classify_late_outcome(write: &Write, current: &Record) -> LateOutcome {
    let resolver = current.token.resolver();

    match write {
        Write::Complete(late) => classify_late_completion(late, current),
        Write::MarkUnknown(late) => match resolver {
            // This request has no definite result, so it cannot contradict the operator or probe.
            Some(_) => LateOutcome::Consistent,
            // The record is still this request's own, so no other request has claimed the key.
            None if late.token == current.token => LateOutcome::Consistent,
            None => LateOutcome::MayHaveRunTwice,
        },
        Write::Delete => match resolver {
            Some(resolver) => LateOutcome::WronglyMarkedExecuted(resolver),
            // This request was not executed, so it cannot duplicate a later claim's execution.
            None => LateOutcome::Consistent,
        },
        // This request took over an earlier attempt's unknown outcome, and was not executed. The
        // earlier attempt may have been, so a record that says "executed" can still be right.
        Write::Restore(_) => LateOutcome::Consistent,
        // These writes report no outcome.
        Write::Claim(_) | Write::Renew(_) => LateOutcome::Consistent,
    }
}

fn classify_late_completion(late: &Record, current: &Record) -> LateOutcome {
    // A late cancellation has no effect. It executes nothing, and its client is told "cancelled"
    // only if the store accepts the write.
    if late.state.is_cancelled() {
        return LateOutcome::Consistent;
    }
    if current.state.is_cancelled() {
        return LateOutcome::WronglyCancelled;
    }

    // The record belongs to another operation without a key, which has ended this one's window.
    if let (Some(own), Some(other)) = (late.other_headers(), current.other_headers())
        && other.difference_from(own) == Some(Difference::Operation)
    {
        return LateOutcome::Consistent;
    }

    // The late request was executed. If no resolver wrote the record, another request has claimed
    // the key.
    let Some(resolver) = current.token.resolver() else {
        return LateOutcome::MayHaveRunTwice;
    };

    // The status is `None` if the resolver supplied no response, and then nothing can differ.
    if let State::Completed(actual) = &late.state
        && let State::Completed(resolved) = &current.state
        && resolved.status.is_some()
        && !same_status_and_body(actual, resolved)
    {
        return LateOutcome::ResponseDiffers(resolver);
    }

    LateOutcome::Consistent
}

/// Compares the upstream's response with the resolver's. Their headers are expected to differ: an
/// operator supplies at most one, and a probe's are those of its own GET response.
fn same_status_and_body(actual: &StoredResponse, resolved: &StoredResponse) -> bool {
    let body = |response: &StoredResponse| match &response.body {
        StoredBody::Full { bytes, .. } => Some(bytes.clone()),
        StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
    };

    actual.status == resolved.status && body(actual) == body(resolved)
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;
    use crate::idempotency::{
        Claim, ClaimToken, Disposition, NotStored, UnknownReason,
        samples::{claim, other_headers, policy},
    };

    fn sample_claim() -> Claim {
        claim(1, &policy())
    }

    fn response(status: u16, body: &'static str) -> StoredResponse {
        StoredResponse {
            status: StatusCode::from_u16(status).ok(),
            headers: Vec::new(),
            body: StoredBody::Full {
                bytes: body.into(),
                trailers: Vec::new(),
            },
        }
    }

    fn resolved_without_response() -> Record {
        let token = ClaimToken::for_resolver(Resolver::Operator, [7; 12]);
        let no_response = StoredResponse {
            status: None,
            headers: Vec::new(),
            body: StoredBody::NotStored(NotStored::Resolved),
        };
        sample_claim()
            .record(State::Claimed)
            .resolved(token, no_response)
    }

    #[test]
    fn completion_that_is_repeated_after_its_window_has_ended_is_no_duplicate() {
        let with_headers = |owner, operation| {
            let mut claim = claim(owner, &policy());
            claim.request.other_headers = Some(other_headers(operation));
            claim
        };
        let late = with_headers(1, 1).finish(Disposition::Complete(response(201, "paid")));

        for (operation, expected) in [
            (1, LateOutcome::MayHaveRunTwice),
            (2, LateOutcome::Consistent),
        ] {
            let current = with_headers(2, operation).record(State::Claimed);
            assert_eq!(classify_late_outcome(&late, &current), expected);
        }
    }

    #[test]
    fn late_outcome_is_compared_with_resolution() {
        use LateOutcome::{Consistent, MayHaveRunTwice, ResponseDiffers, WronglyMarkedExecuted};
        use Resolver::{Operator, Probe};

        let resolved = |resolver, status, body| {
            let token = ClaimToken::for_resolver(resolver, [7; 12]);
            sample_claim()
                .record(State::Claimed)
                .resolved(token, response(status, body))
        };
        let no_response = resolved_without_response();
        let same_response = resolved(Operator, 201, "paid");
        let other_body = resolved(Operator, 201, "other");
        let other_status = resolved(Operator, 402, "paid");
        let probed = resolved(Probe, 200, "is paid");

        let later_claim = claim(9, &policy());
        let reclaimed = later_claim.record(State::Claimed);
        let re_executed = later_claim.record(State::Completed(response(201, "paid")));

        let completed = sample_claim().finish(Disposition::Complete(response(201, "paid")));
        let marked_unknown = sample_claim().finish(Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        });
        let released = sample_claim().finish(Disposition::Release);
        let takeover = Claim {
            previous: Some(Box::new(reclaimed.clone())),
            ..sample_claim()
        };
        let restored = takeover.finish(Disposition::Release);

        for (write, current, expected) in [
            (&completed, &no_response, Consistent),
            (&completed, &same_response, Consistent),
            (&completed, &other_body, ResponseDiffers(Operator)),
            (&completed, &other_status, ResponseDiffers(Operator)),
            (&completed, &probed, ResponseDiffers(Probe)),
            (&completed, &reclaimed, MayHaveRunTwice),
            (&completed, &re_executed, MayHaveRunTwice),
            (&marked_unknown, &no_response, Consistent),
            (&marked_unknown, &same_response, Consistent),
            (&marked_unknown, &probed, Consistent),
            (&marked_unknown, &reclaimed, MayHaveRunTwice),
            (&released, &no_response, WronglyMarkedExecuted(Operator)),
            (&released, &same_response, WronglyMarkedExecuted(Operator)),
            (&released, &probed, WronglyMarkedExecuted(Probe)),
            (&released, &reclaimed, Consistent),
            (&released, &re_executed, Consistent),
            // The takeover was not executed, but the attempt before it may have been.
            (&restored, &probed, Consistent),
            (&restored, &reclaimed, Consistent),
        ] {
            let outcome = classify_late_outcome(write, current);
            assert_eq!(outcome, expected, "{write:?} found {current:?}");
        }
    }

    #[test]
    fn only_a_late_execution_contradicts_a_cancellation() {
        let other = claim(2, &policy());
        let cancelled = other.record(State::Completed(StoredResponse::cancellation()));
        let running = other.record(State::Claimed);
        let execution = sample_claim().finish(Disposition::Complete(response(201, "paid")));
        let cancellation =
            sample_claim().finish(Disposition::Complete(StoredResponse::cancellation()));

        for (write, current, expected) in [
            (&execution, &cancelled, LateOutcome::WronglyCancelled),
            (&Write::Delete, &cancelled, LateOutcome::Consistent),
            (&cancellation, &cancelled, LateOutcome::Consistent),
            (&cancellation, &running, LateOutcome::Consistent),
        ] {
            assert_eq!(classify_late_outcome(write, current), expected);
        }
    }
}
