//! The idempotency rules, as pure functions whose results the proxy carries out.
//!
//! - [`admit`] decides whether a request is protected.
//! - [`on_existing`] handles a request whose key already has a record.
//! - [`on_outcome`] maps the result of the upstream call to a change of the record.
//! - [`StoreFailure`] classifies a claim attempt that failed in the store.

mod admission;
mod existing;
mod outcome;
mod store_failure;

pub(crate) use self::admission::admit;
pub use self::{
    admission::{Admission, PassthroughReason},
    existing::{Decision, LocalExecution, Settlement, on_existing},
    outcome::{Outcome, on_outcome},
    store_failure::StoreFailure,
};
