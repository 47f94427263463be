//! Judges a probe's response: [`verdict`] interprets it, and [`control`] and [`shape`] test the
//! probe itself.

pub mod control;
pub mod shape;
pub mod verdict;
