//! The idempotency rules, as pure data types and functions.
//!
//! Each module imports only those before it: [`message`] reads HTTP messages, [`policy`] holds a
//! route's settings, [`identity`] identifies an operation, [`record`] is what is stored about it,
//! and [`protocol`] changes that record. [`probe`], [`shadow`] and [`new_key_retries`] build on
//! them.

pub mod identity;
pub mod message;
pub mod new_key_retries;
pub mod policy;
pub mod probe;
pub mod protocol;
pub mod record;
pub mod samples;
pub mod shadow;

pub use self::{
    identity::{caller::Caller, keyring::KeyId, stamp::Stamp},
    message::{FieldSource, Message},
    protocol::{
        cancel::CancelHeader,
        decide::{Admission, PassthroughReason},
        rejection::{InvalidRequest, Overload, TokenRejection},
        swap::{RecordPhase, WriteKind},
    },
    record::{details::RequestDetails, response::HeaderList},
};
pub use self::{
    identity::{
        caller::{CallerTag, RecordId},
        fingerprint::Fingerprint,
        key::IdempotencyKey,
        keyring::{HashKey, Keyring, StoreKey},
    },
    message::request::RequestHead,
    policy::{Policy, probe_plan::ProbePlan},
    protocol::{
        cancel::Intent,
        claim::{Claim, ClaimRequest, Disposition},
        decide::{Decision, Outcome, StoreFailure},
        rejection::Rejection,
        swap::{Expect, RecordSlot, SwapResult, Write},
    },
    record::{
        ClaimToken, Record, RecordSummary, RouteName, State, StateKind, StoreTime, StoredRecord,
        UnknownReason, WallMillis,
        response::{NotStored, StoredBody, StoredResponse},
    },
};
