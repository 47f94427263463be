//! Rules for resolving and releasing records by hand, and for requests that finish after their record was resolved.
//!
//! Only an unknown outcome can be resolved. Completed and unknown records can be released. Releasing a live claim or an
//! unreadable record requires `force`.

use super::{
    record::{ClaimToken, Record, State, StoredRecord},
    response::{NotStored, StoredBody, StoredResponse},
    swap::{Expect, Write},
};

/// A change that an operator requests through the admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorAction {
    /// Sets the result of an operation whose outcome is unknown.
    Resolve(Resolution),
    /// Deletes the record, so that the key can execute again.
    Release {
        /// Whether to also release a live claim or an unreadable record.
        force: bool,
    },
}

/// The actual outcome of an operation, as determined by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The upstream did not and will not execute the request. The key becomes free.
    NotExecuted,
    /// The upstream executed the request. Retries receive this response, or `answer-not-kept` if there is none.
    Executed(Option<StoredResponse>),
}

/// The result of reading the record that an action applies to.
#[derive(Clone, Copy, Debug)]
pub enum Lookup<'a> {
    /// There is no record.
    NotFound,
    /// The record cannot be decoded.
    Unreadable,
    /// The current record.
    Record(&'a StoredRecord),
}

/// The reason an operator action is not allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActionError {
    /// There is no record.
    NotFound,
    /// The claim is live and its holder will store the outcome. Only a forced release is allowed.
    InProgress,
    /// The record is completed, so there is nothing to resolve.
    AlreadyCompleted,
    /// The record cannot be decoded. Only a forced release is allowed.
    Unreadable,
}

/// Returns the swap that performs `action`.
///
/// A forced release of a live claim takes two calls. The first marks the record unknown, which stops its holder from
/// renewing it, and the second deletes it.
///
/// `token` must be a fresh [`ClaimToken::for_resolver`]. It replaces the token of a resolved record. If the original
/// request finishes later, its write therefore fails, and its result is compared with the operator's.
///
/// # Errors
/// Fails if the record's state does not allow the action.
pub fn decide(action: &OperatorAction, lookup: Lookup<'_>, token: ClaimToken) -> Result<(Expect, Write), ActionError> {
    let current = match lookup {
        Lookup::NotFound => return Err(ActionError::NotFound),
        Lookup::Unreadable => {
            return match action {
                OperatorAction::Release { force: true } => Ok((Expect::Unreadable, Write::Delete)),
                OperatorAction::Release { force: false } | OperatorAction::Resolve(_) => Err(ActionError::Unreadable),
            };
        }
        Lookup::Record(current) => current,
    };
    let record = &current.record;
    // Each precondition matches the state that was read, so a response stored in the meantime is never overwritten.
    let outcome_unknown = current.is_outcome_unknown();
    match (action, &record.state) {
        (OperatorAction::Resolve(Resolution::NotExecuted), _) if outcome_unknown => {
            Ok((Expect::OutcomeUnknown(record.token), Write::Delete))
        }
        (OperatorAction::Resolve(Resolution::Executed(response)), _) if outcome_unknown => {
            let response = response.clone().unwrap_or(StoredResponse {
                status: None,
                headers: Vec::new(),
                body: StoredBody::NotStored(NotStored::Resolved),
            });
            Ok((Expect::OutcomeUnknown(record.token), Write::Complete(record.resolved(token, response))))
        }
        (OperatorAction::Resolve(_), State::Completed(_)) => Err(ActionError::AlreadyCompleted),
        (OperatorAction::Resolve(_), State::Claimed | State::Unknown { .. }) => Err(ActionError::InProgress),
        (OperatorAction::Release { .. }, State::Completed(_)) => Ok((Expect::AnyState(record.token), Write::Delete)),
        (OperatorAction::Release { .. }, _) if outcome_unknown => {
            Ok((Expect::OutcomeUnknown(record.token), Write::Delete))
        }
        (OperatorAction::Release { force: true }, State::Claimed | State::Unknown { .. }) => {
            Ok((Expect::HeldBy(record.token), Write::MarkUnknown(record.with_lease_expired())))
        }
        (OperatorAction::Release { force: false }, State::Claimed | State::Unknown { .. }) => {
            Err(ActionError::InProgress)
        }
    }
}

