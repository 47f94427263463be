//! Verifies that the source of a migration has not lost or changed a record during the copy.
//!
//! An [`Inventory`] is the result of one listing of the source. Three of them are compared:
//!
//! 1. The *survey* listed the completed records, before the source was marked as moved.
//! 2. `copied` lists the records as the copy saw them.
//! 3. `current` is made here, after the copy.

use super::{MigrateError, check::Checked, inventory::Inventory, mark};

/// Lists the source again, and compares the three inventories. This consumes that of the survey.
///
/// # Errors
/// Fails if the source's ID settings, including the mark, have changed; if a record has disappeared
/// before its expiry; or if a record is new, or differs from the one that was `copied`.
pub(super) async fn source_is_unchanged(
    checked: &mut Checked,
    copied: &Inventory,
    progress: &dyn Fn(&str),
) -> Result<(), MigrateError> {
    // The survey's inventory is dropped before `current` is made, so that at most two are in
    // memory.
    let surveyed = std::mem::take(&mut checked.survey.completed);
    let mut gone = surveyed.gone_from(copied);
    drop(surveyed);

    let source = &checked.source;
    progress("listing the source again");
    let current = source.inventory().await?;

    mark::confirm_settings_or_mark_loss(source).await?;

    gone.extend(copied.gone_from(&current));

    // A record that is in neither store is lost. One that was copied and then deleted from the
    // source only shows that something still writes to the source.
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
