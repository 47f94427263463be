//! Merges a TOML table over the table that it inherits from.
//!
//! A value is *rejected* if an error has been reported for it. Rejected values are identified by
//! their *span*, the byte range at which they are written.
//!
//! | Written value | Result |
//! |---|---|
//! | Absent or rejected | The inherited value, if there is one. |
//! | A partly rejected list | As [`PartialLists`] selects, except for [`INDIVISIBLE_LIST`]. |
//! | A table, over a table | The two merged key by key, except for [`REPLACING_TABLE`]. |
//! | Anything else | The written value. |

use std::collections::HashSet;

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use crate::config::value::Span;

/// The one list that an error in any part makes unusable. The elements of
/// `outcome = ["webhook", { release_if = […] }]` together form a single value.
const INDIVISIBLE_LIST: &str = "outcome";

/// The one table that replaces the inherited table as a whole. The keys of `probe.match` are not
/// settings, but JSON Pointers that the user chooses.
const REPLACING_TABLE: &str = "match";

/// What becomes of a list in which some elements are rejected.
#[derive(Clone, Copy)]
pub(super) enum PartialLists {
    /// The list is kept without those elements.
    Keep,
    /// The whole list counts as rejected, so the inherited list applies.
    Inherit,
}

/// Merges tables, leaving out the rejected values.
pub(super) struct Merger<'r> {
    /// The spans of the rejected values.
    pub(super) rejected: &'r HashSet<Span>,
    pub(super) partial_lists: PartialLists,
}

impl Merger<'_> {
    /// Returns `base`, overridden by the usable values of `table`.
    pub(super) fn merge<'i>(&self, table: &DeTable<'i>, base: &DeTable<'i>) -> DeTable<'i> {
        let mut merged = base.clone();
        for (key, written) in table {
            let name: &str = key.get_ref();
            let inherited = base.get(key).map(Spanned::get_ref);

            let value = if self.is_usable(name, written) {
                self.merge_value(name, written.get_ref(), inherited)
            } else if let Some(inherited) = inherited {
                inherited.clone()
            } else {
                continue;
            };

            // An inherited value that replaces a rejected one gets the rejected span. Validation
            // then finds the error at that span (`Report::is_invalid`), and so knows that the user
            // did not write this value.
            merged.insert(key.clone(), Spanned::new(written.span(), value));
        }
        merged
    }

    /// Returns whether the `written` value of the key `name` can be used, at least in part.
    fn is_usable(&self, name: &str, written: &Spanned<DeValue<'_>>) -> bool {
        if self.is_rejected(written) {
            return false;
        }
        let Some(list) = written.get_ref().as_array() else {
            return true;
        };

        if name == INDIVISIBLE_LIST && self.contains_rejected(written) {
            return false;
        }

        match self.partial_lists {
            PartialLists::Keep => true,
            PartialLists::Inherit => !list.iter().any(|element| self.is_rejected(element)),
        }
    }

    /// Returns the `written` value of the key `name` without its rejected parts. A table also gets
    /// the keys of the `inherited` table that it does not set.
    fn merge_value<'i>(
        &self,
        name: &str,
        written: &DeValue<'i>,
        inherited: Option<&DeValue<'i>>,
    ) -> DeValue<'i> {
        if let DeValue::Array(list) = written {
            let valid_elements = list.iter().filter(|element| !self.is_rejected(element));
            return DeValue::Array(valid_elements.cloned().collect());
        }

        if let DeValue::Table(table) = written
            && let Some(DeValue::Table(inherited)) = inherited
        {
            let base = if name == REPLACING_TABLE {
                &DeTable::new()
            } else {
                inherited
            };
            return DeValue::Table(self.merge(table, base));
        }

        written.clone()
    }

    fn is_rejected(&self, value: &Spanned<DeValue<'_>>) -> bool {
        self.rejected.contains(&value.span())
    }

    /// Returns whether a value at any depth within `value` is rejected.
    fn contains_rejected(&self, value: &Spanned<DeValue<'_>>) -> bool {
        let span = value.span();
        self.rejected
            .iter()
            .any(|rejected| span.contains(&rejected.start))
    }
}
