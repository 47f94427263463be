//! Tells whether an execution succeeded, for the report and the verification of probes.

use super::{
    Disposition, Policy,
    policy::{Mode, StatusClass, response_conditions::ResponseFields},
    record::response::is_success,
};

/// What the end of an execution shows about its operation. A [`Disposition`] does not say that: a
/// stored response can be an error, and an unknown outcome can be an error inside a 200.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A 2xx that matches none of the route's conditions.
    Succeeded,
    /// A success or an error: a redirect, which may lead to a login page, or a 2xx whose body the
    /// conditions could not read.
    Doubtful,
    /// A 2xx or 3xx on a shadow route with conditions on the body, which shadow mode never reads.
    Untested,
    /// There was no response, or its status is in `outcome.unknown`.
    Unknown,
    /// The request was not sent, or the upstream reported an error.
    Failed,
}

impl Effect {
    /// Classifies an execution by its `disposition`, and the `response` that led to it, if any.
    pub fn of(
        policy: &Policy,
        disposition: &Disposition,
        response: Option<ResponseFields<'_>>,
    ) -> Self {
        let (stored, is_complete) = match disposition {
            Disposition::Release => return Self::Failed,
            Disposition::Complete(stored) => (Some(stored), true),
            Disposition::Unknown { response, .. } => (response.as_ref(), false),
        };
        let Some((status, response)) = stored.and_then(|stored| stored.status).zip(response) else {
            return Self::Unknown;
        };

        if !is_complete {
            return match policy.outcome.class(status, response.headers) {
                StatusClass::Release | StatusClass::Unknown => Self::Unknown,
                StatusClass::Store if policy.class_by_conditions(response).is_some() => {
                    Self::Failed
                }
                // This is a webhook handler's response with an unreadable body.
                StatusClass::Store => Self::Doubtful,
            };
        }

        let needs_body = policy.outcome_reads_body();
        if !is_success(status) {
            Self::Failed
        } else if needs_body && policy.mode == Mode::Shadow {
            Self::Untested
        } else if status.is_redirection() || (needs_body && response.content.is_none()) {
            Self::Doubtful
        } else {
            Self::Succeeded
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, StatusCode};

    use super::{Effect::*, *};
    use crate::idempotency::{UnknownReason, samples, shadow::status_only};

    #[test]
    fn executions_are_classified() {
        let plain = samples::policy();
        let mut tested = plain.clone();
        tested.unknown_if = vec!["json:/error".parse().unwrap()];
        let mut shadow = tested.clone();
        shadow.mode = Mode::Shadow;

        let stored = |status| status_only(StatusCode::from_u16(status).unwrap());
        let complete = |status| Disposition::Complete(stored(status));
        let unknown = |status: Option<u16>| Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: status.map(stored),
        };

        for (policy, disposition, content, expected) in [
            (&plain, complete(201), None, Succeeded),
            (&plain, complete(303), None, Doubtful),
            (&plain, complete(400), None, Failed),
            (&plain, Disposition::Release, None, Failed),
            (&plain, unknown(None), None, Unknown),
            (&plain, unknown(Some(502)), None, Unknown),
            (&tested, complete(200), Some("{}"), Succeeded),
            (&tested, complete(200), None, Doubtful),
            (&tested, unknown(Some(200)), None, Doubtful),
            (&tested, unknown(Some(200)), Some(r#"{"error":1}"#), Failed),
            (&shadow, complete(200), None, Untested),
        ] {
            let response = ResponseFields {
                headers: &HeaderMap::new(),
                content: content.map(str::as_bytes),
            };
            let effect = Effect::of(policy, &disposition, Some(response));
            assert_eq!(effect, expected, "{disposition:?} {content:?}");
        }
    }
}
