//! Builds the classes of upstream statuses from a route's `outcome`.

use oncegate_core::idempotency::policy::{StatusClass, StatusClasses, StatusPattern};

use crate::config::{
    file::outcome::{OutcomeSetting, StatusLists},
    sink::Sink,
    value::Span,
};

/// Builds the status classification, reporting every status that appears in two lists.
pub(super) fn resolve(outcome: &OutcomeSetting, sink: &mut Sink) -> StatusClasses {
    match outcome {
        OutcomeSetting::Preset(preset) | OutcomeSetting::PresetWithConditions(preset, _) => {
            (*preset).into()
        }
        OutcomeSetting::Lists(lists) => resolve_lists(lists, sink),
    }
}

/// One pattern in the list `store`, `release` or `unknown`.
struct StatusEntry {
    pattern: StatusPattern,
    class: StatusClass,
    span: Option<Span>,
}

/// Builds the status classification. `StatusClasses::new` stops at the first conflict, so each
/// conflicting entry is reported and removed until none is left.
fn resolve_lists(lists: &StatusLists, sink: &mut Sink) -> StatusClasses {
    let mut entries = entries_in_file_order(lists);

    loop {
        let patterns: Vec<_> = entries
            .iter()
            .map(|entry| (entry.pattern, entry.class))
            .collect();
        let conflict = match StatusClasses::new(&patterns) {
            Ok(classes) => return classes,
            Err(conflict) => conflict,
        };

        let classes = [conflict.first, conflict.second];
        let Some(index) = last_conflicting_entry(&entries, conflict.status, classes) else {
            // This cannot happen, because the conflict was found among these entries.
            return StatusClasses::default();
        };
        let entry = entries.remove(index);

        let other_class = if entry.class == conflict.first {
            conflict.second
        } else {
            conflict.first
        };
        report_conflict(entry, conflict.status, other_class, sink);
    }
}

fn entries_in_file_order(lists: &StatusLists) -> Vec<StatusEntry> {
    let mut entries = Vec::new();
    for (list, class) in [
        (&lists.store, StatusClass::Store),
        (&lists.release, StatusClass::Release),
        (&lists.unknown, StatusClass::Unknown),
    ] {
        for pattern in &list.value {
            entries.push(StatusEntry {
                pattern: pattern.value,
                class,
                span: pattern.span.clone(),
            });
        }
    }

    entries.sort_by_key(|entry| entry.span.as_ref().map(|span| span.start));
    entries
}

/// Returns the index of the last entry that puts `status` into one of the conflicting `classes`.
fn last_conflicting_entry(
    entries: &[StatusEntry],
    status: u16,
    classes: [StatusClass; 2],
) -> Option<usize> {
    // A more specific pattern overrides a less specific one, as `404` overrides `4xx`, so only the
    // most specific patterns for a status can conflict. `max_by_key` returns the last of them,
    // which is the one written last.
    let (index, _) = entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| classes.contains(&entry.class) && entry.pattern.covers(status))
        .max_by_key(|(_, entry)| entry.pattern.specificity())?;
    Some(index)
}

fn report_conflict(entry: StatusEntry, status: u16, other_class: StatusClass, sink: &mut Sink) {
    // The lists in `[defaults]` are checked again for every route that inherits them.
    if sink.has_error_at(&entry.span) {
        return;
    }

    let message = format!(
        "{status} is in both `{}` and `{}`",
        other_class.as_ref(),
        entry.class.as_ref()
    );
    let hint = "remove it from one list; routes also inherit the lists in `[defaults]`";
    sink.error(entry.span, message).hint(hint);
}
