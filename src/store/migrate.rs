//! Moves the records and ID settings of a namespace to another store.
//!
//! 1. Make every check that can refuse the move.
//! 2. [`mark`] the source as moved, and wait until all of its instances obey the mark.
//! 3. [`copy`] the records. A claim is copied only once its lease is no longer running.
//! 4. List the source again, to verify that nothing was lost or changed meanwhile.
//! 5. Write the destination's ID settings, and make the mark final.
//!
//! A store keeps its ID settings in one value with its [`Identity`]: a random store ID, and any
//! [`Mark`]. Every mark stops the store's instances from using it. Step 2 sets `Copying`, which
//! becomes `Final` in step 5, or `RecordsLost` if the source loses records before that. A *run* is
//! one execution of `oncegate migrate`, and one that has failed can be repeated.
//!
//! An [`inventory`] is the result of one listing of the source. Step 4 compares three: that of the
//! completed records in step 1 (the *survey*), one made during the copy, and its own.
//!
//! A *conflict* is an ID under which the two stores have different records.

mod copy;
mod error;
mod inventory;
mod mark;
mod side;
mod survey;

use std::time::Duration;

use oncegate_core::{idempotency::RecordId, routes::id_settings::IdSettings};

use self::{
    copy::Copier,
    inventory::Inventory,
    side::{Access, Role, Side},
    survey::Survey,
};
pub(crate) use self::{copy::Tally, error::MigrateError};
use super::{
    Location, Settings,
    checks::{
        id_settings::{check_migration, encode_first},
        identity::{Identity, Mark, NOTICE_TIME, random_id},
    },
    rows::encoder::RecordEncoder,
};

/// A shorter `store.timeout` is raised to this. Its default suits the single write of a request,
/// but a migration writes many records at once.
const MIN_TIMEOUT: Duration = Duration::from_secs(10);

const STILL_MARKED: &str = "the source stays marked as moved, so its instances answer protected \
     requests with 503. Run this again to finish, or add --abort to resume on the source";

/// A move from one store to another.
pub(crate) struct Migration<'a> {
    from: Settings,
    to: Settings,
    /// The ID settings in the configuration of the instances that will use the destination.
    id_settings: &'a IdSettings,
    messages: Messages<'a>,
}

/// Where a migration sends the messages that precede its result.
#[derive(Clone, Copy)]
pub(crate) struct Messages<'a> {
    /// Receives a line that replaces the previous one.
    pub(crate) progress: &'a dyn Fn(&str),
    /// Receives a warning that stays visible.
    pub(crate) warning: &'a dyn Fn(&str),
}

/// The two stores, once they have passed all checks.
struct Checked {
    source: Side,
    survey: Survey,
    destination: Side,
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
        checked.source.check_no_quarantine().await?;

        checked.source = self.mark_source(checked.source).await?;
        let result = self.transfer(&mut checked).await;

