//! The idempotency rules, as pure data types and functions.
//!
//! Each module imports only those before it: [`message`] reads HTTP messages, [`policy`] holds a
//! route's settings, [`identity`] identifies an operation, [`record`] is what is stored about it,
//! and [`protocol`] changes that record. [`probe`], [`shadow`] and [`effect`] build on them.

pub mod effect;
pub mod identity;
pub mod message;
pub mod policy;
pub mod probe;
pub mod protocol;
pub mod record;
pub mod samples;
pub mod shadow;

pub use self::{
    identity::{
        caller::{Caller, CallerTag, RecordId},
        fingerprint::Fingerprint,
        key::IdempotencyKey,
        keyring::{HashKey, KeyId, Keyring, StoreKey},
        other_headers::OtherHeaders,
        received::{PeerKind, ReceivedRequest},
        request::IdentifiedRequest,
        stamp::Stamp,
    },
    message::{FieldSource, Fields, Message, request::RequestHead},
    policy::{Policy, probe_plan::ProbePlan},
    protocol::{
        cancel::{CancelHeader, Intent},
        claim::{Claim, ClaimRequest, Disposition},
        decide::{Admission, Decision, Outcome, PassthroughReason, StoreFailure},
        rejection::{IdentityFailure, InvalidRequest, Overload, Rejection, TokenRejection},
        swap::{Expect, RecordPhase, RecordSlot, SwapResult, Write, WriteKind},
    },
    record::{
        ClaimToken, Record, RecordSummary, RouteName, State, StateKind, StoreTime, StoredRecord,
        UnknownReason, WallMillis,
        details::RequestDetails,
        response::{HeaderList, NotStored, StoredBody, StoredResponse},
    },
};
