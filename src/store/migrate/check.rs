//! Opens the two stores of a migration, and makes the checks that can refuse it without writing.
//!
//! Each store has an [`Identity`]: a random ID, and the [`Mark`] of a migration, if any.

use super::{
    MigrateError, Migration, mark,
    side::{Access, Role, Side},
    survey::Survey,
};
use crate::store::{
    Location,
    checks::{
        id_settings::check_migration,
        identity::{Identity, Mark},
    },
    rows::encoder::RecordEncoder,
};

/// The two stores, once they have passed the checks.
pub(super) struct Checked {
    pub(super) source: Side,
    pub(super) survey: Survey,
    pub(super) destination: Side,
}

impl Migration<'_> {
    pub(super) async fn open_and_check(
        &self,
        destination_access: Access,
    ) -> Result<Checked, MigrateError> {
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
