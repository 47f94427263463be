//! The control: a probe, repeated for an operation that does not exist.
//!
//! Suppose that the probe `GET /payments/{key}` gets 200, which means "executed". A catch-all page,
//! or an API that answers 200 with `null`, would say that about any key. The control therefore
//! repeats the probe with a [decoy](super::decoy) as the key: a random value in the same format. If
//! that gets 200 too, the probe's verdict proves nothing. The control *passes* if the API looks the
//! decoy up, and the response does not mean "executed".

use http::StatusCode;

use super::verdict::{InconclusiveReason, ProbeResponse, Verdict};
use crate::idempotency::{
    WallMillis,
    policy::{
        KeyRules,
        probe_plan::{Placeholder, ProbePlan, Values},
    },
};

/// What a probe says about an operation that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Control {
    /// The probe says "not executed", which is correct. The control passes.
    NotExecuted,
    /// The probe gives neither verdict. The control passes, but does not show that the probe can
    /// recognize an operation that was not executed.
    Inconclusive,
    /// The probe says "executed", so the same verdict about a real operation proves nothing.
    Executed,
}

impl Control {
    /// Corrects the result of a control whose response may report a failure of the API, such as a
    /// 200 with an error in its body. Returns `None` if the control neither passes nor fails.
    #[must_use]
    pub fn despite_failure(self) -> Option<Self> {
        match self {
            // The failure may be the only reason for "executed", so the probe may be sound. But it
            // may also say "executed" when the API works, so the control cannot pass.
            Self::Executed => None,
            // The probe did not say "executed", but the failure may be why it found nothing.
            Self::NotExecuted | Self::Inconclusive => Some(Self::Inconclusive),
        }
    }
}

impl Placeholder {
    /// Returns whether this placeholder of a probe, such as `{key}`, identifies the operation, so
    /// that a control fills it with a decoy. A request field does so if the key is read from it.
    pub fn identifies_operation(&self, key: &KeyRules) -> bool {
        match self {
            Self::Stamp | Self::RecordId | Self::Key => true,
            Self::Field(field) => key.fields().any(|key_field| key_field == field),
            Self::Since | Self::Parameter(_) | Self::Result(_) => false,
        }
    }
}

impl ProbePlan {
    /// Interprets the `response` to a control. `values` fills the probe's placeholders, with decoys
    /// where they identify the operation. `started_at` is the time of the attempt that the probe
    /// looks for.
    ///
    /// # Errors
    /// Returns a message if the response does not test the probe. For example, a 400 for a value in
    /// the wrong format shows that nothing was looked up.
    pub fn control(
        &self,
        started_at: WallMillis,
        values: Values<'_>,
        response: &ProbeResponse<'_>,
    ) -> Result<Control, String> {
        if !self.is_query_status(response.status) {
            let status = response.status.as_u16();
            return Err(format!(
                "control: status {status} is not 2xx, 404 or in probe.not_executed"
            ));
        }

        match self.verdict(started_at, values, response) {
            Ok(Verdict::Executed(_)) => Ok(Control::Executed),
            Ok(Verdict::NotExecuted) => Ok(Control::NotExecuted),
            // A probe that depends on time gives no verdict without a usable `Date` header. Here
            // the status alone would have said "executed", so the control must not pass, as it
            // would with `Inconclusive`.
            Err(InconclusiveReason::ExecutedWithoutDate(error)) => Err(error.to_string()),
            Err(_) => Ok(Control::Inconclusive),
        }
    }

    fn is_query_status(&self, status: StatusCode) -> bool {
        status.is_success()
            || status == StatusCode::NOT_FOUND
            || self.is_not_executed_status(status)
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;
    use crate::idempotency::{
        policy::{StatusPattern, probe_plan::ProbePath},
        samples,
    };

    #[test]
    fn only_the_key_and_what_derives_from_it_identify_an_operation() {
        let key = KeyRules::default();
        let field = |text: &str| Placeholder::Field(text.parse().unwrap());

        for placeholder in [
            Placeholder::Key,
            Placeholder::Stamp,
            Placeholder::RecordId,
            field("header:idempotency-key"),
        ] {
            assert!(placeholder.identifies_operation(&key), "{placeholder:?}");
        }

        for placeholder in [
            Placeholder::Since,
            Placeholder::Parameter("shop".to_owned()),
            field("header:x-shop"),
        ] {
            assert!(!placeholder.identifies_operation(&key), "{placeholder:?}");
        }
    }

    #[test]
    fn control_that_reports_a_failure_gives_no_verdict() {
        for (control, expected) in [
            (Control::Executed, None),
            (Control::NotExecuted, Some(Control::Inconclusive)),
            (Control::Inconclusive, Some(Control::Inconclusive)),
        ] {
            assert_eq!(control.despite_failure(), expected, "{control:?}");
        }
    }

    /// Returns the control for a response without headers or body, or `None` for an error. For this
    /// probe, status 200 means "executed", 410 means "not executed", and any other means neither.
    fn control(path: &str, status: u16) -> Option<Control> {
        let plan = ProbePlan {
            path: ProbePath::parse(path).unwrap().into(),
            not_executed: vec![StatusPattern::Exact(410)],
            ..samples::probe_plan(None)
        };
        let response = ProbeResponse {
            status: StatusCode::from_u16(status).unwrap(),
            headers: &HeaderMap::new(),
            body: None,
            received_at: WallMillis(0),
        };

        plan.control(WallMillis(0), &|_| None, &response).ok()
    }

    #[test]
    fn control_needs_the_status_of_a_query() {
        for (status, expected) in [
            (200, Some(Control::Executed)),
            (204, Some(Control::Inconclusive)),
            (404, Some(Control::Inconclusive)),
            (410, Some(Control::NotExecuted)),
            (302, None),
            (400, None),
            (500, None),
        ] {
            assert_eq!(control("/{key}", status), expected, "{status}");
        }
    }

    #[test]
    fn control_without_a_date_fails_only_if_its_status_says_executed() {
        // `{since}` makes the probe depend on time, so its verdict needs a `Date` header.
        let path = "/{key}/{since}";

        assert_eq!(control(path, 200), None);
        assert_eq!(control(path, 410), Some(Control::Inconclusive));
    }
}
