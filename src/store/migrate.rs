//! Moves the records and ID settings of a namespace to another store.
//!
//! 1. Check both stores, and reject the move if either is unfit for it.
//! 2. [`mark`] the source as moved, and wait until all of its instances obey the mark.
//! 3. [`copy`] the records. A claim is copied only once its lease is no longer running.
//! 4. List the source again, to [`verify`] that nothing was lost or changed meanwhile.
//! 5. Write the destination's ID settings, and make the mark final.
//!
//! Step 2 sets [`Mark::Copying`], which becomes `Final` in step 5, or `RecordsLost` if the source
//! loses records before that. A run that has failed can be repeated.

mod copy;
mod inventory;
mod mark;
mod side;
mod verify;

use std::time::Duration;

use oncegate_core::routes::id_settings::IdSettings;

pub(crate) use self::copy::Tally;
use self::{
    copy::Copier,
    side::{Access, Role, Side},
    verify::Survey,
};
use super::{
    Location, Settings,
    checks::{
        id_settings::{check_migration, encode_copy, encode_first},
        identity::{Identity, Mark, NOTICE_TIME, random_id},
    },
    rows::encoder::RecordEncoder,
};

/// A shorter `store.timeout` is raised to this. Its default suits the single write of a request,
/// but a migration writes many records at once.
const MIN_TIMEOUT: Duration = Duration::from_secs(10);

const STILL_MARKED: &str = "the source stays marked as moved, so its instances answer protected \
     requests with 503. Run this again to finish, or add --abort to resume on the source";

const MAY_BE_FINAL: &str = "the source stays marked as moved, and its mark may already be final. \
     Run this again to finish or confirm the move";

/// Where a migration sends the messages that precede its result.
#[derive(Clone, Copy)]
pub(crate) struct Messages<'a> {
    /// Receives a line that replaces the previous one.
    pub(crate) progress: &'a dyn Fn(&str),
    /// Receives a warning that stays visible.
    pub(crate) warning: &'a dyn Fn(&str),
}

pub(crate) struct Migration<'a> {
    from: Settings,
    to: Settings,
    /// The ID settings in the configuration of the instances that will use the destination.
    id_settings: &'a IdSettings,
    messages: Messages<'a>,
}

impl<'a> Migration<'a> {
    /// Prepares to move the namespace of `to` out of the store `from`.
    pub(crate) fn new(
        from: Settings,
        to: Settings,
        id_settings: &'a IdSettings,
        messages: Messages<'a>,
    ) -> Self {
        let timeout = to.timeout.max(MIN_TIMEOUT);
        // A source that could lose records is accepted, because that is one reason to move.
        let from = Settings {
            namespace: to.namespace.clone(),
            timeout,
            allow_eviction: true,
            assume_durable: true,
            ..from
        };

        Self {
            from,
            to: Settings { timeout, ..to },
            id_settings,
            messages,
        }
    }

    /// Makes the checks, and counts what [`run`](Self::run) would do. Writes and creates nothing.
    pub(crate) async fn dry_run(&self) -> Result<Tally, MigrateError> {
        let checked = self.open_and_check(Access::Read).await?;
        self.copier(&checked).compare().await
    }

    /// Moves the records. The move is complete only if the result has no conflicts.
    pub(crate) async fn run(&self) -> Result<Tally, MigrateError> {
        let mut checked = self.open_and_check(Access::Write).await?;
        checked.destination.check_health().await?;

        // A quarantine holds back the retries of keys that the source has lost. It is not copied,
        // so the destination would execute those retries at once.
        match self.from.location {
            Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {
                checked.source.check_no_quarantine().await?;
            }
            // These have no quarantine, and the health poll would fail for a read-only role.
            Location::Memory | Location::File(_) | Location::Postgres(_) => {}
        }

        checked.source = self.mark_source(checked.source).await?;
        let result = self.transfer(&mut checked).await;

        // A move that did not finish leaves the source marked and its instances stopped, so the
        // operator is warned. After `MarkLost`, the source may no longer have the mark that this
        // run set, so the warning could be wrong. That error has its own advice.
        let is_finished = result.as_ref().is_ok_and(|tally| tally.conflicts == 0);
        let has_lost_mark = matches!(result, Err(MigrateError::MarkLost(_)));
        let is_marked_by_this_run = checked.source.has_own_mark;
        if is_marked_by_this_run && !is_finished && !has_lost_mark {
            // A final mark cannot be removed, and the source may have stored one without a reply.
            let current = checked.source.read_settings().await;
            let can_abort = current.is_ok_and(|current| current == checked.source.settings);
            (self.messages.warning)(if can_abort {
                STILL_MARKED
            } else {
                MAY_BE_FINAL
            });
        }
        result
    }

