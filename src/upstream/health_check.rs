//! The active health check (`upstream.health_uri`), and the requests that wait for it to pass.
//!
//! The `monitor` sends each `request`, and the answers mark an `address` *up* or *down*. While no
//! address is up, there is an `outage`, and protected requests `wait`. `availability` keeps all of
//! that under one lock.
//!
//! None of this decides whether a request may execute. That still takes a claim.

mod address;
mod availability;
mod monitor;
mod outage;
mod request;
mod wait;

pub(crate) use self::{
    availability::Availability,
    monitor::Monitor,
    outage::{Trial, TrialResult},
    wait::WaitState,
};