        // A move that did not finish leaves the source marked and its instances stopped, so the
        // operator is warned. `MarkLost` is the exception: the mark may no longer be the one that
        // this run set, and the error has its own advice.
        let is_finished = result.as_ref().is_ok_and(|tally| tally.conflicts == 0);
        let has_lost_mark = matches!(result, Err(MigrateError::MarkLost(_)));
        let is_marked_by_this_run = checked.source.has_own_mark;
        if is_marked_by_this_run && !is_finished && !has_lost_mark {
            (self.messages.warning)(STILL_MARKED);
        }
        result
    }

    /// Removes the source's mark, unless it is final. Returns whether there was one.
    pub(crate) async fn abort(&self) -> Result<bool, MigrateError> {
        let source = Side::open(Role::Source, &self.from, Access::Read).await?;
        if source.settings.is_none() {
            return Err(self.missing_source("has no ID settings"));
        }

        match source.identity().moved {
            None => Ok(false),
            Some(Mark::Final { destination }) => Err(MigrateError::AlreadyMoved(destination)),
            Some(Mark::Copying { .. } | Mark::RecordsLost) => {
                let mut source = source.reopen_for_writing(&self.from).await?;
                mark::remove(&mut source).await?;
                Ok(true)
            }
        }
    }

    /// Opens both stores, and makes the checks that only read.
    async fn open_and_check(&self, destination_access: Access) -> Result<Checked, MigrateError> {
        if self.from.location.has_same_address(&self.to.location)
            || self.to.location == Location::Memory
        {
            return Err(MigrateError::Refused(
                "store.url must name a durable store that differs from --from".to_owned(),
            ));
        }

        let source = Side::open(Role::Source, &self.from, Access::Read).await?;
        let source_settings = source.settings.as_deref();
        // `check_migration` requires that the configuration and the stores derive the same record
        // IDs. It is called again once the destination is open.
        let no_destination = None;
        check_migration(self.id_settings, source_settings, no_destination)
            .map_err(MigrateError::Refused)?;

        // The survey uses the encoder to check that the configuration has the encryption key.
        let encoder = RecordEncoder::new(&self.to.keys);
        let survey = Survey::take(&source, &encoder, self.messages.progress).await?;
        if survey.count == 0 && source_settings.is_none() {
            return Err(self.missing_source("has neither records nor ID settings"));
        }

        let destination = Side::open(Role::Destination, &self.to, destination_access).await?;
        check_identities(&source.identity(), &destination.identity())?;
        let destination_settings = destination.settings.as_deref();
        check_migration(self.id_settings, source_settings, destination_settings)
            .map_err(MigrateError::Refused)?;

        // A claim with a running lease would show that an instance is using the destination.
        destination.check_no_lease(self.messages.progress).await?;

        Ok(Checked {
            source,
            survey,
            destination,
        })
    }

    /// Marks the source, and waits until no instance can use a new claim. Only warns if the source
    /// is read-only.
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
                self.warn_unmarked(&error);
                return Ok(source);
            }
        };

        // The mark is stored within the ID settings, so a source that has none gets these.
        let fallback_settings = encode_first(self.id_settings);
        match mark::set(&mut source, &fallback_settings).await {
            Ok(()) => {}
            Err(error @ MigrateError::ReadOnly(..)) => self.warn_unmarked(&error),
            Err(error) => return Err(error),
        }

        // Every instance obeys a new mark within `NOTICE_TIME`. This waits even if an earlier run
        // had marked the source, because that may have been only a moment ago. An embedded store
        // needs no wait: this process has locked its file, so no instance is using it.
        if source.has_own_mark && !source.holds_file_lock {
            let seconds = NOTICE_TIME.as_secs();
            (self.messages.progress)(&format!(
                "waiting {seconds} seconds for the instances to stop using the source"
            ));
            tokio::time::sleep(NOTICE_TIME).await;
        }
        Ok(source)
    }

    fn warn_unmarked(&self, cause: &MigrateError) {
        (self.messages.warning)(&format!(
            "the source cannot be written, so it is not marked as moved. Make sure that no \
             instance uses it, now or later, or its retries will execute again ({cause})"
        ));
    }

    /// Takes steps 3 to 5 of the move. If a record conflicts, it stops before step 5.
    async fn transfer(&self, checked: &mut Checked) -> Result<Tally, MigrateError> {
        let (tally, copied) = self.copier(checked).copy().await?;
        checked.destination.check_health().await?;

        // The survey's inventory is dropped before `verify` makes another, so that at most two are
        // in memory.
        let completed_before = std::mem::take(&mut checked.survey.completed);
        let gone_before_copy = completed_before.gone_from(&copied);
        drop(completed_before);
        self.verify(checked, &copied, gone_before_copy).await?;

        if tally.conflicts == 0 {
            self.complete(checked).await?;
        }
        Ok(tally)
    }

    /// Takes step 4. Lists the source again, and fails if any of these has happened:
    ///
    /// 1. The source's ID settings, including the mark, have changed.
    /// 2. A record has disappeared before its expiry: since it was `copied`, or between the survey
    ///    and the copy (`gone_before_copy`).
    /// 3. A record is new, or differs from the one that was `copied`.
    async fn verify(
        &self,
        checked: &Checked,
        copied: &Inventory,
        gone_before_copy: Vec<RecordId>,
    ) -> Result<(), MigrateError> {
        let source = &checked.source;
        (self.messages.progress)("listing the source again");
        let current = source.inventory().await?;

        // This fails if the ID settings have changed. If they are gone, it also tries to set the
        // mark `RecordsLost`.
        mark::confirm_or_record_loss(source).await?;

        // A record that is in neither store is lost. One that was copied and then deleted from the
        // source only shows that something still writes to the source.
        let mut gone = gone_before_copy;
        gone.extend(copied.gone_from(&current));
        for id in &gone {
            let copy = checked.destination.read_head(id).await?;
            if copy.is_none() {
                return Err(mark::report_lost_record(source, id).await);
            }
        }
        if let Some(id) = gone.first() {
            return Err(source.changed(&format!("the record {id} is gone before its expiry")));
        }

        match copied.first_difference_in(&current) {
            Some(difference) => Err(source.changed(&difference.to_string())),
            None => Ok(()),
        }
    }

    /// Takes step 5. Makes the destination ready for use, and the source's mark final.
    async fn complete(&self, checked: &mut Checked) -> Result<(), MigrateError> {
        // A Redis that may evict records never reports that it is full. The stores are
        // therefore compared again, without writing. There, `copied` counts the records that the
        // destination lacks.
        if self.to.allow_eviction {
            let second_pass = self.copier(checked).compare().await?;
            if second_pass.copied > 0 {
                return Err(MigrateError::Full("Redis has evicted records".to_owned()));
            }
        }

        let destination_id = self.write_settings(checked).await?;
        if checked.source.has_own_mark {
            mark::make_final(&mut checked.source, destination_id).await?;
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
            (Some(of_source), _) => of_source.clone(),
            (None, Some(of_destination)) => of_destination.clone(),
            (None, None) => encode_first(self.id_settings),
        };

        // `apply_to` replaces the store ID and the mark in `settings`, so the source's are not
        // copied.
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

    fn missing_source(&self, symptom: &str) -> MigrateError {
        let address = self.from.location.address();
        let namespace = &self.from.namespace;
        MigrateError::Refused(format!(
            "the source {address} does not exist, or {symptom} in `{namespace}`; check --from and \
             store.namespace"
        ))
    }
}

/// Checks that the source and the destination are two stores, whose marks allow the move.
fn check_identities(source: &Identity, destination: &Identity) -> Result<(), MigrateError> {
    if let Some(id) = &source.store_id
        && source.store_id == destination.store_id
    {
        return Err(MigrateError::Refused(format!(
            "--from and store.url name the same store, or a copy of it: both have the ID {id}"
        )));
    }

    if destination.moved.is_some() {
        return Err(MigrateError::Refused(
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
