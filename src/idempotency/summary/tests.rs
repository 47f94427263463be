//! Tests for record summaries.

use super::*;
use crate::idempotency::{
    StoredBody, StoredResponse,
    response::NotStored,
    samples::{claim, policy},
};

fn records() -> Vec<Record> {
    let claim = claim(1, &policy());
    let response =
        StoredResponse { status: None, headers: Vec::new(), body: StoredBody::NotStored(NotStored::Resolved) };
    let unknown = State::Unknown { reason: UnknownReason::ResponseLost, response: None };
    [State::Claimed, State::Completed(response), unknown].map(|state| claim.record(state)).to_vec()
}

#[test]
fn effective_state_agrees_with_record() {
    for record in records() {
        for idle in [Duration::ZERO, record.lease, record.lease + Duration::from_nanos(1), record.retention] {
            let state = RecordSummary::new(&record, idle).effective_state();
            assert_eq!(
                matches!(state, StateKind::Unknown(_)),
                record.is_outcome_unknown_after(idle),
                "{record:?} {idle:?}"
            );
        }
    }
}

#[test]
fn stored_state_ignores_lease_expiry() {
    for record in records() {
        assert_eq!(RecordSummary::new(&record, record.retention).state, StateKind::from(&record.state));
    }
}
