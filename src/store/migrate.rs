//! Copies the records and ID settings of a namespace between two stores that no instance is using.
//!
//! Rows are copied as bytes, so encrypted and unreadable ones stay as they are. Each is written
//! like a new claim: only if its ID is free, with the destination's checks for space and data loss.
//! That restarts its age, which can only delay its expiry and the end of `probe.settle`. Tombstones
//! concern only running executions, and are left behind.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::sync::Semaphore;

use super::{
    Backend, Cursor, Location, OpenError, Settings, StoreError,
    backend::{Change, NewRow, Part, Row, Selection, When, Written},
    id_settings::check_migration,
    listing::MAX_PAGE_SIZE,
    open::{open_backend, open_read_only},
    suspension::SuspendReason,
};
use crate::{
    idempotency::{
        CallerTag, ClaimToken, Fingerprint, Record, RecordId, RecordPhase, State, UnknownReason,
        WallMillis, WriteKind,
        protocol::swap::Condition,
        record::codec::{self, SUMMARY_LEN, UNREADABLE_RETENTION},
    },
    routes::id_settings::IdSettings,
    telemetry::log::with_sources,
};

/// The most bytes of large rows that are copied at once. A larger row is copied alone.
const MAX_LARGE_BYTES: usize = 8 << 20;
/// The least `store.timeout`. The default suits a waiting request, but not a whole page of writes.
const MIN_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_LISTED_CONFLICTS: usize = 100;
const IF_ABSENT: Condition = Condition {
    phases: &[RecordPhase::Absent],
    token: None,
    min_unknown_for: Duration::ZERO,
};

/// Why a migration stopped. It can always be run again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    #[error("cannot use the {0}: {1}")]
    File(&'static str, String),
    #[error("cannot use the {0}: {1}")]
    Unavailable(&'static str, String),
    #[error(
        "the {0} is in use: {1}. Stop every instance, wait until their leases have ended, and run \
         this again"
    )]
    InUse(&'static str, String),
    #[error(
        "the destination is full: {0}. Make room, or raise store.max_size or maxmemory, and run \
         this again"
    )]
    Full(String),
    #[error("{0}")]
    Refused(String),
}

/// What became of the source's records, or would in a dry run.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) copied: usize,
    /// The destination already had a record with the same token.
    pub(crate) present: usize,
    /// The destination has a different record with the same ID.
    pub(crate) conflicts: usize,
    pub(crate) first_conflicts: Vec<RecordId>,
}

/// Copies the records from the store `from` to the store `to`, whose instances will have the ID
/// settings `own`. The source's ID settings follow, unless a record conflicts. A dry run writes and
/// creates nothing.
pub(crate) async fn run(
    from: Settings,
    to: &Settings,
    own: &IdSettings,
    is_dry_run: bool,
    show_progress: &dyn Fn(&str),
) -> Result<Tally, MigrateError> {
    if from.location.has_same_address(&to.location) || to.location == Location::Memory {
        return Err(MigrateError::Refused(
            "store.url must name a durable store that differs from --from".to_owned(),
        ));
    }
    let (namespace, timeout) = (to.namespace.clone(), to.timeout.max(MIN_TIMEOUT));
    // A source that could lose records is one reason to move.
    let from = Settings {
        namespace,
        timeout,
        allow_eviction: true,
        assume_durable: true,
        ..from
    };
    let source = Side::open("source", &from, true, show_progress).await?;
    if source.count == 0 && source.settings.is_none() {
        let (address, namespace) = (from.location.address(), from.namespace);
        let text =
            format!("the source {address} does not exist, or has neither records nor ID settings");
        return Err(MigrateError::Refused(format!(
            "{text} in `{namespace}`; check --from and store.namespace"
        )));
    }
    let settings = source.settings.as_deref();
    check_migration(own, settings, None).map_err(MigrateError::Refused)?;
    let destination = Side::open(
        "destination",
        &Settings {
            timeout,
            ..to.clone()
        },
        is_dry_run,
        show_progress,
    )
    .await?;
    let existing = destination.settings.as_deref();
    check_migration(own, settings, existing).map_err(MigrateError::Refused)?;

    let tally = source
        .copy_to(&destination, is_dry_run, show_progress)
        .await?;
    if is_dry_run || tally.conflicts > 0 {
        return Ok(tally);
    }
    destination.check().await?;
    // A Redis that may evict records never reports that it is full.
    if to.allow_eviction
        && source
            .copy_to(&destination, true, show_progress)
            .await?
            .copied
            > 0
    {
        return Err(MigrateError::Full("Redis has evicted records".to_owned()));
    }
    let stored = destination
        .backend
        .swap_settings(existing, settings)
        .await
        .map_err(destination.failed())?;
    let is_stored = stored.as_deref() == settings.or(existing);
    if is_stored {
        Ok(tally)
    } else {
        Err(destination.in_use("its ID settings changed during the copy"))
    }
}

