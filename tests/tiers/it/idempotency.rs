//! Idempotency keys, replays and unknown outcomes. Tests that run on every store are in
//! `tests/shared/all_stores`.

mod guides;
mod outcomes;
mod probes;
mod reporting;
mod requests;
mod retries;

// These modules hold the helpers of those above.
mod in_process;
mod transfers;
mod unreadable;
