//! Keeps what `${…}` has put in a `path` or `when` out of the records that the API shows.
//!
//! A stored record has what the client sent. What is shown depends only on that value, apart from
//! its case and padding, and not on the record's route or age. Records that share a reference thus
//! still do, which the check before a verdict relies on.

use std::{collections::BTreeMap, sync::Arc};

use oncegate_core::{
    idempotency::record::{
        details::{References, RequestDetails},
        reference,
    },
    routes::{Expansions, Replacer},
};

use super::search::Search;

pub(in crate::admin) struct Concealer {
    in_paths: Replacer,
    in_conditions: BTreeMap<String, String>,
}

impl Concealer {
    pub(in crate::admin) fn new(expansions: &Expansions) -> Self {
        let in_conditions = expansions.of("when").iter().map(|value| {
            let stored = reference::shorten(value.expanded.clone());
            (stored.to_lowercase(), value.written.clone())
        });

        Self {
            in_paths: Replacer::new(expansions.of("path")),
            in_conditions: in_conditions.collect(),
        }
    }

    /// Conceals the path and the references in the `details` of a record.
    pub(super) fn conceal(&self, details: &mut Option<Arc<RequestDetails>>) {
        if let Some(details) = details
            && let References::Plain(references) = &mut Arc::make_mut(details).references
        {
            for reference in Arc::make_mut(references) {
                reference.value = self.shown(&reference.value);
            }
        }
    }

    /// Returns the search for `text`, which may be a part of a path as it was sent.
    ///
    /// Records are compared as they are shown, or a reader could guess a secret letter by letter.
    pub(super) fn search(&self, text: &str) -> Search {
        Search::new([self.shown(text), self.in_paths.replace(text)])
    }

    /// Returns what a record shows for `value`.
    ///
    /// Only a path is changed in part. An operator who looks up a changed order number would not
    /// find the order.
    fn shown(&self, value: &str) -> String {
        let trimmed = value.trim();

        match self.in_conditions.get(&trimmed.to_lowercase()) {
            Some(written) => written.clone(),
            None if trimmed.starts_with('/') => self.in_paths.replace(value),
            None => value.to_owned(),
        }
    }
}
