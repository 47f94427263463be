//! The idempotency rules, as pure data types and functions.
//!
//! This module does no I/O and has no access to clocks or randomness. Callers pass in the current
//! time and random claim tokens, which lets the model checker run the same rules as the proxy.
//!
//! Each module imports only those before it: [`message`] reads HTTP messages, [`policy`] holds a
//! route's settings, [`identity`] identifies an operation, [`record`] is what is stored about it,
//! and [`protocol`] changes that record. [`probe`], [`shadow`] and [`new_key_retries`] build on
//! them.

pub(crate) mod identity;
pub(crate) mod message;
pub(crate) mod new_key_retries;
pub(crate) mod policy;
pub(crate) mod probe;
pub(crate) mod protocol;
pub(crate) mod record;
#[cfg(test)]
pub(crate) mod samples;
pub(crate) mod shadow;

pub(crate) use self::{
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
