//! The active health check (`upstream.health_uri`), and the requests that wait for it to pass.
//!
//! The `monitor` sends each `request`, and the answers mark an `address` *up* or *down*. While no
//! address is up, there is an `outage`, and protected requests `wait`. `availability` keeps all of
//! that under one lock.
//!
//! A request still needs a claim to execute, but probes rely on [`Availability::times_down`]. An
//! API that is going down may deny an operation that it has executed, so a probe's "not found"
//! counts only while that number has not changed.

mod address;
mod availability;
mod monitor;
mod outage;
mod request;
mod wait;

pub(crate) use self::{
    availability::{
        Availability,
        trial::{Trial, TrialResult},
    },
    monitor::Monitor,
    request::{CheckAnswer, CheckResult},
    wait::WaitState,
};
