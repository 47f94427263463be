//! Sets, checks and removes the source's [`Mark`].
//!
//! Every change is a compare-and-swap against the ID settings as this run first read or last wrote
//! them.
//!
//! Each run puts its own random ID into the mark. If anyone removes or replaces the mark during the
//! copy, the stored value therefore differs from the remembered one, and [`make_final`] fails.

use bytes::Bytes;
use oncegate_core::idempotency::RecordId;

use super::{MigrateError, side::Side};
use crate::store::checks::identity::{Identity, Mark, random_id};

/// Marks the source for this run, which replaces the mark of an earlier run. A source that has no
/// ID settings gets `fallback_settings` to hold the mark.
pub(super) async fn set(source: &mut Side, fallback_settings: &[u8]) -> Result<(), MigrateError> {
    let identity = Identity {
        store_id: Some(source.identity().store_id.unwrap_or_else(random_id)),
        moved: Some(Mark::Copying { run: random_id() }),
    };
    let marked = identity.apply_to(source.settings.as_deref().unwrap_or(fallback_settings));

    if !source.replace_settings(marked).await? {
        return Err(changed_meanwhile());
    }
    source.has_own_mark = true;
    Ok(())
}

/// Removes the source's mark, for `--abort`. The mark must not be final.
pub(super) async fn remove(source: &mut Side) -> Result<(), MigrateError> {
    let unmarked = settings_with_mark(source, None);
    if !source.replace_settings(unmarked).await? {
        return Err(changed_meanwhile());
    }
    Ok(())
}

/// Makes the mark of this run final. `destination` is the ID of the store that has the records.
pub(super) async fn make_final(source: &mut Side, destination: String) -> Result<(), MigrateError> {
    let finished = settings_with_mark(source, Some(Mark::Final { destination }));
    if !source.replace_settings(finished).await? {
        // The stored value was not the remembered one. This reads it again, to return an error that
        // says what has changed. It succeeds only if the change has been undone since.
        confirm_settings_or_mark_loss(source).await?;
        return Err(changed_meanwhile());
    }
    Ok(())
}

/// Checks that the source still has the remembered ID settings, including any mark.
///
/// # Errors
/// Fails if they differ or cannot be read. If they have disappeared, the source has lost data, so
/// this also tries to write them back with [`Mark::RecordsLost`].
pub(super) async fn confirm_settings_or_mark_loss(source: &Side) -> Result<(), MigrateError> {
    let current = source.read_settings().await?;
    if current == source.settings {
        return Ok(());
    }

    if current.is_none() {
        let if_still_missing = None;
        try_mark_records_lost(source, if_still_missing).await;
        return Err(records_lost("its ID settings disappeared during the copy"));
    }

    // The errors below say what became of this run's mark, so they do not apply if it set none.
    if !source.has_own_mark {
        return Err(source.changed("its ID settings are different"));
    }

    // Damaged settings give an empty identity, so they are reported like a removed mark.
    let identity = Identity::of(current.as_deref()).unwrap_or_default();
    let text = match identity.moved {
        // An instance sets this mark when it restores ID settings that the source has lost.
        Some(Mark::RecordsLost) => {
            return Err(records_lost("its ID settings disappeared during the copy"));
        }
        Some(Mark::Copying { .. } | Mark::Final { .. }) => {
            "another `oncegate migrate` has taken over the source; use the result of that run"
        }
        None => {
            "the source's mark was removed during the copy, by --abort or by a data loss, so \
             instances may be using it. Empty the destination before another try"
        }
    };
    Err(MigrateError::MarkLost(text.to_owned()))
}

/// Handles the record `id`, which has vanished from the source without reaching the destination.
/// Tries to set [`Mark::RecordsLost`], and returns the error that ends the run.
pub(super) async fn report_lost_record(source: &Side, id: &RecordId) -> MigrateError {
    try_mark_records_lost(source, source.settings.as_deref()).await;
    records_lost(&format!("the record {id} is gone before its expiry"))
}

pub(super) fn records_lost(evidence: &str) -> MigrateError {
    MigrateError::MarkLost(format!(
        "the source has lost records: {evidence}. Their retries would execute again on either \
         store; see docs/reference/cli.md#lost-records"
    ))
}

/// Changes the mark to [`Mark::RecordsLost`], so that another run cannot copy the remaining records
/// and report success. Writes only if this run has marked the source, and the source still has the
/// `expected` settings.
async fn try_mark_records_lost(source: &Side, expected: Option<&[u8]>) {
    if source.has_own_mark {
        let lost = settings_with_mark(source, Some(Mark::RecordsLost));
        // The caller reports the loss, which matters more than a failure of this write.
        let _ = source.swap_settings(expected, &lost).await;
    }
}

fn settings_with_mark(source: &Side, mark: Option<Mark>) -> Bytes {
    let identity = Identity {
        moved: mark,
        ..source.identity()
    };
    identity.apply_to(source.settings.as_deref().unwrap_or_default())
}

fn changed_meanwhile() -> MigrateError {
    MigrateError::MarkLost(
        "an instance or another `oncegate migrate` has just changed the source's ID settings; run \
         this again"
            .to_owned(),
    )
}
