//! The warning for a search that could not read the references of some records.

use crate::{cli::output, plural::pluralize};

/// Prints the warning to standard error, unless `count`, the number of those records, is zero.
pub(super) fn warn(count: usize, consequence: &str) {
    if count == 0 {
        return;
    }

    let records = pluralize(count, "record");
    output::print_stderr(&format!(
        "warning: the references of {records} could not be read, so {consequence}\n  \
         hint: `oncegate keys list` shows the reason; if store.encryption_key was replaced, add \
         the previous key to it\n"
    ));
}
