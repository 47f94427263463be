//! Decides how the result of an upstream call changes the record.
//!
//! A request that was not sent releases its key, and a missing answer makes the outcome unknown. For
//! a response, the first of these rules that applies decides:
//!
//! 1. The route's `outcome` setting says that the status releases the key or is an unknown outcome.
//! 2. A condition in `outcome.release_if` or `outcome.unknown_if` holds.
//! 3. With `outcome = "webhook"`, a condition cannot be read, so the outcome is unknown.
//! 4. The response only redirects to correct a trailing slash or to HTTPS, so the key is released.
//! 5. The response is stored.

use http::{HeaderMap, StatusCode};

use crate::idempotency::{
    RequestHead,
    policy::{
        Mode, Policy, StatusClass, response_conditions::ResponseFields,
        router_redirect::is_router_redirect, transport::Transport,
    },
    protocol::claim::Disposition,
    record::{UnknownReason, response::StoredResponse},
};

/// The result of forwarding a request to the upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The upstream sent a final status and headers. The body may be incomplete.
    Responded {
        /// The response status.
        status: StatusCode,
        /// All response headers, including those that are not stored.
        headers: &'a HeaderMap,
        /// The complete body without content coding, for `outcome.release_if` and
        /// `outcome.unknown_if`. `None` if they do not read it, or if it is unreadable.
        content: Option<&'a [u8]>,
        /// The storable part of the response, with the same status.
        response: StoredResponse,
    },
    /// The request provably never reached the upstream.
    NotSent,
    /// No final response arrived, and the upstream may have executed the request.
    Lost(UnknownReason),
}

/// Decides how to record the outcome of executing `request`.
pub fn on_outcome(
    policy: &Policy,
    request: &RequestHead<'_>,
    transport: Transport,
    outcome: Outcome<'_>,
) -> Disposition {
    match outcome {
        Outcome::NotSent => Disposition::Release,
        Outcome::Lost(reason) => Disposition::Unknown {
            reason,
            response: None,
        },
        Outcome::Responded {
            status,
            headers,
            content,
            response,
        } => {
            let fields = ResponseFields { headers, content };
            match classify_response(policy, request, transport, status, fields) {
                StatusClass::Store => Disposition::Complete(response),
                StatusClass::Release => Disposition::Release,
                StatusClass::Unknown => {
                    // A response in a webhook's record blocks every different delivery. A gateway's
                    // error must not, because a forgery that crashes the handler can cause it.
                    let is_no_answer = policy.outcome.is_webhook() && !status.is_success();
                    Disposition::Unknown {
                        reason: UnknownReason::UpstreamStatus(status),
                        response: (!is_no_answer).then_some(response),
                    }
                }
            }
        }
    }
}

/// Applies the module's five rules. A body that is too large, streamed or incomplete does not
/// change the class of a status.
fn classify_response(
    policy: &Policy,
    request: &RequestHead<'_>,
    transport: Transport,
    status: StatusCode,
    response: ResponseFields<'_>,
) -> StatusClass {
    let class_by_status = policy.outcome.class(status, response.headers);
    match class_by_status {
        StatusClass::Release | StatusClass::Unknown => return class_by_status,
        StatusClass::Store => {}
    }

    if let Some(class) = policy.class_by_conditions(response) {
        return class;
    }

    if may_hide_webhook_failure(policy, response) {
        return StatusClass::Unknown;
    }

    if is_router_redirect(policy, request, transport, status, response.headers) {
        return StatusClass::Release;
    }

    StatusClass::Store
}

