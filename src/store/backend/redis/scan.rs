//! Lists records with `SCAN`.
//!
//! `SCAN` also visits unrelated keys, and the number of calls per page is bounded, so a page may be
//! short or empty. Only listing and rebuilding the index need the `+scan` permission.

use futures_util::future::try_join_all;
use oncegate_core::idempotency::{RecordId, record::codec};
use tokio::time::Instant;

use super::{
    record::RecordKey,
    router::{CommandPurpose, CommandSender, Router},
};
use crate::store::{
    StoreError,
    backend::{
        Row, RowPage,
        listing::{Cursor, MAX_PENDING_IDS, Page, ScanPosition},
    },
    error::{Refusal, RefusalKind},
};

const MAX_SCANS_PER_PAGE: usize = 16;
/// How many records are read at once. They share a connection with claims.
const MAX_CONCURRENT_READS: usize = 100;

/// Returns up to `limit` records from `cursor` on, or `None` if the cursor is not from this store.
///
/// The page is longer if `SCAN` returns more surplus keys than a cursor can hold.
pub(super) async fn page(
    router: &Router,
    cursor: &Cursor,
    limit: usize,
) -> Result<Option<RowPage>, StoreError> {
    // `next` is where `SCAN` continues, or `None` once it has ended. `ids` starts with the records
    // that the previous page found but had no room for.
    let (mut next, mut ids) = match cursor {
        Cursor::Start => (Some(ScanPosition::default()), Vec::new()),
        Cursor::Scan { next, pending } => (*next, pending.clone()),
        Cursor::After(_) => return Ok(None),
    };

    let deadline = Instant::now() + router.settings.timeout / 2;
    for _ in 0..MAX_SCANS_PER_PAGE {
        let Some(position) = next else {
            break;
        };
        if ids.len() >= limit || Instant::now() >= deadline {
            break;
        }

        let scanned = router.scan(position, limit - ids.len()).await;
        let Some(step) = scanned.map_err(explain_missing_permission)? else {
            // The cursor names a primary that this store does not have.
            return Ok(None);
        };
        ids.extend(step.keys.iter().filter_map(|key| record_id(router, key)));
        next = step.next;
    }

    // `SCAN` can return a key more than once.
    ids.sort_unstable();
    ids.dedup();

    // `SCAN` can also return more keys than it was asked for, and cannot be resumed in the middle
    // of a reply. The cursor therefore carries the surplus to the next page. It has room for
    // `MAX_PENDING_IDS`. Any more stay on this page, which then exceeds `limit`.
    let surplus = ids.len().saturating_sub(limit).min(MAX_PENDING_IDS);
    let pending = ids.split_off(ids.len() - surplus);
    let next_cursor = if next.is_none() && pending.is_empty() {
        None
    } else {
        Some(Cursor::Scan { next, pending })
    };

    let records = read_summaries(router, &ids).await?;
    Ok(Some(Page {
        records,
        next: next_cursor,
        // This does not mean the last page. Only a page from the index can lack records.
        is_complete: true,
    }))
}

fn record_id(router: &Router, key: &[u8]) -> Option<RecordId> {
    let key = str::from_utf8(key).ok()?;
    let id = key.rsplit(':').next()?.parse().ok()?;

    let is_record_key = router.partition_of(&id).record_key(&id) == key;
    is_record_key.then_some(id)
}

/// Replaces a `NOPERM` error with its remedy, unless Redis names another command in it.
fn explain_missing_permission(error: StoreError) -> StoreError {
    if let StoreError::Refused(refusal) = &error
        && refusal.kind == RefusalKind::DeniedByAcl
        && refusal.message.contains("'scan'")
    {
        let text = "the Redis user in store.url is not allowed to list keys: run ACL SETUSER \
                    <user> +scan, and add +scan in Redis's configuration";
        return StoreError::Refused(Refusal::new(refusal.cause, text));
    }
    error
}

/// Reads the first bytes of each record, skipping those that no longer exist.
pub(super) async fn read_summaries(
    router: &Router,
    ids: &[RecordId],
) -> Result<Vec<(RecordId, Row)>, StoreError> {
    let mut records = Vec::with_capacity(ids.len());

    for batch in ids.chunks(MAX_CONCURRENT_READS) {
        let rows = try_join_all(batch.iter().map(|id| read_summary(router, id))).await?;
        for (id, row) in batch.iter().zip(rows) {
            if let Some(row) = row {
                records.push((*id, row));
            }
        }
    }

    Ok(records)
}

async fn read_summary(router: &Router, id: &RecordId) -> Result<Option<Row>, StoreError> {
    let key = RecordKey::new(router, id);
    let sender = CommandSender {
        purpose: CommandPurpose::Listing,
        ..key.sender()
    };
    key.read(sender, codec::SUMMARY_LEN).await
}
