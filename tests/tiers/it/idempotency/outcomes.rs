//! How responses and failures decide the outcome of an attempt.

mod classes;
mod client_disconnect;
mod delayed_writes;
mod route_isolation;
mod slow_responses;
mod store_faults;
mod unknown_if;
mod unknown_outcomes;
mod unreadable_responses;
