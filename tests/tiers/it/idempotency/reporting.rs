//! What `oncegate report` and shadow mode tell an operator.

mod abandoned;
mod missed_when;
mod parties;
mod present;
mod recent;
mod release_checks;
mod report;
mod shadow;
mod unmatched;