/// How a request's result compares with its record, when the record was resolved or claimed again before the request
/// finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LateOutcome {
    /// The outcome does not contradict the record.
    Consistent,
    /// The request was not executed, but the record was resolved as executed. Retries receive the wrong result.
    WronglyMarkedExecuted(Resolver),
    /// The request was executed, but its response differs from the one that an operator or probe stored for replay.
    ResponseDiffers(Resolver),
    /// Another request claimed the key, and this one was or may have been executed too.
    MayHaveRunTwice,
}

/// Compares a claim holder's final `write` with the `current` record that it conflicted with.
#[must_use]
pub fn classify_late_outcome(write: &Write, current: &Record) -> LateOutcome {
    let resolver = current.token.resolver();
    match (write, resolver) {
        (Write::Delete, Some(resolver)) => LateOutcome::WronglyMarkedExecuted(resolver),
        // This request was not executed, so it cannot duplicate a later claim's execution.
        (Write::Delete | Write::Restore(_) | Write::Claim(_) | Write::Renew(_), _) => LateOutcome::Consistent,
        // This request has no definite result, so it cannot contradict the operator or probe.
        (Write::MarkUnknown(_), Some(_)) => LateOutcome::Consistent,
        (Write::MarkUnknown(record), None) if record.token == current.token => LateOutcome::Consistent,
        (Write::Complete(record), Some(resolver)) => match (&record.state, &current.state) {
            (State::Completed(actual), State::Completed(resolved))
                if resolved.status.is_some() && !same_status_and_body(actual, resolved) =>
            {
                LateOutcome::ResponseDiffers(resolver)
            }
            _ => LateOutcome::Consistent,
        },
        (Write::MarkUnknown(_) | Write::Complete(_), None) => LateOutcome::MayHaveRunTwice,
    }
}

/// Compares two responses. Headers are ignored, because an operator supplies at most one, and a probe's headers belong
/// to a different resource.
fn same_status_and_body(actual: &StoredResponse, resolved: &StoredResponse) -> bool {
    let body = |response: &StoredResponse| match &response.body {
        StoredBody::Full { bytes, .. } => Some(bytes.clone()),
        StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
    };
    actual.status == resolved.status && body(actual) == body(resolved)
}

/// Whether an operator or a probe determined the result of a request whose outcome was unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display)]
pub enum Resolver {
    /// An operator, through the admin API.
    #[strum(serialize = "an operator")]
    Operator,
    /// A probe of the upstream.
    #[strum(serialize = "a probe")]
    Probe,
}

impl Resolver {
    /// Returns the prefix that marks this resolver's tokens. A random token matches it with probability 2^-32, so it is
    /// used only for reporting and never for a safety decision.
    fn token_prefix(self) -> [u8; 4] {
        match self {
            Self::Operator => *b"oper",
            Self::Probe => *b"prob",
        }
    }
}

impl ClaimToken {
    /// Returns a token for a record resolved by `resolver`. `random` makes it unique.
    #[must_use]
    pub fn for_resolver(resolver: Resolver, random: [u8; 12]) -> Self {
        let mut token = [0; 16];
        let (prefix, rest) = token.split_at_mut(resolver.token_prefix().len());
        prefix.copy_from_slice(&resolver.token_prefix());
        rest.copy_from_slice(&random);
        Self(token)
    }

    /// Returns the resolver, if the token was created by [`for_resolver`](Self::for_resolver).
    #[must_use]
    pub fn resolver(self) -> Option<Resolver> {
        [Resolver::Operator, Resolver::Probe].into_iter().find(|resolver| self.0.starts_with(&resolver.token_prefix()))
    }
}

#[cfg(test)]
mod tests;
