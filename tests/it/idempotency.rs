//! Idempotency keys, replays and unknown outcomes. Tests that run on every store are in `tests/all_stores`.

mod client_disconnect;
mod content_coding;
mod delayed_writes;
mod fingerprint;
mod key_reuse;
mod key_sources;
mod key_validation;
mod outcome_classes;
mod probe;
mod probe_checks;
mod probe_search;
mod probe_time;
mod record_identity;
mod replay;
mod route_isolation;
mod shadow;
mod slow_responses;
mod stamp;
mod trailing_slash;
mod transfers;
mod unknown_outcomes;
mod unmatched;
mod unprotected;
mod waiting;
mod webhooks;
