//! Judges a probe's response: [`verdict`] interprets it, and [`control`] and [`shape`] test the
//! probe itself.

pub(crate) mod control;
pub(crate) mod shape;
pub(crate) mod verdict;
