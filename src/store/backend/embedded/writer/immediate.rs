//! The operations that the writer thread runs at once, outside a batch. They see only committed
//! records.

use bytes::Bytes;
use oncegate_core::idempotency::RecordId;

use super::{State, Writer, frozen_error};
use crate::store::{
    Health, StoreError,
    backend::{
        Row, Selection,
        embedded::tables::{self, Load},
    },
};

/// The result of [`Writer::list`].
pub(crate) struct ListStep {
    pub(crate) records: Vec<(RecordId, Row)>,
    /// The last ID that was visited, if more rows follow it.
    pub(crate) continue_after: Option<RecordId>,
}

impl Writer {
    /// Returns the row for `id`, unless it has expired.
    pub(crate) fn read(&mut self, id: &RecordId, load: Load) -> Result<Option<Row>, StoreError> {
        let now = self.database.clock.now();
        tables::get(&self.database.connection, id, load, now)
            .map_err(|error| self.freeze_after("read", &error))
    }

    /// Returns up to `limit` records with IDs greater than `after`. Expired rows are omitted but
    /// count towards the limit, which bounds the work.
    pub(crate) fn list(
        &mut self,
        which: Selection,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<ListStep, StoreError> {
        let now = self.database.clock.now();
        // One extra row is requested, which shows whether more follow.
        let mut entries = tables::list(&self.database.connection, which, after, limit + 1, now)
            .map_err(|error| self.freeze_after("read", &error))?;

        let mut continue_after = None;
        if entries.len() > limit {
            entries.truncate(limit);
            continue_after = entries.last().map(|entry| entry.id);
        }

        let mut records = Vec::new();
        for entry in entries {
            // An expired entry has no row.
            if let Some(row) = entry.row {
                records.push((entry.id, row));
            }
        }
        Ok(ListStep {
            records,
            continue_after,
        })
    }

    /// Stores the ID settings `new`, if given, provided that the stored ones equal `expected`.
    /// Returns those that are stored afterwards. The change is committed at once, not in a batch.
    pub(crate) fn swap_settings(
        &mut self,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(new) = new
            && self.database.settings == expected
        {
            self.check_writable()?;
            self.database
                .set_settings(new)
                .map_err(|error| self.freeze_after("update", &error))?;
        }
        Ok(self.database.settings.clone())
    }

    pub(crate) fn health(&self) -> Health {
        let used = self.database.used_bytes;
        Health {
            low_capacity: self.space.low_capacity(used),
            space: Some(self.space.measure(used)),
            ..Health::default()
        }
    }

    /// Fails if the writer is frozen.
    pub(crate) fn check_writable(&self) -> Result<(), StoreError> {
        match &self.state {
            State::Idle | State::Sweeping => Ok(()),
            State::Frozen { reason } => Err(frozen_error(reason)),
        }
    }

    /// Freezes the writer after the failure of an immediate command, and returns that command's
    /// error. It is [`StoreError::Indeterminate`] even for a read, because the command was
    /// attempted and has no usable result. `action` is a verb for the message.
    fn freeze_after(&mut self, action: &str, error: &rusqlite::Error) -> StoreError {
        let message = format!("cannot {action} the store file: {error}");
        self.freeze(&message);
        StoreError::Indeterminate(message.into())
    }
}
