//! The source or the destination of a migration: a backend whose errors name its role.

use std::sync::Arc;

use bytes::Bytes;
use oncegate_core::idempotency::{Record, RecordId, State, record::codec};

use super::{
    MigrateError,
    inventory::{Entry, Inventory},
};
use crate::{
    runtime::boot_time::BootTime,
    store::{
        Backend, Cursor, Health, Location, OpenError, Settings, StoreError,
        backend::{Part, Row, Selection, listing::MAX_PAGE_SIZE},
        checks::{identity::Identity, suspension::SuspendReason},
        open::{open_backend, open_read_only},
    },
    telemetry::log::with_sources,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Role {
    Source,
    Destination,
}

#[derive(Clone, Copy)]
pub(super) enum Access {
    /// A missing store is not created, and appears empty.
    Read,
    /// A missing store is created.
    Write,
}

pub(super) struct Side {
    role: Role,
    pub(super) backend: Box<dyn Backend>,
    /// Whether this is an embedded store. This process then holds the lock on its file, which
    /// proves that no instance is using it.
    pub(super) holds_file_lock: bool,
    /// The encoded ID settings, as this run first read or last wrote them. `None` if the store had
    /// none.
    pub(super) settings: Option<Bytes>,
    /// Whether this run has marked the store as moved.
    pub(super) has_own_mark: bool,
}

impl Side {
    pub(super) async fn open(
        role: Role,
        store: &Settings,
        access: Access,
    ) -> Result<Self, MigrateError> {
        let opened = match access {
            Access::Read => open_read_only(store).await,
            Access::Write => {
                let no_workers = Arc::default();
                open_backend(store, &no_workers, None).await
            }
        };

        let mut side = Self {
            role,
            backend: opened.map_err(|error| open_error(role, error))?,
            holds_file_lock: matches!(store.location, Location::File(_)),
            settings: None,
            has_own_mark: false,
        };
        side.settings = side.read_settings().await?;
        Ok(side)
    }

    /// Makes a store that was opened with [`Access::Read`] writable. Only a file has to be opened
    /// again for that.
    pub(super) async fn reopen_for_writing(self, store: &Settings) -> Result<Self, MigrateError> {
        if !self.holds_file_lock {
            return Ok(self);
        }

        // The file is unlocked between closing and reopening it, so another process could change
        // its ID settings. The value from before is therefore kept, so that `replace_settings`
        // notices such a change.
        let Self {
            role,
            backend,
            settings,
            ..
        } = self;
        drop(backend);

        let reopened = Self::open(role, store, Access::Write).await?;
        Ok(Self {
            settings,
            ..reopened
        })
    }

    /// Returns the store's random ID and its mark, from [`Self::settings`]. Missing or damaged ID
    /// settings have neither.
    pub(super) fn identity(&self) -> Identity {
        Identity::of(self.settings.as_deref()).unwrap_or_default()
    }

    /// Returns the ID settings that are stored now. It does not update [`Self::settings`].
    pub(super) async fn read_settings(&self) -> Result<Option<Bytes>, MigrateError> {
        let stored = self.backend.swap_settings(None, None).await;
        stored.map_err(|error| self.failed(error))
    }

    /// Stores `new` if the stored ID settings equal `expected`, and returns the value that is
    /// stored afterwards. Unlike [`Self::replace_settings`], it does not update [`Self::settings`].
    pub(super) async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: &[u8],
    ) -> Result<Option<Bytes>, MigrateError> {
        let swapped = self.backend.swap_settings_read_write(expected, new).await;
        swapped.map_err(|error| self.failed(error))
    }

    /// Stores `new`, provided that the store still has [`Self::settings`]. Returns whether it did.
    pub(super) async fn replace_settings(&mut self, new: Bytes) -> Result<bool, MigrateError> {
        let stored = self.swap_settings(self.settings.as_deref(), &new).await?;

        let is_stored = stored.as_ref() == Some(&new);
        if is_stored {
            self.settings = stored;
        }
        Ok(is_stored)
    }

    pub(super) async fn read_head(&self, id: &RecordId) -> Result<Option<Row>, MigrateError> {
        let head = self.backend.read(id, Part::Head).await;
        head.map_err(|error| self.failed(error))
    }

    pub(super) fn list(&self) -> Listing<'_> {
        Listing {
            side: self,
            cursor: Some(Cursor::Start),
        }
    }

    /// Lists all rows, for comparison with another listing.
    pub(super) async fn inventory(&self) -> Result<Inventory, MigrateError> {
        let mut entries = Vec::new();
        let mut listing = self.list();
        while let Some(page) = listing.next_page().await? {
            for (id, row) in &page.rows {
                entries.push(Entry::new(id, row, page.requested_at));
            }
        }
        Ok(Inventory::new(entries))
    }

    /// Returns whether `row` is a claim whose holder may still be executing it.
    pub(super) fn is_lease_running(&self, id: &RecordId, row: &Row) -> bool {
        // This process has locked the store's file, so the process that wrote any claim has ended.
        if self.holds_file_lock {
            return false;
        }
        let Some(claim) = decode_claim(id, &row.bytes) else {
            return false;
        };

        row.idle.is_ok_and(|idle| idle <= claim.lease)
    }

    /// Fails if the lease of any claim is running. It lists all rows, because the index of
    /// unresolved records may be incomplete.
    pub(super) async fn check_no_lease(&self, progress: &dyn Fn(&str)) -> Result<(), MigrateError> {
        let mut count = 0;
        let mut listing = self.list();
        while let Some(page) = listing.next_page().await? {
            for (id, row) in &page.rows {
                if self.is_lease_running(id, row) {
                    return Err(self.running_lease(id));
                }
            }

            count += page.rows.len();
            progress(&format!("checked {count} records of the {}", self.role));
        }
        Ok(())
    }

    /// Fails if the store is low on space, has lost data, or refuses claims for another reason.
    pub(super) async fn check_health(&self) -> Result<(), MigrateError> {
        let health = self.check_no_quarantine().await?;
        if let Some(low_capacity) = health.low_capacity {
            return Err(MigrateError::Full(low_capacity.message));
        }

        // With Redis, a ping also fails if claims are suspended in any partition.
        let ping = self.backend.ping().await;
        ping.map_err(|error| self.failed(error))
    }

    /// Polls the store and returns its health. Fails if the poll detects a data loss, or finds the
    /// quarantine of an earlier one.
    pub(super) async fn check_no_quarantine(&self) -> Result<Health, MigrateError> {
        let health = self.backend.health().await;
        let health = health.map_err(|error| self.failed(error))?;

        if health.data_losses > 0 {
            let text = "data loss detected; run this again after store.quarantine".to_owned();
            return Err(MigrateError::Unavailable(self.role, text));
        }
        Ok(health)
    }

    pub(super) fn failed(&self, error: StoreError) -> MigrateError {
        let text = with_sources(&error);
        if let StoreError::Suspended(SuspendReason::Full | SuspendReason::LowDisk) = error {
            MigrateError::Full(text)
        } else {
            MigrateError::Unavailable(self.role, text)
        }
    }

    pub(super) fn changed(&self, evidence: &str) -> MigrateError {
        MigrateError::Changed(self.role, evidence.to_owned())
    }

    pub(super) fn running_lease(&self, id: &RecordId) -> MigrateError {
        MigrateError::InUse(self.role, format!("the lease of the claim {id} is running"))
    }
}

