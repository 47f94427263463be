//! Asking the upstream about an unknown outcome.

mod by_post;
mod conditions;
mod control;
mod lookup_service;
mod search;
mod stamp;
mod state;
mod time;
mod verdicts;
mod verification;
