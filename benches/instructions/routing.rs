//! Checks that many routes with `when` on one path cost little more than one.
//!
//! Each body has about 65 kB of short siblings of the fields that the routes read, which is the
//! most work for a parser. It has no key and matches no route, so every condition is evaluated.

use crate::{Result, callgrind::Runner, format::Format, workload::Workload};

const MANY_ROUTES: usize = 30;
/// The most that [`MANY_ROUTES`] may cost, relative to one route.
const MAX_RATIO: f64 = 2.0;

/// Measures one route and many, prints the result, and returns whether the ratio is acceptable.
pub(crate) fn compare(runner: &Runner<'_>, format: Format) -> Result<bool> {
    let one = runner.count(Workload::routed(format, 1))?;
    let many = runner.count(Workload::routed(format, MANY_ROUTES))?;

    let ratio = many as f64 / one as f64;
    let is_acceptable = ratio <= MAX_RATIO;
    let note = if is_acceptable { "" } else { "  REGRESSION" };
    println!(
        "{:12} 1 route {one:>9}, {MANY_ROUTES} routes {many:>9}: {ratio:.2} times (at most \
         {MAX_RATIO}){note}",
        format.name()
    );
    Ok(is_acceptable)
}
