//! Finds records that share a reference with a record of another caller.
//!
//! An operator who resolves a record can *attach* a response, which retries then receive. Clients
//! choose references, so that can leak a response:
//!
//! 1. An attacker sends a request with someone else's order ID, and its outcome becomes unknown.
//! 2. An operator looks up that order ID, finds the victim's order, and attaches its response to
//!    the attacker's record.
//! 3. The attacker retries, and receives the victim's response.
//!
//! Releasing the victim's record would hide that from the next check, so a file must not do that
//! either.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    num::{NonZeroU64, NonZeroUsize},
};

use indicatif::ProgressBar;
use oncegate_core::idempotency::RecordId;

use super::unreadable_references;
use crate::{
    admin::api_types::{ListQuery, RecordInfo},
    cli::{admin_client::AdminClient, error::CliError, output},
    plural::pluralize,
};

pub(super) const REJECTION: &str = "a record of another caller has the same reference; check whose \
     operation the response describes, then use --force";

/// The records that share a reference value with a record of another caller.
///
/// A file can name a million records, so IDs, values and callers are kept as 64-bit hashes. Their
/// key is random, so that a client cannot choose two that collide. They are kept in trees, because
/// a hash table needs much more memory while it grows.
#[derive(Default)]
pub(super) struct SharingRecords {
    hasher: RandomState,
    ids: BTreeSet<u64>,
    /// For each shared value, the first line of a file that would attach a response to it.
    lines: BTreeMap<u64, NonZeroUsize>,
}

impl SharingRecords {
    pub(super) fn contains(&self, id: RecordId) -> bool {
        self.ids.contains(&self.hasher.hash_one(id))
    }

    /// Returns why `record` must not be released, if a refused response has one of its references.
    pub(super) fn refuse_release(&self, record: &RecordInfo) -> Option<String> {
        let values = record.reference_values();
        let lines = values.filter_map(|value| self.lines.get(&hash_value(&self.hasher, value)));

        Some(format!(
            "the refused response on line {} has the same reference, and after a release it would \
             be attached; check whose operation it describes, then use --force",
            lines.min()?
        ))
    }
}

/// Collects records, and then finds those that share a reference value with a record of another
/// caller. Shows its progress until it is finished.
pub(super) struct Check {
    hasher: RandomState,
    references: Vec<Reference>,
    callers_by_value: BTreeMap<u64, Callers>,
    has_unreadable: bool,
    progress: ProgressBar,
}

impl Check {
    pub(super) fn start() -> Self {
        Self {
            hasher: RandomState::new(),
            references: Vec::new(),
            callers_by_value: BTreeMap::new(),
            has_unreadable: false,
            progress: output::progress("checking for shared references"),
        }
    }

    /// `line` is that of a file, unless the record already has the response.
    pub(super) fn add(&mut self, id: RecordId, record: &RecordInfo, line: Option<NonZeroUsize>) {
        self.has_unreadable |= record.problem.is_some();

        let (id, caller) = (self.hasher.hash_one(id), self.hash_caller(record));
        for value in record.reference_values() {
            let value = hash_value(&self.hasher, value);
            self.references.push(Reference { id, value, line });

            let callers = self.callers_by_value.entry(value);
            callers.or_insert(Callers::One(caller)).add(caller);
        }
    }

    /// Lists the whole store, because the other caller's record may be completed. Prints a warning
    /// if some references cannot be read.
    pub(super) fn finish(mut self, client: &AdminClient) -> Result<SharingRecords, CliError> {
        if self.references.is_empty() && !self.has_unreadable {
            return Ok(SharingRecords::default());
        }

        let mut scanned = 0;
        let mut unreadable = 0;
        for page in client.record_pages(ListQuery::default()) {
            let page = page?;
            scanned += page.scanned;
            self.show_progress(scanned, "record");
            unreadable += page.unreadable_references;

            for other in &page.records {
                self.add_caller_of(other);
            }
        }
        unreadable_references::warn(unreadable, "another caller may have the same reference");

        let mut sharing = SharingRecords {
            hasher: self.hasher,
            ..SharingRecords::default()
        };
        for Reference { id, value, line } in self.references {
            if self.callers_by_value.get(&value) != Some(&Callers::Several) {
                continue;
            }

            sharing.ids.insert(id);
            if let Some(line) = line {
                sharing.lines.entry(value).or_insert(line);
            }
        }
        Ok(sharing)
    }

    pub(super) fn show_progress(&self, count: usize, noun: &str) {
        let read = pluralize(count, noun);
        let message = format!("checking for shared references: read {read}");
        self.progress.set_message(message);
    }

    /// Notes the caller of `other` for those of its values that a collected record has.
    fn add_caller_of(&mut self, other: &RecordInfo) {
        let caller = self.hash_caller(other);
        for value in other.reference_values() {
            let value = hash_value(&self.hasher, value);
            if let Some(callers) = self.callers_by_value.get_mut(&value) {
                callers.add(caller);
            }
        }
    }

    fn hash_caller(&self, record: &RecordInfo) -> NonZeroU64 {
        NonZeroU64::MIN | self.hasher.hash_one(&record.caller)
    }
}

/// The hashes of a record's ID, and of one of its reference values.
struct Reference {
    id: u64,
    value: u64,
    /// See [`Check::add`].
    line: Option<NonZeroUsize>,
}

/// The callers whose records have one reference value.
#[derive(PartialEq, Eq)]
enum Callers {
    /// The caller's hash is never zero, so that this enum takes only 8 bytes.
    One(NonZeroU64),
    Several,
}

impl Callers {
    fn add(&mut self, caller: NonZeroU64) {
        if *self != Self::One(caller) {
            *self = Self::Several;
        }
    }
}

fn hash_value(hasher: &RandomState, value: &str) -> u64 {
    hasher.hash_one(normalize(value))
}

/// Removes differences of case and padding, because the operator or their database may ignore them.
///
/// The admin API shows a tab, a line break or an invisible character as U+FFFD, and long padding
/// ends in the ellipsis of a shortened value.
fn normalize(value: &str) -> String {
    let visible = value.replace(char::REPLACEMENT_CHARACTER, "");
    visible.trim_end_matches('…').trim().to_lowercase()
}