/// The source or the destination, with the ID settings and the number of records that it had at
/// first.
struct Side {
    name: &'static str,
    backend: Box<dyn Backend>,
    /// Whether a lock proves that the holders of all claims are gone.
    is_locked: bool,
    settings: Option<Bytes>,
    count: usize,
}

impl Side {
    /// Opens a store, and lists all of it to rule out a running lease. The index of unresolved
    /// records is advisory.
    async fn open(
        name: &'static str,
        store: &Settings,
        read_only: bool,
        show: &dyn Fn(&str),
    ) -> Result<Self, MigrateError> {
        let opened = if read_only {
            open_read_only(store).await
        } else {
            open_backend(store, &[].into()).await
        };
        let explain = |text: String| {
            if name == "source" {
                text.replace("store.url", "--from")
            } else {
                text
            }
        };
        let backend = opened.map_err(|error| match error {
            OpenError::InUse(path) => {
                MigrateError::File(name, format!("{} is in use; stop oncegate", path.display()))
            }
            OpenError::File { .. } => MigrateError::File(name, explain(error.to_string())),
            OpenError::Unusable(text) => MigrateError::Unavailable(name, explain(text)),
        })?;
        let is_locked = matches!(store.location, Location::File(_));
        let (mut side, mut cursor) = (
            Self {
                name,
                backend,
                is_locked,
                settings: None,
                count: 0,
            },
            Some(Cursor::Start),
        );
        side.settings = side
            .backend
            .swap_settings(None, None)
            .await
            .map_err(side.failed())?;
        while let Some(page) = side.next_page(&mut cursor).await? {
            side.count += page.len();
            show(&format!("checked {} records of the {name}", side.count));
        }
        Ok(side)
    }

    /// Returns the first bytes of the next rows, and advances `cursor`. Fails at a claim whose
    /// lease is running.
    async fn next_page(
        &self,
        cursor: &mut Option<Cursor>,
    ) -> Result<Option<Vec<(RecordId, Row)>>, MigrateError> {
        let Some(from) = cursor else { return Ok(None) };
        let page = self
            .backend
            .scan(Selection::All, from, MAX_PAGE_SIZE)
            .await
            .map_err(self.failed())?;
        let page = page.ok_or_else(|| {
            MigrateError::Unavailable(self.name, "its nodes have changed".to_owned())
        })?;
        for (id, row) in page.records.iter().filter(|_| !self.is_locked) {
            if decode_claim(id, &row.bytes)
                .is_some_and(|claim| row.idle.is_ok_and(|idle| idle <= claim.lease))
            {
                return Err(self.in_use(&format!("the lease of the claim {id} is running")));
            }
        }
        *cursor = page.next;
        Ok(Some(page.records))
    }

    /// Copies the rows of each page concurrently, which fills the batches of every backend.
    async fn copy_to(
        &self,
        to: &Self,
        is_dry_run: bool,
        show: &dyn Fn(&str),
    ) -> Result<Tally, MigrateError> {
        let (mut tally, mut cursor, permits) = (
            Tally::default(),
            Some(Cursor::Start),
            Semaphore::new(MAX_LARGE_BYTES),
        );
        while let Some(page) = self.next_page(&mut cursor).await? {
            let found = if is_dry_run {
                try_join_all(page.iter().map(|(id, _)| to.backend.read(id, Part::Head)))
                    .await
                    .map_err(to.failed())?
            } else {
                to.check().await?;
                try_join_all(
                    page.iter()
                        .map(|(id, row)| self.copy_row(to, id, row, &permits)),
                )
                .await?
            };
            for ((id, row), found) in page.iter().zip(found) {
                match found {
                    None => tally.copied += 1,
                    Some(found) if is_same_record(id, &row.bytes, &found.bytes) => {
                        tally.present += 1
                    }
                    Some(_) => {
                        tally.conflicts += 1;
                        tally
                            .first_conflicts
                            .extend((tally.conflicts <= MAX_LISTED_CONFLICTS).then_some(id));
                    }
                }
            }
            match tally.copied + tally.present + tally.conflicts {
                done if done > self.count => {
                    return Err(self.in_use("it gained records during the copy"));
                }
                done => show(&format!("{done} of {} records", self.count)),
            }
        }
        Ok(tally)
    }

