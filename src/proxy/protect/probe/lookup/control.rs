//! Sends the control of a probe: `probe.path` again, for an operation that does not exist.
//!
//! Each value that identifies the operation, such as `{key}`, is replaced by a *decoy*, a random
//! value in the same format. [`run`] has these results:
//!
//! | Result | Meaning | The real probe's "executed" |
//! |---|---|---|
//! | `Control::NotExecuted` | The probe is right about the decoy. | Is accepted. |
//! | `Control::Inconclusive` | The probe gives neither verdict about the decoy. | Is accepted. |
//! | `Control::Executed` | The probe finds even the decoy. | Is rejected. |
//! | A [`Failure`] | The probe was not tested, as after a timeout or a 400. | Is rejected. |

use oncegate_core::idempotency::{
    ProbePlan,
    policy::{Policy, probe_plan::Placeholder},
    probe::{control::Control, decoy::decoy},
};

use crate::proxy::{
    protect::probe::{fetched::Fetched, proof::Failure, requester::Requester, subject::Subject},
    random::random_token,
};

/// Returns whether the probe has a control. It has none if `probe.verify` is off, or if it has no
/// value to replace by a decoy.
pub(super) fn is_required(policy: &Policy, plan: &ProbePlan) -> bool {
    let has_identifying_value = plan
        .placeholders()
        .any(|placeholder| placeholder.identifies_operation(&policy.key));

    plan.verify && has_identifying_value
}

/// Sends the control, and returns what the probe says about the operation that does not exist.
///
/// # Errors
/// Fails if there is no response, or if the response shows nothing about the probe.
pub(super) async fn run(
    requester: &mut Requester<'_>,
    plan: &ProbePlan,
    subject: &Subject,
) -> Result<Control, Failure> {
    let policy = &requester.route.policy;

    let random = random_token().0;
    let values = &|placeholder: &Placeholder| {
        let value = subject.values.get(placeholder)?;
        if placeholder.identifies_operation(&policy.key) {
            Some(decoy(value, random))
        } else {
            Some(value.clone())
        }
    };

    if let Some(trace) = &mut requester.trace {
        trace.push("control: the same probe for an operation that does not exist".to_owned());
    }
    let target = plan.path.target(values)?;
    let fetched = requester.get(plan, "control", &target).await?;

    let verdict = plan.control(subject.started_at, values, &fetched.response())?;
    correct_for_api_error(verdict, &fetched, policy)
}

/// Corrects `verdict` if an API error in `fetched`, such as a 200 with `{"error": "busy"}`, may be
/// its only cause:
///
/// - `NotExecuted` becomes `Control::Inconclusive`, because the error may be why nothing was found.
/// - `Executed` becomes a [`Failure`], because the same request might say "not executed" once the
///   API works again. The probe has been shown neither right nor wrong.
fn correct_for_api_error(
    verdict: Control,
    fetched: &Fetched,
    policy: &Policy,
) -> Result<Control, Failure> {
    if let Err(api_error) = fetched.rule_out_api_error(policy) {
        // This is `None` for `Executed`, and `Control::Inconclusive` otherwise.
        let corrected = verdict.despite_failure();
        return corrected.ok_or_else(|| Failure::Inconclusive(format!("control: {api_error}")));
    }

    Ok(verdict)
}
