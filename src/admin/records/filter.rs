//! The filters by status and by time, which a list and a purge have in common.

use oncegate_core::idempotency::{RecordSummary, WallMillis, policy::StatusPattern};

use crate::{
    admin::{age::Age, error::ApiError},
    store::ListedRecord,
    telemetry::timestamp::{self, rfc3339},
};

/// The filter `status`. Without a pattern, it includes everything.
pub(super) struct Statuses(Vec<StatusPattern>);

impl Statuses {
    pub(super) fn parse<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Self, ApiError> {
        let parse = |text: &str| {
            text.parse().map_err(|_| {
                ApiError::bad_request(format!(
                    "Invalid status `{text:.20}`. Use a code such as 404, a class such as 4xx or \
                     a range such as 411-415."
                ))
            })
        };
        texts.map(parse).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn include(&self, status: Option<u16>) -> bool {
        let is_covered = |status| self.0.iter().any(|pattern| pattern.covers(status));
        self.0.is_empty() || status.is_some_and(is_covered)
    }
}

/// The filters `older_than` and `newer_than`, as times on this instance's clock.
pub(super) struct Period {
    older_than: Option<WallMillis>,
    newer_than: Option<WallMillis>,
}

impl Period {
    pub(super) fn new(older_than: Option<Age>, newer_than: Option<Age>) -> Result<Self, ApiError> {
        let now = timestamp::now();
        let older_than = older_than.map(|age| age.to_time(now));
        let newer_than = newer_than.map(|age| age.to_time(now));

        if let (Some(end), Some(start)) = (older_than, newer_than)
            && end < start
        {
            return Err(ApiError::bad_request(format!(
                "No record can be both older than {} and newer than {}.",
                rfc3339(end),
                rfc3339(start)
            )));
        }
        Ok(Self {
            older_than,
            newer_than,
        })
    }

    /// Returns whether the record belongs to the period. `read_at` is when the store is taken to
    /// have measured `summary.idle`.
    pub(super) fn includes(&self, summary: &RecordSummary, read_at: WallMillis) -> bool {
        // The last write of a completed record normally is the one that completed it.
        let written_at = read_at.before(summary.idle);

        // `started_at` is by another instance's clock, which may be ahead. A request cannot have
        // arrived after the latest time at which its record can have been written.
        let arrived_at = summary
            .started_at
            .min(timestamp::now().before(summary.idle));

        self.older_than.is_none_or(|end| written_at <= end)
            && self.newer_than.is_none_or(|start| arrived_at > start)
    }

    /// Like [`Self::includes`], and also true for an unreadable record, whose times are unknown.
    pub(super) fn may_include(&self, entry: &ListedRecord, read_at: WallMillis) -> bool {
        match &entry.summary {
            Ok(summary) => self.includes(summary, read_at),
            Err(_) => true,
        }
    }
}
