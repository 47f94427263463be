//! Stores the duplicates that `oncegate keys duplicates` lists.
//!
//! A repeat takes the first free number of its operation. No record is updated, so instances need
//! no other agreement about the limit.

use oncegate_core::idempotency::{
    ClaimToken, Expect, RecordId, RequestDetails, SwapResult,
    shadow::duplicate::{self, Duplicate},
};

use crate::{
    proxy::{observe::shadow::Unlisted, random::random_token},
    store::{Store, StoreError},
};

/// Duplicates stay for days, and no purge deletes them, so they stop well before anything else.
const MAX_STORE_RATIO: f64 = 0.5;

/// A request that repeats the operation of a shadow record.
pub(super) struct Repeat {
    /// The ID and the token of that record.
    pub(super) operation: (RecordId, ClaimToken),
    pub(super) duplicate: Duplicate,
    /// The references and the request ID.
    pub(super) details: RequestDetails,
}

impl Repeat {
    /// Stores the duplicate. An earlier repeat that this comes across may become its original.
    pub(super) async fn store(&mut self, store: &Store) -> Result<(), Unlisted> {
        let status = self.duplicate.status;
        if status.is_some_and(|status| status.is_client_error()) {
            return Err(Unlisted::Refused);
        }
        check_room(store)?;

        // Without this read, each request of a flood would try all numbers.
        let max_number = self.duplicate.max_number();
        if let Some(last) = store.read(&self.id(max_number)).await? {
            self.follow(Duplicate::in_record(&last.record));
            return Err(Unlisted::Limit);
        }

        for number in 1..=max_number {
            check_room(store)?;
            if self.try_store(store, &self.id(number)).await? {
                return Ok(());
            }
        }
        Err(Unlisted::Limit)
    }

    /// Returns false if another repeat has this `id`.
    async fn try_store(&mut self, store: &Store, id: &RecordId) -> Result<bool, StoreError> {
        let token = random_token();
        let [claim, completion] = self.duplicate.writes(token, &self.details);

        match store.swap(id, Expect::Absent, &claim).await {
            // An unsafe claim has been written too.
            Ok(SwapResult::Applied | SwapResult::Recreated) | Err(StoreError::UnsafeClaim(_)) => {}
            Ok(SwapResult::Conflict { current }) => {
                self.follow(current.and_then(|found| Duplicate::in_record(&found.record)));
                return Ok(false);
            }
            // The earlier repeat may have been stored with another encryption key.
            Err(StoreError::Corrupt(_)) => return Ok(false),
            Err(error) => return Err(error),
        }

        // The claim alone is listed too.
        if let Err(error) = store.swap(id, Expect::HeldBy(token), &completion).await {
            tracing::debug!(record_id = %id, %error, "failed to complete a duplicate");
        }
        Ok(true)
    }

    fn id(&self, number: usize) -> RecordId {
        let (id, token) = &self.operation;
        duplicate::record_id(id, *token, number)
    }

    fn follow(&mut self, earlier: Option<Duplicate>) {
        if let Some(earlier) = earlier {
            self.duplicate.follow(&earlier);
        }
    }
}

fn check_room(store: &Store) -> Result<(), Unlisted> {
    let usage = store.usage();
    if usage.is_suspended {
        return Err(Unlisted::StoreSuspended);
    }
    if usage.ratio >= MAX_STORE_RATIO {
        return Err(Unlisted::StoreHalfFull);
    }
    Ok(())
}

impl From<StoreError> for Unlisted {
    fn from(error: StoreError) -> Self {
        tracing::debug!(%error, "failed to store a duplicate");

        // Redis and PostgreSQL refuse a claim for suspensions that `Store::usage` does not show.
        if matches!(error, StoreError::Suspended(_)) {
            Self::StoreSuspended
        } else {
            Self::StoreFailed
        }
    }
}