/// Returns whether a webhook handler reports failures in a field that cannot be read.
///
/// The response may then be a failure. If it were stored, no redelivery of the event would reach
/// the handler, and the event would be lost without a trace once the sender gives up. An unknown
/// outcome is shown to an operator instead.
fn may_hide_webhook_failure(policy: &Policy, response: ResponseFields<'_>) -> bool {
    // Shadow mode never reads the body, and ignores the conditions on it.
    if !policy.outcome.is_webhook() || policy.mode != Mode::Enforce {
        return false;
    }

    policy.rule_out_failure(response).is_err()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http::{HeaderValue, Method};

    use super::*;
    use crate::idempotency::{
        NotStored, StoredBody,
        policy::{InFlight, OnUnknown, Preset, StatusClasses, StatusPattern},
        samples,
    };

    type Line<'a> = (&'static str, &'a [u8]);

    const RETRY_AFTER: Line = ("retry-after", b"1");
    const OTHER_HEADER: Line = ("x-other", b"1");

    fn headers(lines: &[Line<'_>]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, HeaderValue::from_bytes(value).unwrap());
        }
        headers
    }

    fn status(code: u16) -> StatusCode {
        StatusCode::from_u16(code).unwrap()
    }

    fn response(code: Option<u16>, body: StoredBody) -> StoredResponse {
        StoredResponse {
            status: code.map(status),
            headers: Vec::new(),
            body,
        }
    }

    fn full_body(bytes: &'static [u8]) -> StoredBody {
        StoredBody::Full {
            bytes: Bytes::from_static(bytes),
            trailers: Vec::new(),
        }
    }

    fn disposition(policy: &Policy, outcome: Outcome<'_>) -> Disposition {
        let request = RequestHead {
            method: &Method::POST,
            authority: "api.test",
            target: "/orders",
            headers: &HeaderMap::new(),
        };
        on_outcome(policy, &request, Transport::Plain, outcome)
    }

    /// Returns a response whose content, as conditions see it, is `{"error": "throttled"}`.
    fn responded(code: u16, headers: &HeaderMap, body: StoredBody) -> Outcome<'_> {
        Outcome::Responded {
            status: status(code),
            headers,
            content: Some(br#"{"error": "throttled"}"#),
            response: response(Some(code), body),
        }
    }

    fn class_of(policy: &Policy, code: u16, line: Line<'_>) -> StatusClass {
        let headers = headers(&[line]);

        match disposition(policy, responded(code, &headers, full_body(b"x"))) {
            Disposition::Complete(_) => StatusClass::Store,
            Disposition::Release => StatusClass::Release,
            Disposition::Unknown { .. } => StatusClass::Unknown,
        }
    }

    fn policies() -> Vec<Policy> {
        let wait = InFlight::Wait {
            timeout: Duration::from_secs(10),
        };
        let probe = OnUnknown::Probe(samples::probe_plan(Some(Duration::from_secs(60))));

        let mut policies = Vec::new();
        for in_flight in [InFlight::Reject, wait] {
            for unknown in [OnUnknown::Hold, OnUnknown::Retry, probe.clone()] {
                policies.push(Policy {
                    in_flight,
                    unknown,
                    ..samples::policy()
                });
            }
        }
        policies
    }

    fn releasing_if(condition: &str) -> Policy {
        Policy {
            release_if: vec![condition.parse().unwrap()],
            ..samples::policy()
        }
    }

    fn webhook_releasing_if(condition: &str) -> Policy {
        Policy {
            outcome: Preset::Webhook.into(),
            ..releasing_if(condition)
        }
    }

    /// Returns whether a 200 leaves the outcome unknown. `content` is `None` if it is unavailable.
    fn is_unknown_after_ok(policy: &Policy, content: Option<&str>) -> bool {
        let outcome = Outcome::Responded {
            status: StatusCode::OK,
            headers: &HeaderMap::new(),
            content: content.map(str::as_bytes),
            response: response(Some(200), full_body(b"x")),
        };
        matches!(disposition(policy, outcome), Disposition::Unknown { .. })
    }

    #[test]
    fn unsent_request_releases_key() {
        let unsent = disposition(&samples::policy(), Outcome::NotSent);
        assert_eq!(unsent, Disposition::Release);
    }

    #[test]
    fn lost_response_is_always_unknown() {
        for reason in [
            UnknownReason::ResponseLost,
            UnknownReason::UpstreamTimeout,
            UnknownReason::Shutdown,
            UnknownReason::InternalError,
        ] {
            let unknown = Disposition::Unknown {
                reason,
                response: None,
            };

            for policy in policies() {
                assert_eq!(disposition(&policy, Outcome::Lost(reason)), unknown);
            }
        }
    }

    #[test]
    fn default_status_classes() {
        let policy = samples::policy();

        for code in 100..=999 {
            let expected = match code {
                307 | 308 => StatusClass::Release,
                401 | 403..=405 | 407 | 409 | 411..=415 | 417 | 419 => StatusClass::Release,
                421 | 423 | 425 | 426 | 428 | 429 | 431 => StatusClass::Release,
                521 | 523 | 525 | 526 => StatusClass::Release,
                408 | 502 | 503 | 504 | 520 | 522 | 524 | 530 | 600.. => StatusClass::Unknown,
                // These are not final responses. Only an unsolicited 101 gets this far.
                100..=199 => StatusClass::Unknown,
                _ => StatusClass::Store,
            };
            assert_eq!(class_of(&policy, code, OTHER_HEADER), expected, "{code}");
            let class = class_of(&policy, code, RETRY_AFTER);
            assert_eq!(class, expected, "{code} with Retry-After");
        }
    }

    #[test]
    fn release_rules_and_slash_redirects_release_only_a_stored_status() {
        use StatusClass::{Release, Store, Unknown};

        for (condition, code, (name, value), expected) in [
            ("json:/error=throttled", 200, ("x-error", "none"), Release),
            ("json:/error=throttled", 502, ("x-error", "none"), Unknown),
            ("json:/error=other", 200, ("x-error", "none"), Store),
            ("header:x-error=busy", 500, ("x-error", "busy"), Release),
            ("header:x-error=busy", 504, ("x-error", "busy"), Unknown),
        ] {
            let class = class_of(&releasing_if(condition), code, (name, value.as_bytes()));
            assert_eq!(class, expected, "{condition} {code} {name}: {value}");
        }

        // A condition that does not match leaves the decision to the rule for redirects.
        let policy = releasing_if("header:x-error=busy");
        for (code, location, expected) in [
            (301, "/orders/", Release),
            (301, "/orders/1", Store),
            (301, "https://api.test/orders", Release),
            (302, "https://api.test/orders", Store),
            (302, "/orders/", Store),
        ] {
            let class = class_of(&policy, code, ("location", location.as_bytes()));
            assert_eq!(class, expected, "{code} {location}");
        }
    }

    #[test]
    fn webhook_whose_needed_body_is_unavailable_has_an_unknown_outcome() {
        let needs_body = webhook_releasing_if("body=fail");
        assert!(is_unknown_after_ok(&needs_body, None));
        assert!(!is_unknown_after_ok(&needs_body, Some("")));

        let needs_json = webhook_releasing_if("json:/status=failed");
        assert!(is_unknown_after_ok(&needs_json, Some("OK")));

        let needs_only_headers = webhook_releasing_if("header:a=b");
        assert!(!is_unknown_after_ok(&needs_only_headers, None));

        let not_a_webhook = Policy {
            outcome: Preset::Stripe.into(),
            ..needs_body.clone()
        };
        assert!(!is_unknown_after_ok(&not_a_webhook, None));

        let shadow = Policy {
            mode: Mode::Shadow,
            ..needs_body
        };
        assert!(!is_unknown_after_ok(&shadow, None));
    }

    #[test]
    fn unknown_webhook_keeps_the_response_of_the_handler_but_not_of_a_gateway() {
        let policy = Policy {
            outcome: Preset::Webhook.into(),
            unknown_if: vec!["json:/error=throttled".parse().unwrap()],
            ..samples::policy()
        };
        let no_headers = HeaderMap::new();

        for (code, is_kept) in [(200, true), (502, false)] {
            let unknown = Disposition::Unknown {
                reason: UnknownReason::UpstreamStatus(status(code)),
                response: is_kept.then(|| response(Some(code), full_body(b"x"))),
            };

            let outcome = responded(code, &no_headers, full_body(b"x"));
            assert_eq!(disposition(&policy, outcome), unknown);
        }
    }

    #[test]
    fn status_class_does_not_depend_on_body() {
        let policy = samples::policy();
        let no_headers = HeaderMap::new();

        for body in [
            full_body(b"all of it"),
            StoredBody::NotStored(NotStored::TooLarge),
            StoredBody::NotStored(NotStored::Streamed),
            StoredBody::NotStored(NotStored::Broken),
        ] {
            let complete = Disposition::Complete(response(Some(200), body.clone()));
            let unknown = Disposition::Unknown {
                reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
                response: Some(response(Some(502), body.clone())),
            };

            for (code, expected) in [(200, complete), (409, Disposition::Release), (502, unknown)] {
                let outcome = responded(code, &no_headers, body.clone());
                assert_eq!(disposition(&policy, outcome), expected);
            }
        }
    }

    #[test]
    fn presets_and_route_lists_override_defaults() {
        use StatusClass::{Release, Store, Unknown};

        let check = |name: &str, outcome: StatusClasses, rows: &[(u16, StatusClass)]| {
            let policy = Policy {
                outcome,
                ..samples::policy()
            };
            for &(code, expected) in rows {
                for line in [OTHER_HEADER, RETRY_AFTER] {
                    let class = class_of(&policy, code, line);
                    assert_eq!(class, expected, "{code} under {name}");
                }
            }
        };

        let expected = [
            (200, Store),
            (401, Release),
            (409, Release),
            (429, Release),
            (408, Store),
            (500, Store),
            (503, Store),
        ];
        check("stripe", Preset::Stripe.into(), &expected);

        let expected = [
            (201, Store),
            (302, Store),
            (404, Release),
            (500, Unknown),
            (503, Unknown),
            (600, Unknown),
        ];
        check("success-only", Preset::SuccessOnly.into(), &expected);

        let listed = [
            (StatusPattern::FirstDigit(4), Store),
            (StatusPattern::Range(411, 415), Unknown),
            (StatusPattern::Exact(413), Release),
            (StatusPattern::Exact(503), Store),
        ];
        let expected = [
            (400, Store),
            (409, Store),
            (411, Unknown),
            (413, Release),
            (415, Unknown),
            (503, Store),
            (502, Unknown),
        ];
        check("listed", StatusClasses::new(&listed).unwrap(), &expected);
    }
}
