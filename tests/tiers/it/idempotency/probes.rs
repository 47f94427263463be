//! Asking the upstream about an unknown outcome.

mod conditions;
mod control;
mod lookup_service;
mod replay_differs;
mod search;
mod stamp;
mod time;
mod verdicts;
mod verification;
