//! Compares a record's references and IDs with the text of the filter `search`.

use std::collections::BTreeSet;

use crate::{store::ListedRecord, telemetry::unsafe_text::printable};

/// The shortest text that is searched for inside an ID. IDs are random, so a shorter one, such as
/// an order's number, would occur in those of unrelated records.
const MIN_PART_OF_ID: usize = 12;

/// How a record has the text, with the better match first. Both kinds ignore case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Match {
    /// The text is a whole reference or ID.
    Exact,
    /// The text is only a part of one.
    Partial,
}

/// The spellings of the text to search for, without their case.
pub(super) struct Search(BTreeSet<String>);

impl Search {
    pub(super) fn new(spellings: impl IntoIterator<Item = String>) -> Self {
        let spellings = spellings.into_iter();
        Self(spellings.map(|text| fold_case(text.trim())).collect())
    }

    /// Returns the best match of any spelling, or `None` if `entry` does not have the text.
    pub(super) fn compare(&self, entry: &ListedRecord) -> Option<Match> {
        let Self(spellings) = self;
        let matches = spellings.iter().filter_map(|text| compare(text, entry));
        matches.min()
    }
}

/// Returns how `entry` has the text `wanted`. Every record matches an empty one exactly.
fn compare(wanted: &str, entry: &ListedRecord) -> Option<Match> {
    if wanted.is_empty() {
        return Some(Match::Exact);
    }

    // The reference on the error page is a problem type followed by the record's ID.
    let record_id = fold_case(&entry.id.to_string());
    if wanted.rsplit(' ').next() == Some(&record_id) {
        return Some(Match::Exact);
    }

    let mut references = Vec::new();
    let mut ids = vec![record_id];
    if let Ok(summary) = &entry.summary
        && let Some(details) = &summary.details
    {
        for reference in details.references.readable() {
            references.push(fold_case(&reference.value));
        }
        ids.extend(details.request_id.as_deref().map(fold_case));
        ids.extend(details.trace_id.map(hex::encode_upper));
        ids.extend(details.stamp.map(|stamp| fold_case(&stamp.to_string())));
    }

    if references.iter().chain(&ids).any(|value| value == wanted) {
        return Some(Match::Exact);
    }

    let has_part = |values: &[String]| values.iter().any(|value| value.contains(wanted));
    let is_partial = has_part(&references) || (wanted.len() >= MIN_PART_OF_ID && has_part(&ids));
    is_partial.then_some(Match::Partial)
}

/// Prepares `text` for a comparison that ignores case. Control and invisible characters are
/// replaced as in the values that the API shows, so that a shown value can be searched for. Upper
/// case is used, because the lower case of a Greek sigma depends on its position in the word.
fn fold_case(text: &str) -> String {
    printable(text).to_uppercase()
}
