//! The active health check (`upstream.health_uri`), and the requests that wait for it to pass.

mod availability;
mod monitor;
mod request;

pub(crate) use self::{
    availability::{Availability, Slot, SlotResult},
    monitor::Monitor,
    request::CheckResult,
};
