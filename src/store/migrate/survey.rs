//! The first listing of the *source*, the store that `oncegate migrate` copies from. It is made
//! before anything is written.

use oncegate_core::idempotency::{
    RecordPhase,
    record::codec::{self, DecodeError, Encoding},
};

use super::{
    MigrateError,
    inventory::{Entry, Inventory},
    side::Side,
};
use crate::store::rows::encoder::RecordEncoder;

pub(super) struct Survey {
    pub(super) count: usize,
    /// The completed records, for checking later that none has vanished from the source. Other
    /// records are left out, because running requests may release them.
    pub(super) completed: Inventory,
}

impl Survey {
    /// Lists the source. Fails if it has encrypted records, and `encoder`, which has the
    /// configured encryption keys, has the key for none of them.
    pub(super) async fn take(
        source: &Side,
        encoder: &RecordEncoder,
        progress: &dyn Fn(&str),
    ) -> Result<Self, MigrateError> {
        let mut has_decryptable_row = false;
        let mut missing_key = None;
        let mut count = 0;
        let mut completed = Vec::new();

        let mut listing = source.list();
        while let Some(page) = listing.next_page().await? {
            for (id, row) in &page.rows {
                let header = codec::decode_header(id, &row.bytes);
                if header.is_ok_and(|header| header.phase == RecordPhase::Completed) {
                    completed.push(Entry::new(id, row, page.requested_at));
                }

                if !has_decryptable_row && Encoding::of(&row.bytes) == Some(Encoding::Encrypted) {
                    match encoder.decode_prefix(id, &row.bytes) {
                        Ok(_) => has_decryptable_row = true,
                        Err(DecodeError::MissingKey(key)) => missing_key = Some(key),
                        // A damaged record says nothing about the key.
                        Err(_) => {}
                    }
                }
            }

            count += page.rows.len();
            progress(&format!("checked {count} records of the source"));
        }

        if !has_decryptable_row && let Some(key) = missing_key {
            return Err(MigrateError::Rejected(format!(
                "store.encryption_key decrypts none of the source's encrypted records, so they \
                 could not be replayed; add the key {key} from the source's configuration"
            )));
        }
        Ok(Self {
            count,
            completed: Inventory::new(completed),
        })
    }
}