    /// Takes step 2: marks the source, and waits until no instance can use a new claim.
    ///
    /// No mark is set if the source already has a final one, or is a read-only file. `has_own_mark`
    /// is then false in the result.
    async fn mark_source(&self, source: Side) -> Result<Side, MigrateError> {
        // An earlier run has succeeded, so this one only confirms its result.
        if source.identity().moved.is_some_and(|mark| mark.is_final()) {
            return Ok(source);
        }

        let mut source = match source.reopen_for_writing(&self.from).await {
            Ok(source) => source,
            // Only an embedded store has to be reopened, which fails on a read-only volume. Its
            // file is now closed, so it is opened for reading again, and copied without a mark.
            Err(error) => {
                let source = Side::open(Role::Source, &self.from, Access::Read).await?;
                (self.messages.warning)(&format!(
                    "the source cannot be written, so it is not marked as moved. Make sure that no \
                     instance uses it later, or its retries will execute again ({error})"
                ));
                return Ok(source);
            }
        };

        let fallback_settings = encode_first(self.id_settings);
        mark::set(&mut source, &fallback_settings).await?;

        // Every instance obeys a new mark within `NOTICE_TIME`. This waits even if an earlier run
        // had marked the source, because that may have been only a moment ago. An embedded store
        // needs no wait: this process has locked its file, so no instance is using it.
        if !source.holds_file_lock {
            let seconds = NOTICE_TIME.as_secs();
            (self.messages.progress)(&format!(
                "waiting {seconds} seconds for the instances to stop using the source"
            ));
            tokio::time::sleep(NOTICE_TIME).await;
        }
        Ok(source)
    }

    /// Takes steps 3 to 5 of the move. If a record conflicts, it stops before step 5.
    async fn transfer(&self, checked: &mut Checked) -> Result<Tally, MigrateError> {
        let (tally, copied) = self.copier(checked).copy().await?;
        checked.destination.check_health().await?;

        verify::source_is_unchanged(checked, &copied, self.messages.progress).await?;

        if tally.conflicts == 0 {
            self.complete(checked).await?;
        }
        Ok(tally)
    }

    /// Takes step 5. Makes the destination ready for use, and the source's mark final.
    async fn complete(&self, checked: &mut Checked) -> Result<(), MigrateError> {
        if self.to.allow_eviction {
            self.check_nothing_was_evicted(checked).await?;
        }

        let destination_id = self.write_settings(checked).await?;
        if checked.source.has_own_mark {
            mark::make_final(&mut checked.source, destination_id).await?;
        }
        Ok(())
    }

    /// Fails if the destination lacks a record. A Redis that may evict records never reports that
    /// it is full, so only another comparison of the stores can show that.
    async fn check_nothing_was_evicted(&self, checked: &Checked) -> Result<(), MigrateError> {
        let dry_run = self.copier(checked).compare().await?;
        let would_copy_again = dry_run.copied > 0;
        if would_copy_again {
            return Err(MigrateError::Full("Redis has evicted records".to_owned()));
        }
        Ok(())
    }

    /// Gives the destination the source's ID settings, and returns its store ID.
    async fn write_settings(&self, checked: &mut Checked) -> Result<String, MigrateError> {
        let destination = &mut checked.destination;
        let store_id = destination.identity().store_id.unwrap_or_else(random_id);
        let identity = Identity {
            store_id: Some(store_id.clone()),
            moved: None,
        };

        let settings = match (&checked.source.settings, &destination.settings) {
            (Some(of_source), _) => encode_copy(self.id_settings, of_source),
            (None, Some(of_destination)) => of_destination.clone(),
            (None, None) => encode_first(self.id_settings),
        };

        let is_stored = destination
            .replace_settings(identity.apply_to(&settings))
            .await?;
        if !is_stored {
            return Err(destination.changed("its ID settings are different"));
        }
        Ok(store_id)
    }

    fn copier<'c>(&'c self, checked: &'c Checked) -> Copier<'c> {
        Copier::new(
            &checked.source,
            &checked.destination,
            checked.survey.count,
            self.messages.progress,
        )
    }

    /// Removes the source's mark, unless it is final. Returns whether there was one.
    pub(crate) async fn abort(&self) -> Result<bool, MigrateError> {
        let mut source = Side::open(Role::Source, &self.from, Access::Read).await?;
        if source.settings.is_none() {
            return Err(self.missing_source("has no ID settings"));
        }

        let was_marked = match source.identity().moved {
            None => false,
            Some(Mark::Final { destination }) => {
                return Err(MigrateError::AlreadyMoved(destination));
            }
            Some(Mark::Copying { .. } | Mark::RecordsLost) => {
                source = source.reopen_for_writing(&self.from).await?;
                mark::remove(&mut source).await?;
                true
            }
        };

        if let Err(error) = source.backend.remove_mark_copies().await {
            (self.messages.warning)(&format!(
                "a primary may still have a copy of the mark, which would stop the instances \
                 during a failover. Run --abort again once all primaries are up ({error})"
            ));
        }
        Ok(was_marked)
    }

