//! Judges a request that finishes after its record was resolved or claimed again.
//!
//! The final write of such a request is refused. Comparing that write with the current record shows
//! whether an operation ran twice, or whether clients were given a wrong result.

use super::swap::Write;
use crate::idempotency::record::{
    Record, Resolver, State,
    response::{StoredBody, StoredResponse},
};

/// How a request's result compares with its record, when the record was resolved or claimed again
/// before the request finished.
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

/// Compares a claim holder's final `write` with the `current` record that it conflicted with.
///
/// The write shows what became of the holder's request: `Complete` means executed or cancelled,
/// `MarkUnknown` means perhaps executed, and `Delete` and `Restore` mean not executed.
pub fn classify_late_outcome(write: &Write, current: &Record) -> LateOutcome {
    // This is `Some` if an operator or probe completed the record as executed, and `None` if the
    // record belongs to a request.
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
        // An abandoned takeover says nothing about the earlier attempt, which was the one resolved.
        Write::Restore(_) => LateOutcome::Consistent,
        // These writes report no outcome.
        Write::Claim(_) | Write::Renew(_) => LateOutcome::Consistent,
    }
}

/// Compares the completed record that a claim holder could not write with the `current` one.
fn classify_late_completion(late: &Record, current: &Record) -> LateOutcome {
    // A cancellation executes nothing, and its client was not told that it succeeded.
    if late.state.is_cancelled() {
        return LateOutcome::Consistent;
    }
    if current.state.is_cancelled() {
        return LateOutcome::WronglyCancelled;
    }

    // Unless an operator or probe wrote the record, another request has claimed the key.
    let Some(resolver) = current.token.resolver() else {
        return LateOutcome::MayHaveRunTwice;
    };

    // A resolution without a status has no response that could differ.
    if let State::Completed(actual) = &late.state
        && let State::Completed(resolved) = &current.state
        && resolved.status.is_some()
        && !same_status_and_body(actual, resolved)
    {
        return LateOutcome::ResponseDiffers(resolver);
    }

    LateOutcome::Consistent
}

/// Compares two responses. Headers are ignored, because an operator supplies at most one, and a
/// probe's headers belong to a different resource.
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
        samples::{claim, policy},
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

    /// Returns a record that an operator has resolved as executed, without supplying a response.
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
    fn late_outcome_is_compared_with_resolution() {
        use LateOutcome::{Consistent, MayHaveRunTwice, ResponseDiffers, WronglyMarkedExecuted};
        use Resolver::{Operator, Probe};

        // These are the records that the late write finds.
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

        // These are the late writes.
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
            // An aborted takeover does not contradict a resolution, which concerns the earlier
            // execution.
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