/// A listing in progress. Redis may return a row more than once.
pub(super) struct Listing<'a> {
    side: &'a Side,
    cursor: Option<Cursor>,
}

/// One page of a listing, with the first bytes of each row.
pub(super) struct ListedPage {
    pub(super) rows: Vec<(RecordId, Row)>,
    /// When the page was requested. The store measured each row's `idle` time after this.
    pub(super) requested_at: BootTime,
}

impl Listing<'_> {
    pub(super) async fn next_page(&mut self) -> Result<Option<ListedPage>, MigrateError> {
        let Some(cursor) = &self.cursor else {
            return Ok(None);
        };

        let side = self.side;
        let requested_at = BootTime::now();
        let scan = side.backend.scan(Selection::All, cursor, MAX_PAGE_SIZE);
        let Some(page) = scan.await.map_err(|error| side.failed(error))? else {
            // The backend no longer recognizes the cursor that it returned for the previous page.
            // That happens if a Redis cursor names a primary that the store no longer has.
            let text = "its nodes have changed".to_owned();
            return Err(MigrateError::Unavailable(side.role, text));
        };

        self.cursor = page.next;
        Ok(Some(ListedPage {
            rows: page.records,
            requested_at,
        }))
    }
}

/// Returns the record in `bytes` if it can be decoded and is a claim. Nothing is decrypted, so this
/// needs no encryption key.
pub(super) fn decode_claim(id: &RecordId, bytes: &Bytes) -> Option<Record> {
    codec::decode(id, bytes)
        .ok()
        .filter(|record| record.state == State::Claimed)
}

fn open_error(role: Role, error: OpenError) -> MigrateError {
    // The error refers to `store.url`, but the source's URL comes from the option `--from`.
    let text = match role {
        Role::Source => error.to_string().replace("store.url", "--from"),
        Role::Destination => error.to_string(),
    };

    match error {
        OpenError::InUse(path) => {
            MigrateError::File(role, format!("{} is in use; stop oncegate", path.display()))
        }
        OpenError::File { .. } => MigrateError::File(role, text),
        OpenError::Unusable(_) => MigrateError::Unavailable(role, text),
    }
}
