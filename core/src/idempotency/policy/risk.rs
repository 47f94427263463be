//! The settings of a route that give up a part of the guarantee. `oncegate check` warns about them,
//! and the report lists them as notes.

use http::{Method, StatusCode};

use super::{
    BodyFormat, Mode, OnStoreDown, OnUnknown, Policy,
    upstream_status::{StatusClasses, statuses_after_commit},
};

/// A setting that allows a second execution, a false success, or a replay to another caller.
/// `Display` explains the consequence to the operator.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Risk {
    /// `scope = []`. No `key.pattern` can prove that keys are hard to guess.
    #[display(
        "with `scope = []`, anyone who sends the same key and request gets the stored response"
    )]
    SharedScope,
    /// `outcome.release` covers this status, which does not show that nothing was executed.
    #[display(
        "`outcome.release` covers {}: if the API has committed before that response, the retry \
         executes again",
        _0.as_u16()
    )]
    ReleasedStatus(StatusCode),
    /// `fingerprint.body = "none"`.
    #[display(
        "with `fingerprint.body = \"none\"`, a reused key gets the first request's response, and \
         the new request never executes"
    )]
    IgnoredBody,
    /// `unknown = "retry"` on a route with this method, which is not idempotent (RFC 9110 §9.2.2).
    #[display("`unknown = \"retry\"` can execute a {_0} twice when its outcome is unknown")]
    RetriedUnknown(Method),
    /// `probe.verify = false`.
    #[display(
        "with `probe.verify = false`, a wrong probe causes duplicates or false successes unnoticed"
    )]
    UnverifiedProbe,
    /// `store_down = "bypass"`.
    #[display("with `store_down = \"bypass\"`, every retry executes again while the store is down")]
    StoreBypass,
}

impl Risk {
    /// Returns the risks of `policy`. Those of a shadow route apply once it enforces.
    pub fn of(policy: &Policy) -> Vec<Self> {
        let mut risks = Vec::new();
        if policy.mode == Mode::Off {
            return risks;
        }

        // The next three settings are normal on a route with `outcome = "webhook"`. A webhook has
        // one sender, which signs each event and redelivers it after any error.
        if !policy.outcome.is_webhook() {
            if policy.scope.sources.is_empty() {
                risks.push(Self::SharedScope);
            }
            if let Some(status) = first_unsafe_release(policy) {
                risks.push(Self::ReleasedStatus(status));
            }
            if policy.fingerprint.body == BodyFormat::None {
                risks.push(Self::IgnoredBody);
            }
        }

        match &policy.unknown {
            OnUnknown::Hold => {}
            OnUnknown::Retry => {
                let unsafe_to_repeat = policy.methods.iter().find(|method| !method.is_idempotent());
                if let Some(method) = unsafe_to_repeat {
                    risks.push(Self::RetriedUnknown(method.clone()));
                }
            }
            OnUnknown::Probe(plan) => {
                if !plan.verify {
                    risks.push(Self::UnverifiedProbe);
                }
            }
        }

        if policy.store_down == OnStoreDown::Bypass {
            risks.push(Self::StoreBypass);
        }
        risks
    }

    /// Returns what to change to restore the guarantee.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::SharedScope => {
                "list the caller's credential in `scope`, or keep keys random and secret"
            }
            Self::ReleasedStatus(_) => {
                "release only statuses that precede every change; list the others in \
                 `outcome.unknown` and add a probe"
            }
            Self::IgnoredBody => {
                "compare the body, and list the fields that change between attempts in \
                 `fingerprint.ignore`"
            }
            Self::RetriedUnknown(_) => {
                "use `hold` or `probe` unless the upstream tolerates duplicate requests"
            }
            Self::UnverifiedProbe => {
                "remove `verify = false`, and correct the probe until its checks pass"
            }
            Self::StoreBypass => "use `reject` unless a duplicate is better than a 503",
        }
    }
}