    fn missing_source(&self, symptom: &str) -> MigrateError {
        let address = self.from.location.address();
        let namespace = &self.from.namespace;
        MigrateError::Rejected(format!(
            "the source {address} does not exist, or {symptom} in `{namespace}`; check --from and \
             store.namespace"
        ))
    }

    async fn open_and_check(&self, destination_access: Access) -> Result<Checked, MigrateError> {
        if self.from.location.has_same_address(&self.to.location)
            || self.to.location == Location::Memory
        {
            return Err(MigrateError::Rejected(
                "store.url must name a durable store that differs from --from".to_owned(),
            ));
        }

        let source = Side::open(Role::Source, &self.from, Access::Read).await?;
        let source_settings = source.settings.as_deref();
        // The source is checked first, because opening the destination can create it.
        let no_destination = None;
        check_migration(self.id_settings, source_settings, no_destination)
            .map_err(MigrateError::Rejected)?;

        let encoder = RecordEncoder::new(&self.to.keys);
        let survey = Survey::take(&source, &encoder, self.messages.progress).await?;
        if survey.count == 0 && source_settings.is_none() {
            return Err(self.missing_source("has neither records nor ID settings"));
        }

        let destination = Side::open(Role::Destination, &self.to, destination_access).await?;
        check_identities(&source.identity(), &destination.identity())?;
        let destination_settings = destination.settings.as_deref();
        check_migration(self.id_settings, source_settings, destination_settings)
            .map_err(MigrateError::Rejected)?;

        // A claim with a running lease would show that an instance is using the destination.
        destination.check_no_lease(self.messages.progress).await?;

        Ok(Checked {
            source,
            survey,
            destination,
        })
    }
}

/// The two stores, once they have passed the checks.
struct Checked {
    source: Side,
    survey: Survey,
    destination: Side,
}

fn check_identities(source: &Identity, destination: &Identity) -> Result<(), MigrateError> {
    if let Some(id) = &source.store_id
        && source.store_id == destination.store_id
    {
        return Err(MigrateError::Rejected(format!(
            "--from and store.url name the same store, or a copy of it: both have the ID {id}"
        )));
    }

    if destination.moved.is_some() {
        return Err(MigrateError::Rejected(
            "the destination is marked as moved, so its records are out of date; stop its \
             instances and empty it, or choose another store"
                .to_owned(),
        ));
    }

    match &source.moved {
        None | Some(Mark::Copying { .. }) => Ok(()),
        Some(Mark::RecordsLost) => Err(mark::records_lost("it was not copied completely")),
        // An earlier run has finished this same move.
        Some(Mark::Final { destination: id }) if destination.store_id.as_ref() == Some(id) => {
            Ok(())
        }
        // The records were moved to a third store. The source lacks whatever that has recorded
        // since, so it must not be copied again.
        Some(Mark::Final { destination: id }) => Err(MigrateError::AlreadyMoved(id.clone())),
    }
}

/// Why a migration stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    /// The file of an embedded store is locked, or cannot be opened. The text is the cause.
    ///
    /// The message is the same as for [`Self::Unavailable`]. The variants are separate because
    /// `oncegate migrate` exits with a different code for each.
    #[error("cannot use the {0}: {1}")]
    File(Role, String),
    /// The store cannot be reached, is misconfigured, or has failed an operation. The text is the
    /// cause.
    #[error("cannot use the {0}: {1}")]
    Unavailable(Role, String),
    /// The store has a claim whose lease is running. The text names that claim.
    #[error(
        "the {0} is in use: {1}. Stop every instance, wait until their leases have ended, and run \
         this again"
    )]
    InUse(Role, String),
    /// Something else wrote to the store during the copy. The text says what has changed.
    #[error(
        "the {0} changed during the copy: {1}. Stop whatever still writes to it, and run this again"
    )]
    Changed(Role, String),
    /// The destination has no space for more records. The text says how that was noticed.
    #[error(
        "the destination is full: {0}. Make room, or raise store.max_size or maxmemory, and run \
         this again"
    )]
    Full(String),
    /// An earlier migration of the source has succeeded. The text is the ID of the store that
    /// received the records.
    #[error(
        "the source has already been moved to the store with the ID {0}, and lacks the records \
         written since. To go back, migrate from that store into an empty one"
    )]
    AlreadyMoved(String),
    /// This run of `oncegate migrate` cannot rely on the source's mark: something else has changed
    /// the source's ID settings, or the source has lost records. The text is the whole message,
    /// with the cause and the remedy.
    #[error("{0}")]
    MarkLost(String),
    /// A check before the copy does not allow the move. The text is the whole message, with the
    /// cause and the remedy.
    #[error("{0}")]
    Rejected(String),
}