    /// Copies the row that starts with `head`, unless `to` has a row with this ID. Returns the head
    /// of that one.
    async fn copy_row(
        &self,
        to: &Self,
        id: &RecordId,
        head: &Row,
        permits: &Semaphore,
    ) -> Result<Option<Row>, MigrateError> {
        let changed =
            |side: &Self| side.in_use(&format!("the record {id} changed during the copy"));
        // A listing does not give the length of a row that fills the prefix.
        let mut row = Some(head.clone());
        if head.bytes.len() >= SUMMARY_LEN {
            row = self
                .backend
                .read(id, Part::Head)
                .await
                .map_err(self.failed())?;
        }
        let mut _permit = None;
        if let Some(large) = row.as_ref().filter(|row| !row.is_whole()) {
            _permit = Some(
                permits
                    .acquire_many(large.length.min(MAX_LARGE_BYTES) as u32)
                    .await,
            );
            row = self
                .backend
                .read(id, Part::Full(large))
                .await
                .map_err(self.failed())?;
        }
        // A row that has expired since it was listed needs no copy.
        let Some(Row { bytes, length, .. }) = row else {
            return Ok(None);
        };
        if bytes.len() != length || !bytes.starts_with(&head.bytes) {
            return Err(changed(self));
        }
        let expired =
            decode_claim(id, &bytes).map(|claim| codec::encode(id, &claim.with_lease_expired()));
        let bytes = expired.map_or(bytes, Bytes::from);
        let change = Change {
            kind: WriteKind::Claim,
            row: Some(NewRow {
                record: &columns(id, &bytes),
                bytes,
            }),
        };
        match to
            .backend
            .write(id, When::Matches(&IF_ABSENT), &change)
            .await
            .map_err(to.failed())?
        {
            Written::Created | Written::Changed => Ok(None),
            Written::Conflict(found) => found.map(Some).ok_or_else(|| changed(to)),
        }
    }

    /// Fails if the store is low on space or has lost data, which Redis detects from the first
    /// check on.
    async fn check(&self) -> Result<(), MigrateError> {
        let health = self.backend.health().await.map_err(self.failed())?;
        if health.data_losses > 0 {
            let text = "data loss detected; run this again after store.quarantine".to_owned();
            return Err(MigrateError::Unavailable(self.name, text));
        }
        health
            .low_capacity
            .map_or(Ok(()), |low| Err(MigrateError::Full(low.message)))?;
        // This reports the suspended partitions of Redis.
        self.backend.ping().await.map_err(self.failed())
    }

    fn failed(&self) -> impl Fn(StoreError) -> MigrateError {
        |error| {
            let is_full = matches!(
                error,
                StoreError::Suspended(SuspendReason::Full | SuspendReason::LowDisk)
            );
            let text = with_sources(&error);
            if is_full {
                MigrateError::Full(text)
            } else {
                MigrateError::Unavailable(self.name, text)
            }
        }
    }

    fn in_use(&self, evidence: &str) -> MigrateError {
        MigrateError::InUse(self.name, evidence.to_owned())
    }
}

/// Returns the record if it is a readable claim. That needs no encryption key, and its references
/// stay encrypted.
fn decode_claim(id: &RecordId, bytes: &Bytes) -> Option<Record> {
    codec::decode(id, bytes)
        .ok()
        .filter(|record| record.state == State::Claimed)
}

/// Compares the tokens of two rows or, if they have none, their first bytes.
fn is_same_record(id: &RecordId, one: &[u8], other: &[u8]) -> bool {
    match [one, other].map(|bytes| codec::decode_header(id, bytes)) {
        [Ok(one), Ok(other)] => one.token == other.token,
        _ => one
            .iter()
            .take(SUMMARY_LEN)
            .eq(other.iter().take(SUMMARY_LEN)),
    }
}

/// Returns the [`NewRow::record`] for a row. An unreadable one is indexed as an unknown outcome.
fn columns(id: &RecordId, bytes: &Bytes) -> Record {
    codec::decode_without_response(id, bytes)
        .or_else(|_| codec::decode(id, bytes))
        .unwrap_or_else(|_| {
            let header = codec::decode_header(id, bytes);
            Record {
                token: header.map_or(ClaimToken([0; 16]), |header| header.token),
                fingerprint: Fingerprint([0; 32]),
                caller: CallerTag([0; 32]),
                lease: Duration::ZERO,
                retention: header.map_or(UNREADABLE_RETENTION, |header| header.retention),
                started_at: WallMillis(0),
                route: "".into(),
                details: None,
                state: State::Unknown {
                    reason: UnknownReason::InternalError,
                    response: None,
                },
            }
        })
}