/// Returns the lowest status that releases the key although the upstream may have committed the
/// operation before sending it.
pub(crate) fn first_unsafe_release(policy: &Policy) -> Option<StatusCode> {
    // The default table has no such status, and searching it for each of many routes is slow.
    if policy.outcome == StatusClasses::default() {
        return None;
    }

    statuses_after_commit().find(|&status| policy.outcome.always_releases(status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotency::{
        ProbePlan,
        policy::{KeyPattern, Preset, ScopeSource, StatusClass, StatusClasses},
        samples,
    };

    fn risks(change: impl FnOnce(&mut Policy)) -> Vec<Risk> {
        let mut policy = samples::policy();
        policy.scope.sources = vec![ScopeSource::ClientCert];
        change(&mut policy);
        Risk::of(&policy)
    }

    fn releasing(pattern: &str) -> StatusClasses {
        StatusClasses::new(&[(pattern.parse().unwrap(), StatusClass::Release)]).unwrap()
    }

    #[test]
    fn safe_policy_has_no_risk() {
        assert_eq!(risks(|_| {}), []);
    }

    #[test]
    fn empty_scope_is_a_risk_even_with_a_key_pattern() {
        let without_pattern = risks(|policy| policy.scope.sources.clear());
        assert_eq!(without_pattern, [Risk::SharedScope]);

        let with_pattern = risks(|policy| {
            policy.scope.sources.clear();
            policy.key.pattern = Some(KeyPattern::new("[0-9a-f]{32}").unwrap());
        });
        assert_eq!(with_pattern, [Risk::SharedScope]);
    }

    #[test]
    fn releasing_a_status_that_can_follow_a_commit_is_a_risk() {
        for (pattern, code) in [
            ("4xx", 408),
            ("5xx", 500),
            ("500", 500),
            ("501-503", 502),
            ("503", 503),
            ("504", 504),
            ("2xx", 200),
            ("299", 299),
            ("3xx", 302),
            ("303", 303),
            ("505-599", 520),
            ("522", 522),
            ("524", 524),
            ("530", 530),
            ("6xx", 600),
            ("999", 999),
        ] {
            let expected = Risk::ReleasedStatus(StatusCode::from_u16(code).unwrap());
            let actual = risks(|policy| policy.outcome = releasing(pattern));
            assert_eq!(actual, [expected], "{pattern}");
        }

        for pattern in ["300-301", "304-407", "409-499", "501", "505-519", "521"] {
            let actual = risks(|policy| policy.outcome = releasing(pattern));
            assert_eq!(actual, [], "{pattern}");
        }
    }

    #[test]
    fn webhook_needs_neither_a_scope_nor_a_body_fingerprint() {
        let shared_and_unchecked = |policy: &mut Policy| {
            policy.scope.sources.clear();
            policy.fingerprint.body = BodyFormat::None;
        };
        assert_eq!(
            risks(shared_and_unchecked),
            [Risk::SharedScope, Risk::IgnoredBody]
        );

        let as_webhook = risks(|policy| {
            shared_and_unchecked(policy);
            policy.outcome = Preset::Webhook.into();
        });
        assert_eq!(as_webhook, []);
    }

    #[test]
    fn retrying_is_a_risk_only_for_a_method_that_is_not_idempotent() {
        let retrying = |methods: &[Method]| {
            risks(|policy| {
                policy.unknown = OnUnknown::Retry;
                policy.methods = methods.to_vec();
            })
        };

        assert_eq!(retrying(&[Method::PUT, Method::DELETE]), []);
        assert_eq!(
            retrying(&[Method::PUT, Method::PATCH]),
            [Risk::RetriedUnknown(Method::PATCH)]
        );
    }

    #[test]
    fn probe_is_a_risk_only_without_verification() {
        let probing = |verify| {
            risks(|policy| {
                let plan = ProbePlan {
                    verify,
                    ..samples::probe_plan(None)
                };
                policy.unknown = OnUnknown::Probe(plan);
            })
        };

        assert_eq!(probing(true), []);
        assert_eq!(probing(false), [Risk::UnverifiedProbe]);
    }

    #[test]
    fn route_that_is_off_has_no_risk() {
        let bypassing = |mode| {
            risks(|policy| {
                policy.mode = mode;
                policy.store_down = OnStoreDown::Bypass;
            })
        };

        assert_eq!(bypassing(Mode::Enforce), [Risk::StoreBypass]);
        assert_eq!(bypassing(Mode::Shadow), [Risk::StoreBypass]);
        assert_eq!(bypassing(Mode::Off), []);
    }

    #[test]
    fn each_risk_has_a_remedy_of_its_own() {
        for (risk, remedy) in [
            (Risk::SharedScope, "`scope`"),
            (Risk::ReleasedStatus(StatusCode::OK), "`outcome.unknown`"),
            (Risk::IgnoredBody, "`fingerprint.ignore`"),
            (Risk::RetriedUnknown(Method::POST), "`hold`"),
            (Risk::UnverifiedProbe, "`verify = false`"),
            (Risk::StoreBypass, "`reject`"),
        ] {
            assert!(risk.remedy().contains(remedy), "{risk:?}");
        }
    }
}
