//! Words the errors of other instances, with one finding for each kind.

use std::collections::BTreeMap;

use super::{finding, names};
use crate::report::{
    document::{FindingReport, Severity},
    status::Status,
};

/// This is more than there are kinds of errors, so it limits only forged ones.
const MAX_KINDS: usize = 100;

/// Returns the findings about those errors of the `others` that `own` does not report itself.
pub(super) fn report(own: &Status, others: &[Status]) -> impl Iterator<Item = FindingReport> {
    let mut by_kind: BTreeMap<&str, Vec<&Status>> = BTreeMap::new();
    for other in others {
        for kind in &other.errors {
            // An error that has ended here must not hide one that goes on there.
            let is_reported =
                own.errors.contains(kind) && (!own.has_ended(kind) || other.has_ended(kind));
            if !is_reported {
                by_kind.entry(kind).or_default().push(other);
            }
        }
    }

    let kinds = by_kind.into_iter().take(MAX_KINDS);
    kinds.filter_map(|(kind, instances)| describe(kind, &instances))
}

fn describe(kind: &str, instances: &[&Status]) -> Option<FindingReport> {
    let [ended, ongoing] = [true, false].map(|has_ended| {
        let all = instances.iter().copied();
        names(all.filter(|one| one.has_ended(kind) == has_ended))
    });
    let party = instances.first()?.party(kind);

    let Some(ongoing) = ongoing else {
        let title = format!("the error `{kind}` has ended on {}", ended?);
        return Some(FindingReport {
            party,
            has_ended: true,
            fails_check: true,
            details: vec!["`--check` fails for a few more minutes".to_owned()],
            remedy: None,
            ..finding("other-instance", Severity::Note, &title, "")
        });
    };

    let title = format!("the error `{kind}` occurs on {ongoing}");
    let remedy = "for the details, run `oncegate report` there";
    Some(FindingReport {
        party,
        details: Vec::from_iter(ended.map(|names| format!("it has ended on {names}"))),
        ..finding("other-instance", Severity::Error, &title, remedy)
    })
}
